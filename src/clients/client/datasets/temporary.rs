//! Uploads local images for one job, as a [temporary dataset](dlc_messages::datasets).
//!
//! The cluster deletes such a dataset when its job ends, or if the client stops renewing it before
//! the job is submitted. The images are listed and read by the same code with which a node reads
//! them in place, so the job gets the same rows. A file that is not an image gets an error row
//! without being sent.

use std::collections::HashMap;
use std::path::Path;

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};
use dlc_datasets::{Listing, Source};
use dlc_messages::client::{Refusal, UploadRequest};
use dlc_messages::datasets::{
    DatasetCommand, DatasetRefusal, DatasetUpload, Original, RENEWAL_INTERVAL, TEMPORARY_TTL,
};
use dlc_os::progress;
use dlc_os::terminal::{counted, notice};
use dlc_storage::RootError;
use dlc_types::source::listing::{Cursor, ListedFile, ListedPage};
use dlc_types::source::omissions::Skipped;
use dlc_types::source::selection::Selection;
use dlc_types::{FileName, JobId};
use indicatif::DecimalBytes;

use super::upload::{NewFile, append};
use crate::error::{ErrorKind, OperationError};
use crate::{Client, ClientError};

/// Maximum total size of the images that are uploaded implicitly. Every job sends them again.
const BYTES_MAX: u64 = 1_000_000_000;

/// Why local images cannot be uploaded for a job.
#[derive(Debug, thiserror::Error)]
pub enum TemporaryDatasetError {
    /// The directory of the images cannot be listed.
    #[error(transparent)]
    Root(#[from] RootError),
    /// The selected images in this directory exceed the upload limit of 1 GB.
    #[error(
        "no live node shares {0}, and its images exceed the 1 GB that is uploaded for a job: restart \
         the nodes that can read them with `--share DIR`, store them once with `upload_data DIR`, \
         or run on this machine with `--node private`"
    )]
    TooLarge(String),
    /// The cluster has deleted the upload before its job began.
    #[error(
        "the uploaded images were deleted before their job began, as happens when the cluster does \
         not hear from this command for {} s: run it again",
        TEMPORARY_TTL.as_secs()
    )]
    Expired,
}

impl OperationError for TemporaryDatasetError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Root(..) | Self::TooLarge(..) => ErrorKind::InvalidInput,
            Self::Expired => ErrorKind::Conflict,
        }
    }
}

/// The local images that a job will read, before they are uploaded.
pub struct TemporaryDataset {
    /// The unique dataset name under which the job finds the images.
    pub(crate) name: FileName,
    source: Source,
    files: Vec<ListedFile>,
    bytes: u64,
    /// The number of files that the dataset's table of labels names.
    labelled_files: u64,
    skipped: Skipped,
}

impl TemporaryDataset {
    /// Lists a `selection` of the images below `directory`.
    ///
    /// # Errors
    /// The directory cannot be listed, or the images exceed 1 GB.
    pub fn list(directory: &str, selection: &Selection) -> Result<Self, TemporaryDatasetError> {
        // The kernel's generator does not fail once the machine has booted.
        let id = getrandom::u64().expect("the kernel provides random bytes");
        let mut dataset = TemporaryDataset {
            name: FileName::for_temporary_dataset(id),
            source: Source::local(Path::new(directory), selection.clone())?,
            files: Vec::new(),
            bytes: 0,
            labelled_files: 0,
            skipped: Skipped::default(),
        };
        let mut listing = Listing::new(dataset.source.clone(), Cursor::default())?;
        loop {
            let ListedPage { mut files, findings, .. } = listing.next_page()?;
            files.truncate(selection.room_after(dataset.files.len() as u64));
            let sizes = files.iter().filter_map(|file| file.locator.as_ref().ok()?.bytes());
            dataset.bytes = sizes.fold(dataset.bytes, u64::saturating_add);
            if dataset.bytes > BYTES_MAX {
                return Err(TemporaryDatasetError::TooLarge(directory.into()));
            }
            dataset.files.extend(files);
            dataset.skipped.merge(&findings.skipped);
            if let Some(survey) = findings.survey {
                dataset.labelled_files = survey.labelled_files;
            }
            if findings.next.is_none() || selection.room_after(dataset.files.len() as u64) == 0 {
                return Ok(dataset);
            }
        }
    }

