//! SDFS files: names, versions, blobs and digests.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{JobId, NameError, Term};

/// The replication factor of SDFS. Files have fewer replicas only while fewer members are live.
pub const REPLICAS: usize = 4;

/// The replication factor of an ephemeral job's inputs, which are of no use once the job has ended.
const INPUT_REPLICAS: usize = 2;

/// Distinguishes the inputs of ephemeral jobs from users' files where both are displayed.
const INPUT_PREFIX: &str = "job-input/";

/// What a file is for. It determines who may write the file, and how many replicas it gets.
///
/// Model files and dataset labels are ordinary user files: users may list, replace and delete them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FileRole {
    /// A versioned file that clients put.
    User,
    /// The result file of this job, `JOB.csv`. The coordinator writes it once.
    JobResult(JobId),
    /// A temporary input of an ephemeral job. It cannot be looked up by name, and is deleted with
    /// the job. Only [`FileName::for_job_input`] creates such a name.
    JobInput,
    /// No file may have this name, because it could be mistaken for one of a job: `007.csv`, or
    /// `job-input/x` as typed by a user.
    Reserved,
}

impl FileRole {
    /// Returns the role of the file that a user means by `text`. This is the only place that
    /// derives a role from the spelling of a name.
    fn of_user_input(text: &str) -> FileRole {
        let is_number = |stem: &&str| !stem.is_empty() && stem.bytes().all(|b| b.is_ascii_digit());
        match text.strip_suffix(".csv").filter(is_number) {
            Some(number) => match number.parse().map(JobId) {
                Ok(job) if job.to_string() == number => FileRole::JobResult(job),
                _ => FileRole::Reserved,
            },
            None if text.starts_with(INPUT_PREFIX) => FileRole::Reserved,
            None => FileRole::User,
        }
    }

    /// Returns the target number of replicas, provided that enough members are live.
    pub fn replication_factor(self) -> usize {
        match self {
            FileRole::JobInput => INPUT_REPLICAS,
            FileRole::User | FileRole::JobResult(_) | FileRole::Reserved => REPLICAS,
        }
    }
}

/// Identifies a file in SDFS by its [`FileRole`] and its text: 1 to 1,024 bytes of UTF-8 without
/// control characters.
///
/// Names are ordered bytewise by their text. In JSON, a name is only its text.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileName {
    text: Arc<str>,
    role: FileRole,
}

impl Serialize for FileName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            self.text.serialize(serializer)
        } else {
            (&self.text, self.role).serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for FileName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<FileName, D::Error> {
        if deserializer.is_human_readable() {
            return FileName::new(&String::deserialize(deserializer)?).map_err(D::Error::custom);
        }
        let (text, role) = <(Arc<str>, FileRole)>::deserialize(deserializer)?;
        // Otherwise a client could create two files that users cannot tell apart.
        if role != FileRole::JobInput && role != FileRole::of_user_input(&text) {
            return Err(D::Error::custom("a file's role contradicts its name"));
        }
        FileName::with_role(text, role).map_err(D::Error::custom)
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
    pub(crate) const LENGTH_MAX: usize = 1024;

    /// Parses a name as a user types it. `7.csv` names the result file of job 7.
    ///
    /// # Errors
    /// `name` is empty, is too long, or contains a control character.
    pub fn new(name: &str) -> Result<FileName, NameError> {
        FileName::with_role(name.into(), FileRole::of_user_input(name))
    }

    fn with_role(text: Arc<str>, role: FileRole) -> Result<FileName, NameError> {
        if text.is_empty() || text.len() > Self::LENGTH_MAX || text.chars().any(char::is_control) {
            return Err(NameError::File(text.to_string()));
        }
        Ok(FileName { text, role })
    }

    /// Returns the name of the result file of `job`. Only jobs may write files with such names.
    pub fn for_job_results(job: JobId) -> FileName {
        FileName { text: format!("{job}.csv").into(), role: FileRole::JobResult(job) }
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
        FileName::with_role(format!("{INPUT_PREFIX}{name}").into(), FileRole::JobInput)
    }

    /// Returns what the file is for.
    pub fn role(&self) -> FileRole {
        self.role
    }

    /// Returns the job whose result file this is, if any.
    pub fn job(&self) -> Option<JobId> {
        if let FileRole::JobResult(job) = self.role { Some(job) } else { None }
    }

    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.as_str())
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
pub(crate) fn deserialize_file_size<'a, D: Deserializer<'a>>(
    deserializer: D,
) -> Result<u64, D::Error> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{decode, encode};

    #[test]
    fn users_can_name_result_files_but_not_job_inputs() {
        let role = |text| FileName::new(text).unwrap().role();
        assert_eq!(FileName::new("7.csv"), Ok(FileName::for_job_results(JobId(7))));
        for text in ["007.csv", "99999999999999999999.csv", "job-input/a.png"] {
            assert_eq!(role(text), FileRole::Reserved, "{text}");
        }
        for text in ["a.csv", ".csv", "+7.csv", "7.csv.gz", "labels/7.csv"] {
            assert_eq!(role(text), FileRole::User, "{text}");
        }
    }

    #[test]
    fn the_role_survives_encoding() {
        let input = FileName::for_job_input("7.csv").unwrap();
        assert_eq!(input.role(), FileRole::JobInput);
        for name in [input, FileName::for_job_results(JobId(7)), FileName::new("a").unwrap()] {
            assert_eq!(decode::<FileName>(&encode(&name)).unwrap(), name);
        }
    }

    #[test]
    fn text_and_role_are_validated_when_decoded() {
        let decodes = |text: &str, role| decode::<FileName>(&encode(&(text, role))).is_ok();
        assert!(decodes("a b", FileRole::User));
        assert!(!decodes("\u{1b}[2J", FileRole::User));
        assert!(!decodes("7.csv", FileRole::User));
        assert!(!decodes("7.csv", FileRole::JobResult(JobId(8))));
    }
}
