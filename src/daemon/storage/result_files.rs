//! The `results` thread: on the coordinator, uploads each job's result file to its replica holders.

use std::net::SocketAddr;

use crossbeam_channel::{Receiver, Sender};
use dlc_node::io::NodeEvent;
use dlc_protocol::WireError;
use dlc_protocol::client::Placement;
use dlc_protocol::peer::BlobHeader;
use dlc_protocol::sdfs::UploadedFile;
use dlc_protocol::types::{Blob, Digest, FileName};
use dlc_scheduler::jobs::Job;
use dlc_transport::Dialer;
use dlc_transport::push::{PushSink, Source, push};

pub(crate) type Order = (Box<Job>, Placement);

struct ResultFile {
    content: Vec<u8>,
    digest: Digest,
}

impl Source for ResultFile {
    type Error = std::convert::Infallible;

    fn read(&self, sink: &mut PushSink) -> Result<Result<Vec<Digest>, WireError>, Self::Error> {
        Ok(sink(&self.content).map(|()| vec![self.digest]))
    }
}

pub(crate) fn run(
    orders: Receiver<Order>,
    dialer: &Dialer,
    results: Sender<NodeEvent>,
) -> Result<(), String> {
    for (job, Placement { blob: id, targets, copies }) in orders {
        let (content, name) = (job.csv(), FileName::of_job(job.id));
        let (bytes, digest) = (content.len() as u64, Digest::of(&content));
        let header = BlobHeader { blob: id, name: name.clone(), bytes };
        let addresses: Vec<SocketAddr> = targets.iter().map(|target| target.addr).collect();
        let Ok(answers) = push(
            dialer,
            &[header],
            (&addresses, copies.into()),
            &ResultFile { content, digest },
            &mut |_| true,
        );
        let replicas = answers.iter().filter(|it| it.1).map(|it| targets[it.0].server()).collect();
        // Fails only during shutdown.
        let _ = results.send(NodeEvent::Pushed(UploadedFile {
            blob: Blob { id, name, bytes, digest },
            replicas,
        }));
    }
    Ok(())
}