    /// Returns whether there are no images. Such a dataset cannot be uploaded.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Uploads the images, and calls `submit` to create their job. The cluster keeps the images
    /// until that job ends. After an error, it deletes them when a timeout has passed.
    pub(crate) fn upload_for(
        &self,
        client: &mut Client,
        submit: impl FnOnce(&mut Client) -> Result<JobId, ClientError>,
    ) -> Result<JobId, ClientError> {
        notice(&format!(
            "no node shares {}: uploading {} ({}) as {}, which expires after the job",
            self.source.store().path().display(),
            counted(self.files.len() as u64, "image"),
            DecimalBytes(self.bytes),
            self.name
        ));
        let _renewals = keep_renewing(client.clone(), self.name.clone());
        match self.upload(client).and_then(|()| submit(client)) {
            // A put, a dataset command and a submission, respectively, get these refusals once the
            // dataset has expired.
            Err(ClientError::Refused(
                Refusal::Reserved(_)
                | Refusal::Dataset(DatasetRefusal::Superseded(_))
                | Refusal::NoInputs(_),
            )) => Err(TemporaryDatasetError::Expired.into()),
            result => result,
        }
    }

    fn upload(&self, client: &mut Client) -> Result<(), ClientError> {
        let upload = DatasetUpload { name: self.name.clone(), id: client.next_request_id() };
        client.change(DatasetCommand::Begin {
            upload: upload.clone(),
            is_prefixed: true,
            origin: None,
        })?;
        let total = self.files.len();
        let files = (0..total).map(|index| Ok(self.read(index)));
        append(
            client,
            &upload,
            files,
            &HashMap::new(),
            &progress::files(total as u64, "uploading"),
        )?;
        let labelled_files = self.labelled_files;
        let skipped = self.skipped.clone();
        client.change(DatasetCommand::Commit { upload, total, labelled_files, skipped }).map(drop)
    }

    /// Reads the image at `index` into memory, so that a read error cannot fail its whole batch. An
    /// unreadable file becomes an empty placeholder that carries the error.
    fn read(&self, index: usize) -> NewFile {
        let ListedFile { key, truth, locator, .. } = self.files[index].clone();
        let read = locator.and_then(|locator| {
            let content =
                self.source.read(&[locator]).remove(0).map_err(|error| error.to_string())?;
            // Upload only images: a link in an untrusted dataset may lead to any of the user's
            // files.
            dlc_image::Format::detect(&content).map_err(|error| error.to_string())?;
            Ok(content)
        });
        let error = read.as_ref().err().cloned();
        let content = read.unwrap_or_default().into();
        match FileName::new(&format!("{}/{key}", self.name)) {
            Ok(name) if error.is_none() => NewFile { name, content, truth, original: None },
            _ => {
                // The file is unreadable, or SDFS cannot hold its name. Store it under a substitute
                // name, and keep its real path for the row. No relative path begins with a slash,
                // so the double slash cannot collide with the name of another file.
                let name = FileName::new(&format!("{}//{index}", self.name)).expect("a valid name");
                NewFile { name, content, truth, original: Some(Original { key, error }) }
            }
        }
    }
}

/// Keeps `dataset` from expiring until the returned guard is dropped. The renewals run on their own
/// thread, because reading or sending one file can take arbitrarily long.
fn keep_renewing(mut client: Client, dataset: FileName) -> Sender<()> {
    let (guard, dropped) = bounded(0);
    std::thread::spawn(move || {
        while dropped.recv_timeout(RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            // If the failure lasts, the upload's own requests report it.
            let _ = client.request(UploadRequest::Renew(dataset.clone()));
        }
    });
    guard
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_images_are_sent() {
        let root = tempfile::tempdir().unwrap();
        let photos = root.path().join("photos");
        std::fs::create_dir(&photos).unwrap();
        std::fs::write(root.path().join("key"), "secret").unwrap();
        std::fs::write(photos.join("a.png"), b"\x89PNG\r\n\x1a\n").unwrap();
        std::os::unix::fs::symlink("../key", photos.join("b.png")).unwrap();
        let dataset = TemporaryDataset::list(photos.to_str().unwrap(), &Selection::default());
        let dataset = dataset.unwrap();
        assert_eq!([0, 1].map(|index| dataset.read(index).content.bytes()), [8, 0]);
        assert!(dataset.read(1).original.unwrap().error.is_some());
    }
}
