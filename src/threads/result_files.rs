//! Thread `results`: sends the result files of jobs to their holders, while this node is the coordinator.

use std::net::SocketAddr;

use crossbeam_channel::{Receiver, Sender};

use crate::node::io::NodeEvent;
use crate::schedule::jobs::Job;
use crate::types::{Blob, Digest, FileName};
use crate::wire::client::Placement;
use crate::wire::peer::BlobHeader;
use crate::wire::push::{PushSink, Source, push};
use crate::wire::store::UploadedFile;
use crate::wire::{Dialer, WireError};

pub(super) type Order = (Box<Job>, Placement);

impl Source for (Vec<u8>, Digest) {
    type Error = std::convert::Infallible;

    fn read(&self, sink: &mut PushSink) -> Result<Result<Vec<Digest>, WireError>, Self::Error> {
        Ok(sink(&self.0).map(|()| vec![self.1]))
    }
}

pub(super) fn run(
    orders: Receiver<Order>,
    dialer: &Dialer,
    results: Sender<NodeEvent>,
) -> Result<(), String> {
    for (job, Placement { blob: id, targets, copies }) in orders {
        let (content, name) = (job.csv(), FileName::of_job(job.id));
        let (bytes, digest) = (content.len() as u64, Digest::of(&content));
        let header = BlobHeader { blob: id, name: name.clone(), bytes };
        let addresses: Vec<SocketAddr> = targets.iter().map(|target| target.addr).collect();
        let Ok(answers) =
            push(dialer, &[header], (&addresses, copies.into()), &(content, digest), &mut |_| true);
        let replicas = answers.iter().filter(|it| it.1).map(|it| targets[it.0].server()).collect();
        // It fails if the process stops.
        let _ = results.send(NodeEvent::Pushed(UploadedFile {
            blob: Blob { id, name, bytes, digest },
            replicas,
        }));
    }
    Ok(())
}
