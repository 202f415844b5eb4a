//! Uploads and reads the SDFS files of jobs: their input listings, result rows and summaries.
//!
//! The `Scrubber` gives access to this node's SDFS replicas, and reports damaged replicas.

use std::sync::Arc;

use dlc_messages::peer::BlobHeader;
use dlc_messages::sdfs::Placement;
use dlc_model::postprocess::classification;
use dlc_transport::Dialer;
use dlc_transport::push::{BlobSource, PushSink, StreamError, Targets, push};
use dlc_types::job::OutputSpec;
use dlc_types::metrics::accuracy::{Accuracy, ClassSample};
use dlc_types::row::Row;
use dlc_types::{Blob, Digest, FileName, LocatedBlob, UploadedFile};

use super::labels::read_labels;
use crate::storage::reader::ReplicaReader;
use crate::storage::scrub::Scrubber;

/// Maximum size of a file that [`Uploader::read`] loads into memory, in bytes.
const READ_BYTES_MAX: u64 = 1 << 30;

struct EncodedFile {
    content: Vec<u8>,
    digest: Digest,
}

impl BlobSource for EncodedFile {
    type Error = std::convert::Infallible;

    fn read(&self, sink: &mut PushSink) -> Result<Vec<Digest>, StreamError<Self::Error>> {
        sink(&self.content)?;
        Ok(vec![self.digest])
    }
}

/// Uploads the files of jobs to SDFS, and reads input listings and class names. Methods may block.
pub(super) struct Uploader {
    dialer: Dialer,
    reader: ReplicaReader,
}

impl Uploader {
    pub(super) fn new(scrubber: &Scrubber) -> Uploader {
        let dialer = Dialer::for_member(scrubber.shared.keyring.clone());
        Uploader { dialer, reader: ReplicaReader::new(scrubber) }
    }

    /// Uploads `content` to the nodes that the coordinator has chosen in `placement`. The result
    /// lists the nodes that have stored a replica, which may be none.
    pub(super) fn upload(
        &self,
        name: FileName,
        placement: &Placement,
        content: Vec<u8>,
    ) -> UploadedFile {
        let digest = Digest::of(&content);
        let blob = Blob { id: placement.blob, name, bytes: content.len() as u64, digest };
        let header = BlobHeader { blob: blob.id, name: blob.name.clone(), bytes: blob.bytes };
        let addresses = Vec::from_iter(placement.targets.iter().map(|target| target.addr));
        let targets = Targets { addresses: &addresses, replicas: placement.replicas.into() };
        let file = EncodedFile { content, digest };
        let Ok(acks) = push(&self.dialer, &[header], targets, &file, &mut |_| true);
        let stored = acks.iter().filter(|ack| ack.has_stored);
        let replicas = stored.map(|ack| placement.targets[ack.index].server_id()).collect();
        UploadedFile { blob, replicas }
    }

    pub(super) fn read(&mut self, file: &LocatedBlob) -> Option<Vec<u8>> {
        let content = self.reader.read(file, READ_BYTES_MAX);
        content.inspect_err(|error| log::warn!("cannot read {}: {error}", file.blob.name)).ok()
    }

    /// Compares `rows` with their true labels. `labels` is the file that names the model's labels.
    pub(super) fn accuracy(
        &mut self,
        output: &OutputSpec,
        labels: Option<&LocatedBlob>,
        rows: &[Row],
    ) -> Accuracy {
        if !output.kind.is_classifier() || rows.iter().all(|row| row.truth.is_none()) {
            return Accuracy::default();
        }
        if let Some(labels) = labels.and_then(|file| self.read_labels(output, file)) {
            return classification::accuracy(output, rows, &labels);
        }
        // The predicted labels suffice to find the correct rows, but not the classes that are
        // unknown.
        let predictions = rows.iter().flat_map(|row| classification::prediction(&row.outcome));
        let predicted = Vec::from_iter(predictions.flatten().map(|(label, _)| label));
        let accuracy = classification::accuracy(output, rows, &predicted);
        Accuracy { classes: ClassSample::default(), ..accuracy }
    }

    /// Returns the class names in `file`, or `None` if no replica can be read.
    pub(super) fn read_labels(
        &mut self,
        output: &OutputSpec,
        file: &LocatedBlob,
    ) -> Option<Arc<[String]>> {
        let labels = read_labels(&mut self.reader, output, file);
        labels.inspect_err(|error| log::warn!("cannot read {}: {error}", file.blob.name)).ok()
    }
}
