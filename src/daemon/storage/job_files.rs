//! The `job-files` thread: on the coordinator, uploads the pages, segments and result files of jobs
//! to their replica holders, and reads pages back.

use std::net::SocketAddr;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender};
use dlc_model::manifest::Manifest;
use dlc_node::io::{JobFileUpload, NodeEvent};
use dlc_protocol::client::Placement;
use dlc_protocol::listing::ListedFile;
use dlc_protocol::peer::BlobHeader;
use dlc_protocol::sdfs::{LocatedBlob, UploadedFile};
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
}

impl JobFileThread {
    pub(crate) fn run(mut self, commands: Receiver<JobFileCommand>) {
        for command in commands {
            let event = match command {
                JobFileCommand::Push(upload) => NodeEvent::Pushed(self.store(upload)),
                JobFileCommand::ReadPage { job, first, file } => {
                    NodeEvent::PageRead { job, first, files: self.read_page(&file) }
                }
            };
            // Fails only during shutdown.
            let _ = self.results.send(event);
        }
    }

    fn store(
        &mut self,
        JobFileUpload { file, placement, manifest }: JobFileUpload,
    ) -> UploadedFile {
        let labels = manifest.map(|manifest| self.read_labels(&manifest));
        // A job that was cancelled because its model is lost must still be able to end.
        let must_retry = matches!(labels, Some(None))
            && matches!(&file.content, JobFileContent::Summary(it) if it.is_complete);
        let content = file.encode(labels.flatten().unwrap_or_default());
        let digest = Digest::of(&content);
        let blob =
            Blob { id: placement.blob, name: file.name(), bytes: content.len() as u64, digest };
        let encoded = EncodedFile { content, digest };
        let replicas = if must_retry { Vec::new() } else { self.push(&blob, &placement, &encoded) };
        UploadedFile { blob, replicas }
    }

    /// Returns the targets that have stored the file.
    fn push(&self, blob: &Blob, placement: &Placement, file: &EncodedFile) -> Vec<ServerId> {
        let header = BlobHeader { blob: blob.id, name: blob.name.clone(), bytes: blob.bytes };
        let addresses: Vec<SocketAddr> = placement.targets.iter().map(|it| it.addr).collect();
        let targets = Targets { addresses: &addresses, replicas: placement.replicas.into() };
        let Ok(acks) = push(&self.dialer, &[header], targets, file, &mut |_| true);
        let stored = acks.iter().filter(|ack| ack.has_stored);
        stored.map(|ack| placement.targets[ack.index].server_id()).collect()
    }

    fn read(&mut self, file: &LocatedBlob) -> Option<Vec<u8>> {
        let content = self.reader.read(file, READ_BYTES_MAX);
        content.inspect_err(|error| log::warn!("cannot read {}: {error}", file.blob.name)).ok()
    }

    /// A manifest that cannot be parsed has no labels, and no node has computed a row with it.
    fn read_labels(&mut self, manifest: &LocatedBlob) -> Option<Vec<String>> {
        let parsed = Manifest::parse(&self.read(manifest)?, manifest.blob.name.as_str());
        Some(parsed.map(|manifest| manifest.labels).unwrap_or_default())
    }

    fn read_page(&mut self, file: &LocatedBlob) -> Option<Arc<[ListedFile]>> {
        let files = dlc_protocol::decode_large(&self.read(file)?);
        files.inspect_err(|error| log::warn!("cannot decode {}: {error}", file.blob.name)).ok()
    }
}
