//! Stores the files of a [`LocalDataset`] in SDFS, and commits their list.
//!
//! Files that SDFS already has are skipped, so running an interrupted upload again resumes it.

use std::collections::HashMap;
use std::time::Instant;

use dlc_messages::client::{PUT_FILES_MAX, Refusal, Reply};
use dlc_messages::datasets::{DatasetCommand, DatasetEntry, DatasetUpload, Original};
use dlc_types::source::omissions::Skipped;
use dlc_types::{Blob, BlobId, FileName, Version};
use indicatif::ProgressBar;

use super::local::LocalFile;
use super::pages::Cursor;
use super::{LocalDataset, comparison};
use crate::transfer::{self, Content};
use crate::{Client, ClientError, ask};

/// Target duration of the upload of one batch of files. An interruption loses at most one batch.
const BATCH_SECONDS: f64 = 3.0;
/// Bounds of the size of a batch, which adapts to the measured throughput.
const BATCH_BYTES_MIN: u64 = 1 << 20;
const BATCH_BYTES_MAX: u64 = 64 << 20;

/// What an [`upload`] has done to the SDFS files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UploadReport {
    /// The number of files that SDFS already had.
    pub skipped: usize,
    /// The number of files that are a new version of an existing name.
    pub replaced: usize,
    /// The number of files that were deleted, because they belonged only to earlier uploads of this
    /// dataset.
    pub deleted: usize,
}

/// Uploads `dataset`, and replaces any dataset with its name. Advances `bar` by one per file, and
/// clears it after the last one.
///
/// # Errors
/// The upload would delete the files of another directory, a file cannot be read or changes while
/// it is read, another upload under this name begins, or a transfer or request fails. An existing
/// dataset is unchanged, unless the last request has taken effect without a reply.
pub fn upload(
    client: &mut Client,
    dataset: &LocalDataset,
    bar: &ProgressBar,
) -> Result<UploadReport, ClientError> {
    comparison::check_replacement(client, dataset)?;
    let upload = DatasetUpload { name: dataset.name.clone(), id: client.next_request_id() };
    let is_prefixed = !dataset.prefix.is_empty();
    let origin = Some(dataset.origin.clone());
    // Register the unfinished dataset before storing its files. Otherwise a job could take its name
    // for a pattern over SDFS file names, and run on only the files stored so far.
    client.change(DatasetCommand::Begin { upload: upload.clone(), is_prefixed, origin })?;
    let pattern = if is_prefixed { &dataset.prefix } else { dataset.name.as_str() };
    let stored = find_stored(client, pattern)?;
    let open = |file: &LocalFile| {
        let content = Content::file(&dataset.path_of(file))?;
        Ok(NewFile { name: file.name.clone(), content, truth: file.truth.clone(), original: None })
    };
    let mut report = append(client, &upload, dataset.files.iter().map(open), &stored, bar)?;
    // This count includes the files that `labels.csv` lists, but that the directory lacks.
    let labelled_files = dataset.labelled_count() as u64 + dataset.absent_files;
    let total = dataset.files.len();
    let commit =
        DatasetCommand::Commit { upload, total, labelled_files, skipped: Skipped::default() };
    report.deleted = ask!(client.change(commit), Reply::Deleted)? as usize;
    Ok(report)
}

/// A file to store, with the rest of its [`DatasetEntry`].
pub(super) struct NewFile {
    pub(super) name: FileName,
    pub(super) content: Content,
    /// The image's true label, if the dataset has one for it.
    pub(super) truth: Option<String>,
    /// The real path and any read error, if this file is stored under a substitute name.
    pub(super) original: Option<Original>,
}

