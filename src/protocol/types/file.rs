//! SDFS files: names, versions, blobs and digests.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::{JobId, NameError, Term};

/// The replication factor of SDFS. Files have fewer replicas only while fewer members are live.
pub const REPLICAS: usize = 4;

/// The replication factor of an ephemeral job's inputs, which are of no use once the job has ended.
const INPUT_REPLICAS: usize = 2;

/// The name prefix of an ephemeral job's inputs.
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
    /// Maximum length of a name, in bytes.
    pub const LENGTH_MAX: usize = 1024;

    /// Validates `name`.
    ///
    /// # Errors
    /// `name` is empty, is too long, or contains a control character.
    pub fn new(name: &str) -> Result<FileName, NameError> {
        Arc::<str>::from(name).try_into()
    }

    /// Returns the name of the result file of `job`. Only jobs may write files with such names.
    pub fn for_job_results(job: JobId) -> FileName {
        FileName(format!("{job}.csv").into())
    }

    /// Returns the name of the file with the ground-truth labels of `dataset`. If that file exists,
    /// jobs over the dataset are scored against it.
    ///
    /// # Errors
    /// The result is not a valid name, for example because it is too long.
    pub fn for_labels(dataset: &str) -> Result<FileName, NameError> {
        FileName::new(&format!("labels/{dataset}.csv"))
    }

    /// Returns the name of an ephemeral job's input. `name` identifies the input to the user.
    ///
    /// # Errors
    /// The result is not a valid name, for example because it is too long.
    pub fn for_job_input(name: &str) -> Result<FileName, NameError> {
        FileName::new(&format!("{INPUT_PREFIX}{name}"))
    }

    /// Returns the name that was passed to [`FileName::for_job_input`], or `None` for other files.
    pub fn job_input_name(&self) -> Option<&str> {
        self.0.strip_prefix(INPUT_PREFIX)
    }

    /// Returns the target number of replicas, provided that enough members are live.
    pub fn replication_factor(&self) -> usize {
        match self.job_input_name() {
            Some(_) => INPUT_REPLICAS,
            None => REPLICAS,
        }
    }

    /// Returns whether only jobs may write this file (`[0-9]+.csv`).
    pub fn is_reserved(&self) -> bool {
        self.0
            .strip_suffix(".csv")
            .is_some_and(|stem| !stem.is_empty() && stem.bytes().all(|b| b.is_ascii_digit()))
    }

    /// Returns the job whose result file this is, if any (`0.csv`, but not `00.csv`).
    pub fn job(&self) -> Option<JobId> {
        let stem = self.0.strip_suffix(".csv")?;
        let job = JobId(stem.parse().ok()?);
        (job.to_string() == stem).then_some(job)
    }

    /// Returns the name as a string slice.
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

/// Identifies a blob and all its replicas. Unique within a cluster, because it combines the term of
/// the issuing leader with that leader's counter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BlobId {
    /// The term of the leader that issued the id.
    pub term: Term,
    /// Distinguishes the ids issued within that term.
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

/// Describes the immutable content of one file version or job input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    /// The id that the coordinator assigned to the upload.
    pub id: BlobId,
    /// The SDFS name that it was uploaded under.
    pub name: FileName,
    /// The size in bytes.
    #[serde(deserialize_with = "deserialize_file_size")]
    pub bytes: u64,
    /// The digest of the content.
    pub digest: Digest,
}

/// Maximum file size in bytes (4 TiB). Keeps sums of sizes received from peers from overflowing.
const FILE_BYTES_MAX: u64 = 1 << 42;

/// Deserializes a file size in bytes, for use with `#[serde(deserialize_with)]`.
///
/// # Errors
/// The size exceeds 4 TiB.
pub fn deserialize_file_size<'a, D: Deserializer<'a>>(deserializer: D) -> Result<u64, D::Error> {
    let bytes = u64::deserialize(deserializer)?;
    if bytes <= FILE_BYTES_MAX {
        Ok(bytes)
    } else {
        Err(D::Error::custom("file size exceeds 4 TiB"))
    }
}

/// A file's version number: 0, 1, 2 … without gaps.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Version(pub u64);

/// The BLAKE3 digest of a file's bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest(pub [u8; 32]);

impl Digest {
    /// Hashes `bytes`.
    pub fn of(bytes: &[u8]) -> Digest {
        Digest(*blake3::hash(bytes).as_bytes())
    }

    /// Parses the 64 hexadecimal digits that `Display` prints.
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
