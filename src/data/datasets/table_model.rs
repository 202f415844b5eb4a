//! Finds the model that has computed a table of results, in the footers of its Parquet files.
//!
//! Anyone may have written a table, so the reads are bounded, and each record is validated.

use std::cell::LazyCell;
use std::fmt;
use std::path::Path;

use dlc_rows::{Footer, TableFormat};
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::model::{ModelRecord, RecordKind};
use dlc_types::parts::DestinationFile;
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::listing::{FilePart, RelativePath};

use crate::migrations::model_of_manifest;
use crate::saved_table::files;
use crate::saved_table::files::{OpenError, TableFiles};
use dlc_storage::{SourceError, Store};

/// The maximum size of a footer, in bytes. The names of 100,000 classes need about a tenth of it.
const FOOTER_BYTES_MAX: u64 = 64 << 20;
/// A Parquet file ends with the size of its footer in four bytes, and then with `PAR1`.
const TRAILER_BYTES: u64 = 8;
/// A directory with one of these entries holds a model, even if it also has Parquet files.
const MODEL_FILES: [&str; 5] =
    ["config.json", "open_clip_config.json", "adapter_config.json", "model.onnx", "dlc-export"];

/// The model that has computed the rows of a table. No field has control characters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordedModel {
    /// A model on Hugging Face.
    Hub {
        /// `OWNER/NAME`, which is safe to use in a URL or a path.
        repository: String,
        /// The hash, in 40 hexadecimal digits.
        commit: String,
    },
    /// A local checkpoint with a text tower.
    Checkpoint {
        /// The absolute path of its directory, on the machine that has submitted the job.
        path: String,
        /// The digest of its files, in 64 hexadecimal digits.
        digest: String,
    },
    /// Any other model. The table does not lead to a text tower for it.
    Other {
        /// A name or a path. It proves nothing, so whoever opens it must compare the identity.
        name: String,
        /// The digest of the model's identity, in 64 hexadecimal digits.
        digest: String,
    },
}

impl RecordedModel {
    /// Returns the repository, the path or the name by which the table's job has found the model.
    pub fn name(&self) -> &str {
        match self {
            RecordedModel::Hub { repository: name, .. }
            | RecordedModel::Checkpoint { path: name, .. }
            | RecordedModel::Other { name, .. } => name,
        }
    }

    /// Returns the model of an untrusted `record`, or `None` if dlc cannot have written it.
    fn validate(record: ModelRecord) -> Option<RecordedModel> {
        if !record.is_plausible() || record.name.contains(char::is_control) {
            return None;
        }
        let ModelRecord { kind, name, revision, .. } = record;
        match kind {
            RecordKind::Hub if is_repository(&name) && is_hexadecimal(&revision, 40) => {
                Some(RecordedModel::Hub { repository: name, commit: revision })
            }
            RecordKind::Checkpoint if name.starts_with('/') && is_hexadecimal(&revision, 64) => {
                Some(RecordedModel::Checkpoint { path: name, digest: revision })
            }
            RecordKind::Other if is_hexadecimal(&revision, 64) => {
                Some(RecordedModel::Other { name, digest: revision })
            }
            _ => None,
        }
    }
}

impl fmt::Display for RecordedModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecordedModel::Hub { repository, commit } => write!(f, "{repository}@{commit}"),
            RecordedModel::Checkpoint { path: name, digest }
            | RecordedModel::Other { name, digest } => write!(f, "{name} (digest {digest:.8})"),
        }
    }
}

/// Why a table does not lead to one model. The messages give no advice, because that depends on
/// the command.
#[derive(Debug, thiserror::Error)]
pub enum TableModelError {
    /// The table's files record different models.
    #[error("{table} mixes the rows of several models, such as {first} and {second}")]
    Mixed {
        /// The table, as the user has named it.
        table: String,
        /// One of the models.
        first: Box<RecordedModel>,
        /// Another of the models.
        second: Box<RecordedModel>,
    },
    /// This table is CSV or JSON Lines, has no Parquet file, or has rows without a recorded model.
    #[error("{0} does not record the model of all its rows")]
    Unrecorded(String),
    /// The table, or one of its files, is missing, inaccessible or damaged.
    #[error("cannot read the table {table}: {cause}")]
    Unreadable {
        /// The table, as the user has named it.
        table: String,
        /// The underlying error.
        cause: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// Why the footers of a table cannot be read.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("{0}: {1}")]
    File(RelativePath, SourceError),
    #[error(
        "{0:?} is not a Parquet file, or its footer exceeds {mebibytes} MiB",
        mebibytes = FOOTER_BYTES_MAX >> 20
    )]
    Footer(RelativePath),
    #[error("the key `dlc.model` in the metadata of {0:?} is invalid")]
    Record(RelativePath),
}