/// Appends `files` to the unfinished dataset of `upload`, in batches. Sends only the files that are
/// not in `stored` with the same content.
pub(super) fn append(
    client: &mut Client,
    upload: &DatasetUpload,
    mut files: impl ExactSizeIterator<Item = Result<NewFile, ClientError>>,
    stored: &HashMap<FileName, Blob>,
    bar: &ProgressBar,
) -> Result<UploadReport, ClientError> {
    let mut report = UploadReport::default();
    let mut offset = 0;
    let mut bytes_max = BATCH_BYTES_MIN;
    while files.len() > 0 {
        let batch = Batch::read(&mut files, stored, bytes_max)?;
        let bytes = batch.bytes;
        let started = Instant::now();
        let files = batch.put(client, &mut report)?;
        let rate = bytes as f64 / started.elapsed().as_secs_f64();
        bytes_max = ((rate * BATCH_SECONDS) as u64).clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX);
        let count = files.len();
        client.change(DatasetCommand::Append { upload: upload.clone(), offset, files })?;
        offset += count;
        bar.inc(count as u64);
    }
    // Clear the bar before the caller commits the dataset. In a node's console, the log message
    // about the commit goes to the same terminal as the bar.
    bar.finish_and_clear();
    Ok(report)
}

/// Returns the newest version of each file that matches `pattern`, if it has a live replica.
fn find_stored(client: &mut Client, pattern: &str) -> Result<HashMap<FileName, Blob>, ClientError> {
    let mut stored = HashMap::new();
    let listed = Cursor::Matching { after: None }.for_each(client, pattern, |file| {
        let file = file.located.file;
        if !file.holders.is_empty() {
            stored.insert(file.blob.name.clone(), file.blob);
        }
    });
    match listed {
        Ok(()) | Err(ClientError::Refused(Refusal::EmptyDataset(_))) => Ok(stored),
        Err(error) => Err(error),
    }
}

/// Consecutive files that are stored in SDFS together, and then added to the dataset in one
/// request.
struct Batch {
    /// Each file, and the id of its content if SDFS already has it.
    files: Vec<(NewFile, Option<BlobId>)>,
    /// The files that SDFS lacks, which must be sent.
    missing: Vec<(FileName, Content)>,
    /// The total size of the files that must be sent.
    bytes: u64,
}

impl Batch {
    /// Takes the next batch from `files`. The batch ends when it has [`PUT_FILES_MAX`] files, or at
    /// least `bytes_max` bytes to send.
    fn read(
        files: impl Iterator<Item = Result<NewFile, ClientError>>,
        stored: &HashMap<FileName, Blob>,
        bytes_max: u64,
    ) -> Result<Batch, ClientError> {
        let mut batch = Batch { files: Vec::new(), missing: Vec::new(), bytes: 0 };
        for file in files.take(PUT_FILES_MAX) {
            let file = file?;
            let content = &file.content;
            let same = stored.get(&file.name).filter(|blob| {
                blob.bytes == content.bytes() && Some(blob.digest) == content.digest()
            });
            if same.is_none() {
                batch.bytes += content.bytes();
                batch.missing.push((file.name.clone(), content.clone()));
            }
            batch.files.push((file, same.map(|blob| blob.id)));
            if batch.bytes >= bytes_max {
                break;
            }
        }
        Ok(batch)
    }

    /// Stores the missing files, and returns an entry for every file.
    fn put(
        self,
        client: &mut Client,
        report: &mut UploadReport,
    ) -> Result<Vec<DatasetEntry>, ClientError> {
        report.skipped += self.files.len() - self.missing.len();
        let versions = if self.missing.is_empty() {
            Vec::new()
        } else {
            transfer::put(client, self.missing, &ProgressBar::hidden())?
        };
        report.replaced += versions.iter().filter(|located| located.version > Version(0)).count();
        let mut blobs = versions.iter().map(|located| located.file.blob.id);
        let mut entries = Vec::new();
        for (NewFile { truth, original, .. }, stored) in self.files {
            // The new blobs are in the order of the files that were missing.
            let Some(blob) = stored.or_else(|| blobs.next()) else {
                return Err(client.unexpected());
            };
            entries.push(DatasetEntry { blob, truth, original });
        }
        Ok(entries)
    }
}
