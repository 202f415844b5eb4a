//! The `job-files` thread: stores the coordinator's files for each job in SDFS, and reads the pages
//! back.
//!
//! These files hold pages, logged rows, and the job's summary. Rows are stored as a part, unless
//! the writer of a table encodes them.

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender};
use dlc_node::io::{JobFileUpload, NodeEvent};
use dlc_scheduler::leader::JobFileContent;
use dlc_types::encoding::stored::Stored as _;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::source::listing::ListedFile;
use dlc_types::{Blob, Digest, JobId, LocatedBlob, UploadedFile};

use super::encoder::PartEncoder;
use super::uploader::Uploader;
use crate::storage::scrub::Scrubber;

/// A request to store a file in SDFS (`Push`), or to read back the page of a job's input listing
/// that begins at the input index `first`.
pub(crate) enum JobFileCommand {
    Push(Box<JobFileUpload>),
    ReadPage { job: JobId, first: u32, file: LocatedBlob },
}

pub(crate) struct JobFileThread {
    uploader: Uploader,
    results: Sender<NodeEvent>,
}

impl JobFileThread {
    pub(crate) fn new(scrubber: &Scrubber, results: Sender<NodeEvent>) -> JobFileThread {
        JobFileThread { uploader: Uploader::new(scrubber), results }
    }

    pub(crate) fn run(mut self, commands: Receiver<JobFileCommand>) {
        for command in commands {
            let event = match command {
                JobFileCommand::Push(upload) => self.store(&upload),
                JobFileCommand::ReadPage { job, first, file } => {
                    NodeEvent::PageRead { job, first, files: self.read_page(&file) }
                }
            };
            // Fails only during shutdown.
            let _ = self.results.send(event);
        }
    }

    fn store(&mut self, upload: &JobFileUpload) -> NodeEvent {
        let JobFileUpload { file, placement, format, labels } = upload;
        let accuracy = match &file.content {
            JobFileContent::Part(rows) | JobFileContent::Settled(rows) => {
                self.uploader.accuracy(&format.output, labels.as_ref(), rows)
            }
            JobFileContent::Page { .. } | JobFileContent::Summary(_) => Accuracy::default(),
        };
        let name = file.name();
        let file = match self.encode(upload) {
            Some(content) => self.uploader.upload(name, placement, content),
            // Report the file as having no replicas, which makes the coordinator retry.
            None => {
                let blob = Blob { id: placement.blob, name, bytes: 0, digest: Digest::of(&[]) };
                UploadedFile { blob, replicas: Vec::new() }
            }
        };
        NodeEvent::Pushed { file, accuracy }
    }

    /// Returns the content of the file, or `None` if it cannot be encoded or needs class names that
    /// cannot be read.
    fn encode(&mut self, upload: &JobFileUpload) -> Option<Vec<u8>> {
        // Class names are recorded in the summary, and in the parts of a job with `--out DIR/`.
        let needs_labels = match &upload.file.content {
            JobFileContent::Summary(_) => true,
            JobFileContent::Part(_) => upload.format.table.is_some(),
            JobFileContent::Page { .. } | JobFileContent::Settled(_) => false,
        };
        // A job that was aborted because its model is lost must still be able to end.
        let ends_cancelled_job = match &upload.file.content {
            JobFileContent::Summary(summary) => !summary.is_complete,
            _ => false,
        };
        let mut encoder = PartEncoder::default();
        if needs_labels && let Some(file) = &upload.labels {
            encoder.labels = self.uploader.read_labels(&upload.format.output, file);
            if encoder.labels.is_none() && !ends_cancelled_job {
                return None;
            }
        }
        let content = upload.encode(&encoder, encoder.labels.as_deref().unwrap_or_default().into());
        content
            .inspect_err(|error| log::error!("cannot encode {}: {error}", upload.file.name()))
            .ok()
    }

    fn read_page(&mut self, file: &LocatedBlob) -> Option<Arc<[ListedFile]>> {
        let files = Vec::<ListedFile>::from_stored(&self.uploader.read(file)?).map(Arc::from);
        files.inspect_err(|error| log::warn!("cannot decode {}: {error}", file.blob.name)).ok()
    }
}
