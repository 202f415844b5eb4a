//! SDFS files: names, versions, blobs and digests.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::{JobId, NameError, Term};

/// How many copies of each file SDFS keeps. Fewer only while fewer members are live.
pub const REPLICAS: usize = 4;

/// How many copies there are of a job's own inputs. They are worth little once the job has ended.
const INPUT_REPLICAS: usize = 2;

/// The folder of such inputs.
const INPUT_PREFIX: &str = "job-input/";

/// The name of a file in SDFS: 1 to 1,024 bytes of UTF-8 without control characters.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Arc<str>")]
pub struct FileName(Arc<str>);

impl TryFrom<Arc<str>> for FileName {
    type Error = NameError;

    fn try_from(name: Arc<str>) -> Result<FileName, NameError> {
        if name.is_empty() || name.len() > Self::LENGTH_MAX || name.chars().any(char::is_control) {
            return Err(NameError::File(name.to_string()));
        }
        Ok(FileName(name))
    }
}

impl FromStr for FileName {
    type Err = NameError;

    fn from_str(name: &str) -> Result<FileName, NameError> {
        FileName::new(name)
    }
}

impl FileName {
    pub const LENGTH_MAX: usize = 1024;

    pub fn new(name: &str) -> Result<FileName, NameError> {
        Arc::<str>::from(name).try_into()
    }

    /// The result file of `job`. Only jobs may write files with such names.
    pub fn of_job(job: JobId) -> FileName {
        FileName(format!("{job}.csv").into())
    }

    /// The file with the correct labels of `dataset`. If it exists, the results of jobs over that
    /// data set are compared with it.
    ///
    /// Fails if the name would be too long.
    pub fn of_labels(dataset: &str) -> Result<FileName, NameError> {
        FileName::new(&format!("labels/{dataset}.csv"))
    }

    /// The name of an input that only one job has. `name` tells people which one it is.
    ///
    /// Fails if the name would be too long.
    pub fn of_input(name: &str) -> Result<FileName, NameError> {
        FileName::new(&format!("{INPUT_PREFIX}{name}"))
    }

    /// What was given to [`FileName::of_input`]. `None` if this is a file of a user.
    pub fn input(&self) -> Option<&str> {
        self.0.strip_prefix(INPUT_PREFIX)
    }

    /// How many copies there should be if enough members are live.
    pub fn replicas(&self) -> usize {
        match self.input() {
            Some(_) => INPUT_REPLICAS,
            None => REPLICAS,
        }
    }

    /// Whether only jobs may write this file (`[0-9]+.csv`).
    pub fn is_reserved(&self) -> bool {
        self.0
            .strip_suffix(".csv")
            .is_some_and(|stem| !stem.is_empty() && stem.bytes().all(|b| b.is_ascii_digit()))
    }

    /// The job whose result file this is, if it is one (`0.csv`, but not `00.csv`).
    pub fn job(&self) -> Option<JobId> {
        let stem = self.0.strip_suffix(".csv")?;
        let job = JobId(stem.parse().ok()?);
        (job.to_string() == stem).then_some(job)
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", &*self.0)
    }
}

/// Identifies the bytes of one uploaded file and all their copies. Unique in a cluster, because
/// it combines the term of the leader that issued it with that leader's counter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BlobId {
    pub term: Term,
    pub counter: u64,
}

impl fmt::Display for BlobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.term.0, self.counter)
    }
}

impl fmt::Debug for BlobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The content of one version of a file, or of an input of a job. It never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    pub id: BlobId,
    /// The SDFS name that it was uploaded under.
    pub name: FileName,
    #[serde(deserialize_with = "file_bytes")]
    pub bytes: u64,
    pub digest: Digest,
}

/// Largest file, in bytes: 4 TiB. So the sum of many lengths that another process has sent does not overflow.
const FILE_BYTES_MAX: u64 = 1 << 42;

/// Decodes the length of a file, and refuses impossible ones.
pub fn file_bytes<'a, D: Deserializer<'a>>(decoder: D) -> Result<u64, D::Error> {
    let bytes = u64::deserialize(decoder)?;
    if bytes <= FILE_BYTES_MAX {
        Ok(bytes)
    } else {
        Err(D::Error::custom("a file of more than 4 TiB"))
    }
}

/// A file's version: 0, 1, 2 … without gaps.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Version(pub u64);

/// The BLAKE3 digest of a file's bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest(pub [u8; 32]);

impl Digest {
    pub fn of(bytes: &[u8]) -> Digest {
        Digest(*blake3::hash(bytes).as_bytes())
    }

    /// The opposite of `to_string`.
    pub fn parse(text: &str) -> Option<Digest> {
        let hash = blake3::Hash::from_hex(text).ok()?;
        Some(Digest(*hash.as_bytes()))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..4].iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}
