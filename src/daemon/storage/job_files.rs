//! The `job-files` thread: on the coordinator, uploads the pages, segments and result files of jobs
//! to their replica holders, and reads pages back.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender};
use dlc_model::manifest::Manifest;
use dlc_model::postprocess::classification::{self, LabelSet};
use dlc_node::io::{JobFileUpload, NodeEvent};
use dlc_protocol::accuracy::Accuracy;
use dlc_protocol::client::Placement;
use dlc_protocol::job::OutputSpec;
use dlc_protocol::listing::ListedFile;
use dlc_protocol::peer::BlobHeader;
use dlc_protocol::results::ResultSummary;
use dlc_protocol::sdfs::{LocatedBlob, UploadedFile};
use dlc_protocol::stored::Stored as _;
use dlc_protocol::types::{Blob, Digest, JobId, ServerId};
use dlc_scheduler::job_file::JobFileContent;
use dlc_transport::Dialer;
use dlc_transport::push::{BlobSource, PushSink, StreamError, Targets, push};

use super::reader::ReplicaReader;

/// Size limit of a page or a manifest, in bytes.
const READ_BYTES_MAX: u64 = 1 << 30;

pub(crate) enum JobFileCommand {
    Push(JobFileUpload),
    ReadPage { job: JobId, first: u32, file: LocatedBlob },
}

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

pub(crate) struct JobFileThread {
    pub(crate) dialer: Dialer,
    pub(crate) reader: ReplicaReader,
    pub(crate) results: Sender<NodeEvent>,
    /// The labels that were read last, with the digest of their file. Each segment needs them.
    pub(crate) labels: Option<(Digest, Vec<String>)>,
}

impl JobFileThread {
    pub(crate) fn run(mut self, commands: Receiver<JobFileCommand>) {
        for command in commands {
            let event = match command {
                JobFileCommand::Push(upload) => self.store(upload),
                JobFileCommand::ReadPage { job, first, file } => {
                    NodeEvent::PageRead { job, first, files: self.read_page(&file) }
                }
            };
            // Fails only during shutdown.
            let _ = self.results.send(event);
        }
    }

    fn store(&mut self, upload: JobFileUpload) -> NodeEvent {
        let JobFileUpload { file, placement, output, description } = upload;
        let mut accuracy = Accuracy::default();
        let mut is_ready = true;
        let content = match &file.content {
            JobFileContent::Page { .. } => file.encode(),
            JobFileContent::Segment { rows, .. } => {
                accuracy = classification::accuracy(&output, rows);
                if accuracy.labelled > 0
                    && let Some(labels) =
                        description.and_then(|file| self.read_labels(&output, &file))
                {
                    let is_known = classification::can_predict(&labels);
                    let truths = rows.iter().filter_map(|row| row.truth.as_deref());
                    for truth in BTreeSet::from_iter(truths) {
                        accuracy.classes.add(truth, is_known(truth));
                    }
                }
                file.encode()
            }
            JobFileContent::Summary(summary) => {
                let labels = description.map(|file| self.read_labels(&output, &file));
                // A job that was cancelled because its model is lost must still be able to end.
                is_ready = !matches!(labels, Some(None)) || !summary.is_complete;
                let labels = labels.flatten().unwrap_or_default();
                ResultSummary { labels, ..(**summary).clone() }.to_stored()
            }
        };
        let digest = Digest::of(&content);
        let blob =
            Blob { id: placement.blob, name: file.name(), bytes: content.len() as u64, digest };
        let encoded = EncodedFile { content, digest };
        let replicas = if is_ready { self.push(&blob, &placement, &encoded) } else { Vec::new() };
        NodeEvent::Pushed { file: UploadedFile { blob, replicas }, accuracy }
    }

    /// Returns the targets that have stored the file.
    fn push(&self, blob: &Blob, placement: &Placement, file: &EncodedFile) -> Vec<ServerId> {
        let header = BlobHeader { blob: blob.id, name: blob.name.clone(), bytes: blob.bytes };
        let addresses: Vec<SocketAddr> =
            placement.targets.iter().map(|target| target.addr).collect();
        let targets = Targets { addresses: &addresses, replicas: placement.replicas.into() };
        let Ok(acks) = push(&self.dialer, &[header], targets, file, &mut |_| true);
        let stored = acks.iter().filter(|ack| ack.has_stored);
        stored.map(|ack| placement.targets[ack.index].server_id()).collect()
    }

    fn read(&mut self, file: &LocatedBlob) -> Option<Vec<u8>> {
        let content = self.reader.read(file, READ_BYTES_MAX);
        content.inspect_err(|error| log::warn!("cannot read {}: {error}", file.blob.name)).ok()
    }

    /// A file that cannot be parsed has no labels, and no node has computed a row with it.
    fn read_labels(&mut self, output: &OutputSpec, file: &LocatedBlob) -> Option<Vec<String>> {
        if let Some((digest, labels)) = &self.labels
            && *digest == file.blob.digest
        {
            return Some(labels.clone());
        }
        let content = self.read(file)?;
        let labels = match output.parameters {
            Some(_) => LabelSet::parse(&content).map(|set| set.labels),
            None => Manifest::parse(&content, "").ok().map(|manifest| manifest.labels),
        };
        let labels = labels.unwrap_or_default();
        self.labels = Some((file.blob.digest, labels.clone()));
        Some(labels)
    }

    fn read_page(&mut self, file: &LocatedBlob) -> Option<Arc<[ListedFile]>> {
        let files = Vec::<ListedFile>::from_stored(&self.read(file)?).map(Arc::from);
        files.inspect_err(|error| log::warn!("cannot decode {}: {error}", file.blob.name)).ok()
    }
}
