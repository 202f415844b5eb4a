//! The `results` thread: on the coordinator, uploads each job's result file to its replica holders.

use std::net::SocketAddr;

use crossbeam_channel::{Receiver, Sender};
use dlc_node::io::NodeEvent;
use dlc_protocol::client::Placement;
use dlc_protocol::peer::BlobHeader;
use dlc_protocol::sdfs::UploadedFile;
use dlc_protocol::types::{Blob, Digest, FileName};
use dlc_scheduler::jobs::Job;
use dlc_transport::Dialer;
use dlc_transport::push::{BlobSource, PushSink, StreamError, Targets, push};

/// A finished job, and where to store its result file.
pub(crate) struct ResultUpload {
    pub(crate) job: Box<Job>,
    pub(crate) placement: Placement,
}

struct ResultFile {
    content: Vec<u8>,
    digest: Digest,
}

impl BlobSource for ResultFile {
    type Error = std::convert::Infallible;

    fn read(&self, sink: &mut PushSink) -> Result<Vec<Digest>, StreamError<Self::Error>> {
        sink(&self.content)?;
        Ok(vec![self.digest])
    }
}

pub(crate) fn run(uploads: Receiver<ResultUpload>, dialer: &Dialer, results: Sender<NodeEvent>) {
    for ResultUpload { job, placement } in uploads {
        let Placement { blob: id, targets, replicas: replica_count } = placement;
        let content = job.to_csv();
        let name = FileName::for_job_results(job.id);
        let bytes = content.len() as u64;
        let digest = Digest::of(&content);
        let header = BlobHeader { blob: id, name: name.clone(), bytes };
        let addresses: Vec<SocketAddr> = targets.iter().map(|target| target.addr).collect();
        let Ok(acks) = push(
            dialer,
            &[header],
            Targets { addresses: &addresses, replicas: replica_count.into() },
            &ResultFile { content, digest },
            &mut |_| true,
        );
        let stored = acks.iter().filter(|ack| ack.has_stored);
        let replicas = stored.map(|ack| targets[ack.index].server_id()).collect();
        // Fails only during shutdown.
        let _ = results.send(NodeEvent::Pushed(UploadedFile {
            blob: Blob { id, name, bytes, digest },
            replicas,
        }));
    }
}