/// What one Parquet file says about its model.
enum FileModel {
    Recorded {
        model: RecordedModel,
        /// See [`ModelRecord::identity`].
        identity: String,
    },
    /// The file has rows, and records no model.
    Unrecorded,
    /// The file has no rows, and records no model.
    Empty,
}

/// Returns whether a command's argument names a table of results rather than a model: an S3
/// address, a file with the extension of a table, or a directory with Parquet files and no model.
pub fn is_table(name: &str) -> bool {
    let path = Path::new(name);
    let Ok(entries) = path.read_dir() else {
        return is_in_bucket(name) || TableFormat::of_path(path).is_ok();
    };
    if MODEL_FILES.iter().any(|file| path.join(file).exists()) {
        return false;
    }
    path.join(DestinationFile::Manifest.to_string()).exists()
        || entries.flatten().any(|entry| is_parquet(&entry.path()))
}

/// Returns the model that has computed `table`, which is a Parquet file or a directory of parts, on
/// this machine or in a bucket. If the parts record one model at several paths or commits, the
/// newest part decides. The text is the model's [identity](ModelRecord::identity). May block.
///
/// # Errors
/// The table mixes models, does not record the model of all its rows, or cannot be read.
pub fn model_of_table(table: &str) -> Result<(RecordedModel, String), TableModelError> {
    if files::is_single_file(table) && !is_parquet(Path::new(table)) {
        return Err(TableModelError::Unrecorded(table.into()));
    }
    let unreadable =
        |cause: ReadError| TableModelError::Unreadable { table: table.into(), cause: cause.into() };
    let TableFiles { store, files, .. } =
        TableFiles::open(table).map_err(|cause| unreadable(cause.into()))?;
    let mut newest: Option<(RecordedModel, String)> = None;
    let of_manifest = LazyCell::new(|| {
        let record = model_of_manifest(&*store).filter(|_| !files::is_single_file(table))?;
        Some((RecordedModel::validate(record.clone())?, record.identity))
    });
    for file in files {
        let (model, identity) = match read_model(&*store, &file).map_err(unreadable)? {
            FileModel::Recorded { model, identity } => (model, identity),
            FileModel::Unrecorded => {
                of_manifest.clone().ok_or_else(|| TableModelError::Unrecorded(table.into()))?
            }
            FileModel::Empty => continue,
        };
        if let Some((first, _)) = newest.filter(|(_, earlier)| *earlier != identity) {
            let table = table.into();
            return Err(TableModelError::Mixed {
                table,
                first: first.into(),
                second: model.into(),
            });
        }
        newest = Some((model, identity));
    }
    newest.ok_or_else(|| TableModelError::Unrecorded(table.into()))
}

fn read_model(store: &dyn Store, file: &FilePart) -> Result<FileModel, ReadError> {
    let footer = read_footer(store, file)?;
    let footer = Footer::parse(&footer).ok_or_else(|| ReadError::Footer(file.path.clone()))?;
    let Some(text) = footer.model else {
        return Ok(if footer.rows > 0 { FileModel::Unrecorded } else { FileModel::Empty });
    };
    let invalid = || ReadError::Record(file.path.clone());
    let record: ModelRecord = json::parse(text, JsonKind::Table).map_err(|_| invalid())?;
    let identity = record.identity.clone();
    let model = RecordedModel::validate(record).ok_or_else(invalid)?;
    Ok(FileModel::Recorded { model, identity })
}

fn read_footer(store: &dyn Store, file: &FilePart) -> Result<Vec<u8>, ReadError> {
    let malformed = || ReadError::Footer(file.path.clone());
    let read = |offset, length| {
        let bytes = store.read(&file.part(offset, length));
        bytes.map_err(|cause| ReadError::File(file.path.clone(), cause))
    };
    let end = file.stamp.bytes.checked_sub(TRAILER_BYTES).ok_or_else(malformed)?;
    let trailer = read(end, TRAILER_BYTES)?;
    let Some((length, b"PAR1")) = trailer.split_first_chunk() else { return Err(malformed()) };
    let length = u64::from(u32::from_le_bytes(*length));
    if !(1..=end.min(FOOTER_BYTES_MAX)).contains(&length) {
        return Err(malformed());
    }
    read(end - length, length)
}

fn is_parquet(path: &Path) -> bool {
    TableFormat::of_path(path) == Ok(TableFormat::Parquet)
}

