//! SDFS files: names, versions, blobs and digests.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{JobId, NameError, Term};

/// The replication factor of SDFS. Files have fewer replicas only while fewer members are live.
pub const REPLICAS: usize = 4;

/// The prefix of a model file's name. It is followed by [`MODEL_NAME_DIGITS`] hexadecimal digits of
/// the file's digest, and one of [`MODEL_EXTENSIONS`].
const MODELS_PREFIX: &str = "models/";
const MODEL_NAME_DIGITS: usize = 16;
const MODEL_EXTENSIONS: [&str; 5] = ["toml", "onnx", "safetensors", "list", "prompt"];
/// A temporary dataset is named by this prefix and 16 hexadecimal digits.
const TEMPORARY_PREFIX: &str = "dlc-temporary-";

/// What a file is for. It determines who may write the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FileRole {
    /// A versioned file that clients put.
    User,
    /// The result file of this job, `JOB.csv`. The coordinator writes it once.
    JobResult(JobId),
    /// A file that lists some of this job's inputs, or stores some of its rows: `JOB.csv/…`.
    JobPart(JobId),
    /// A model's manifest or weights, `models/DIGEST.EXTENSION`. Only a client that is publishing
    /// a model writes it, and it is deleted once nothing needs it.
    Model,
    /// A temporary dataset, or a file below its name, which is deleted with it.
    Temporary,
    /// No file may have this name, because it could be mistaken for a result file: `007.csv`.
    Reserved,
}

impl FileRole {
    /// Returns the role of the file that a user means by `text`. This is the only place that
    /// derives a role from the spelling of a name.
    fn of_user_input(text: &str) -> FileRole {
        if is_model_file(text) {
            return FileRole::Model;
        }
        let first = text.split('/').next().unwrap_or_default();
        if is_temporary_dataset(first) {
            return FileRole::Temporary;
        }
        let Some(number) = first.strip_suffix(".csv") else { return FileRole::User };
        if number.is_empty() || !number.bytes().all(|byte| byte.is_ascii_digit()) {
            return FileRole::User;
        }
        match number.parse().ok().map(JobId).filter(|job| job.to_string() == number) {
            Some(job) if first == text => FileRole::JobResult(job),
            Some(job) => FileRole::JobPart(job),
            None => FileRole::Reserved,
        }
    }
}

fn is_temporary_dataset(text: &str) -> bool {
    let id = text.strip_prefix(TEMPORARY_PREFIX);
    id.is_some_and(|id| id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

fn is_model_file(text: &str) -> bool {
    let parts = text.strip_prefix(MODELS_PREFIX).and_then(|name| name.split_once('.'));
    parts.is_some_and(|(stem, extension)| {
        stem.len() == MODEL_NAME_DIGITS
            && stem.bytes().all(|byte| byte.is_ascii_hexdigit())
            && MODEL_EXTENSIONS.contains(&extension)
    })
}

/// Identifies a file in SDFS: 1 to 1,024 bytes of UTF-8 without control characters.
///
/// Names are ordered bytewise by their text, and only the text is serialized.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileName {
    text: Arc<str>,
    role: FileRole,
}

impl Serialize for FileName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.text.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for FileName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<FileName, D::Error> {
        FileName::new(&String::deserialize(deserializer)?).map_err(D::Error::custom)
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

    /// Parses a name as a user types it. `7.csv` names the result file of job 7.
    ///
    /// # Errors
    /// `name` is empty, is too long, or contains a control character.
    pub fn new(name: &str) -> Result<FileName, NameError> {
        if name.is_empty() || name.len() > Self::LENGTH_MAX || name.chars().any(char::is_control) {
            return Err(NameError::File(name.into()));
        }
        Ok(FileName { text: name.into(), role: FileRole::of_user_input(name) })
    }

    /// Returns the name of the result file of `job`. Only jobs may write files with such names.
    pub fn for_job_results(job: JobId) -> FileName {
        FileName { text: format!("{job}.csv").into(), role: FileRole::JobResult(job) }
    }

    /// Returns the name `JOB.csv/PART` of a file that belongs to `job`. `part` may be incomplete,
    /// to form a prefix of such names.
    pub fn for_job_part(job: JobId, part: &str) -> FileName {
        FileName { text: format!("{job}.csv/{part}").into(), role: FileRole::JobPart(job) }
    }

    /// Returns the name of the manifest or the weights with this `digest`.
    ///
    /// # Panics
    /// If no model file has this `extension`.
    pub fn for_model(digest: Digest, extension: &str) -> FileName {
        let stem = &digest.to_string()[..MODEL_NAME_DIGITS];
        let text = format!("{MODELS_PREFIX}{stem}.{extension}");
        assert!(is_model_file(&text), "{text} is not the name of a model file");
        FileName { text: text.into(), role: FileRole::Model }
    }

    /// Returns the common prefix of the names of model files. Users' files may have it too.
    pub fn models_prefix() -> FileName {
        FileName { text: MODELS_PREFIX.into(), role: FileRole::User }
    }

    /// Returns the name of the temporary dataset with this random `id`.
    pub fn for_temporary_dataset(id: u64) -> FileName {
        FileName { text: format!("{TEMPORARY_PREFIX}{id:016x}").into(), role: FileRole::Temporary }
    }

    /// Returns what the file is for.
    pub fn role(&self) -> FileRole {
        self.role
    }

    /// Returns the job whose result file this is, if any.
    pub fn job(&self) -> Option<JobId> {
        if let FileRole::JobResult(job) = self.role { Some(job) } else { None }
    }

    /// Returns the job that has written this file, if any.
    pub fn owner(&self) -> Option<JobId> {
        match self.role {
            FileRole::JobResult(job) | FileRole::JobPart(job) => Some(job),
            FileRole::User | FileRole::Model | FileRole::Temporary | FileRole::Reserved => None,
        }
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

/// Describes a blob.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    /// The id that the coordinator assigned to the upload.
    pub id: BlobId,
    /// The SDFS name that the blob was uploaded under.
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
    fn names_of_result_files_are_reserved() {
        let role = |text| FileName::new(text).unwrap().role();
        assert_eq!(FileName::new("7.csv"), Ok(FileName::for_job_results(JobId(7))));
        assert_eq!(role("7.csv/rows"), FileRole::JobPart(JobId(7)));
        for text in ["007.csv", "07.csv/rows", "99999999999999999999.csv"] {
            assert_eq!(role(text), FileRole::Reserved, "{text}");
        }
        for text in ["a.csv", ".csv", "+7.csv", "7.csv.gz", "labels/7.csv"] {
            assert_eq!(role(text), FileRole::User, "{text}");
        }
    }

    #[test]
    fn names_are_validated_when_decoded() {
        let decoded = |text: &str| decode::<FileName>(&encode(&text)).ok();
        assert_eq!(decoded("7.csv"), Some(FileName::for_job_results(JobId(7))));
        assert_eq!(decoded("\u{1b}[2J"), None);
    }
}
