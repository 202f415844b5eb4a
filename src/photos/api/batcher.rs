//! Dynamic batching: concurrent HTTP requests with the same job specification share one job.
//!
//! There is no timer. Requests that arrive while a job runs are queued, and form the next batch.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use crossbeam_channel::{Sender, bounded};
use dlc_client::Client;
use dlc_client::images::files::Image;
use dlc_client::images::pipeline;
use dlc_client::images::pipeline::JobSpec;
use dlc_http::message::HttpError;
use dlc_protocol::scheduler::Outcome;
use dlc_protocol::types::Digest;
use parking_lot::Mutex;

/// The outcome for each image of a batch, by content hash.
type BatchResult = Result<Arc<HashMap<Digest, Outcome>>, HttpError>;

/// One queue for each job specification that has requests in flight.
#[derive(Default)]
pub struct Batcher(Mutex<Vec<(JobSpec, Weak<Queue>)>>);

#[derive(Default)]
struct Queue {
    /// The requests that will form the next job.
    pending: Mutex<Vec<(Vec<Image>, Sender<BatchResult>)>>,
    /// Held while a job runs.
    running: Mutex<()>,
}

impl Batcher {
    /// Blocks until there is an outcome for each of `images`. The first request to acquire the lock
    /// runs the job on behalf of all queued requests, so the result may include other images.
    pub fn infer(&self, client: &Client, spec: JobSpec, images: Vec<Image>) -> BatchResult {
        let queue = self.queue_for(&spec);
        let (sender, receiver) = bounded(1);
        queue.pending.lock().push((images, sender));
        let _running = queue.running.lock();
        if receiver.is_empty() {
            let (images, senders): (Vec<_>, Vec<_>) = queue.pending.lock().drain(..).unzip();
            let result = pipeline::infer(&mut client.clone(), &spec, images.concat());
            let result = result.map(Arc::new).map_err(HttpError::from);
            senders.iter().for_each(|sender| drop(sender.send(result.clone())));
        }
        receiver.try_recv().expect("this request or an earlier one ran the job")
    }

    fn queue_for(&self, spec: &JobSpec) -> Arc<Queue> {
        let mut queues = self.0.lock();
        queues.retain(|(_, queue)| queue.strong_count() > 0);
        let existing =
            queues.iter().find_map(|(other, queue)| queue.upgrade().filter(|_| other == spec));
        existing.unwrap_or_else(|| {
            let queue = Arc::default();
            queues.push((spec.clone(), Arc::downgrade(&queue)));
            queue
        })
    }
}