fn is_hexadecimal(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns whether `text` is `OWNER/NAME`, without a revision or a file.
fn is_repository(text: &str) -> bool {
    let is_name = |name: &str| {
        !name.is_empty()
            && !name.starts_with('.')
            && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-".contains(letter))
    };
    text.split_once('/').is_some_and(|(owner, name)| is_name(owner) && is_name(name))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use dlc_rows::{Schema, TableLayout, TableWriter};
    use dlc_types::Digest;
    use dlc_types::model::ModelKey;
    use dlc_types::outcome::Outcome;
    use dlc_types::row::Row;

    use super::*;

    fn hub(name: &str, commit: &str, identity: &str) -> ModelRecord {
        let revision = commit.repeat(40);
        ModelRecord {
            kind: RecordKind::Hub,
            name: name.into(),
            revision,
            identity: identity.into(),
        }
    }

    fn write(path: &Path, record: Option<ModelRecord>, rows: u32) {
        let layout = TableLayout::new(TableFormat::Parquet, Schema::new(Vec::new())).unwrap();
        let key = ModelKey::new("net".parse().unwrap(), Digest::of(b"net"));
        let mut table = TableWriter::new(Vec::new(), layout, &key);
        for index in 0..rows {
            let outcome = Outcome::Error("not an image".into());
            let row =
                Row { index, file: "a".into(), truth: None, kept: None, outcome, identity: None };
            table.write_row(&row).unwrap();
        }
        table.record_model(record.as_ref());
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, table.finish().unwrap()).unwrap();
    }

    fn describe(path: &Path) -> String {
        match model_of_table(path.to_str().unwrap()).map(|(model, _)| model) {
            Ok(model) => model.to_string(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn all_parts_with_rows_must_record_the_same_model() {
        let directory = tempfile::tempdir().unwrap();
        let table = &directory.path().join("table");
        write(&table.join("part-1.parquet"), Some(hub("some/clip", "a", "same")), 1);
        write(&table.join("part-2.parquet"), Some(hub("some/copy", "b", "same")), 1);
        write(&table.join("part-3.parquet"), None, 0);
        write(&table.join("_removed/part-4.parquet"), None, 1);
        assert_eq!(describe(table), format!("some/copy@{}", "b".repeat(40)));
        assert_eq!(
            describe(&table.join("part-1.parquet")),
            format!("some/clip@{}", "a".repeat(40))
        );

        write(&table.join("part-3.parquet"), Some(hub("other/clip", "c", "other")), 1);
        let message = describe(table);
        assert!(message.contains("such as some/copy@") && message.contains(" and other/clip@"));
        write(&table.join("part-3.parquet"), None, 1);
        for table in [table, &table.join("rows.csv")] {
            assert!(describe(table).contains("does not record"), "{table:?}");
        }
    }

    #[test]
    fn a_forged_record_or_a_damaged_file_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = &directory.path().join("rows.parquet");
        assert!(describe(path).starts_with("cannot read"));
        let checkpoint = |name| ModelRecord {
            kind: RecordKind::Checkpoint,
            revision: "a".repeat(64),
            ..hub(name, "", "")
        };
        for record in [
            hub("../clip", "a", ""),
            hub("some/clip@main", "a", ""),
            hub("some/clip/more", "a", ""),
            hub("some/clip", "/", ""),
            checkpoint("relative"),
            checkpoint("/\x1b[2J"),
        ] {
            write(path, Some(record), 1);
            assert!(describe(path).ends_with("is invalid"), "{}", describe(path));
        }
        write(path, Some(checkpoint("/clip")), 1);
        assert_eq!(describe(path), "/clip (digest aaaaaaaa)");

        let whole = fs::read(path).unwrap();
        for content in [&b""[..], b"PAR1\xff\xff\xff\xffPAR1", &whole[..whole.len() - 1]] {
            fs::write(path, content).unwrap();
            assert!(describe(path).contains("is not a Parquet file"), "{}", describe(path));
        }
        for position in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[position] ^= 0xff;
            fs::write(path, damaged).unwrap();
            describe(path);
        }
    }

    #[test]
    fn a_directory_with_a_model_is_not_a_table() {
        let directory = tempfile::tempdir().unwrap();
        let name = directory.path().to_str().unwrap();
        assert!(!is_table(name));
        fs::write(directory.path().join("rows.parquet"), "").unwrap();
        assert!([name, "rows.parquet", "rows.csv", "s3://bucket/table/"].into_iter().all(is_table));
        fs::write(directory.path().join("config.json"), "{}").unwrap();
        assert!(![name, "some/clip", "model.onnx", "lenet"].into_iter().any(is_table));
    }
}
