//! Dynamic batching: concurrent HTTP requests with the same job specification share one job.
//!
//! There is no timer. Requests that arrive while a job runs are queued, and form the next batch.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use crossbeam_channel::{Sender, bounded};
use dlc_client::Client;
use dlc_client::images::batches;
use dlc_client::images::batches::Order;
use dlc_client::images::files::Image;
use dlc_http::message::Refused;
use dlc_protocol::scheduler::Outcome;
use dlc_protocol::types::Digest;
use parking_lot::Mutex;

/// The outcome for each image of a batch, by content hash.
type Answers = Result<Arc<HashMap<Digest, Outcome>>, Refused>;

/// One queue for each job specification that has requests in flight.
#[derive(Default)]
pub struct Waiting(Mutex<Vec<(Order, Weak<Group>)>>);

#[derive(Default)]
struct Group {
    /// The requests that will form the next job.
    next: Mutex<Vec<(Vec<Image>, Sender<Answers>)>>,
    /// Held while a job runs.
    turn: Mutex<()>,
}

impl Waiting {
    /// Blocks until there is an outcome for each of `images`. The first request to acquire the lock
    /// runs the job on behalf of all queued requests, so the result may include other images.
    pub fn ask(&self, client: &Client, order: Order, images: Vec<Image>) -> Answers {
        let (group, (sender, answers)) = (self.group(&order), bounded(1));
        group.next.lock().push((images, sender));
        let _turn = group.turn.lock();
        if answers.is_empty() {
            let (images, senders): (Vec<_>, Vec<_>) = group.next.lock().drain(..).unzip();
            let found = batches::compute(&mut client.clone(), &order, images.concat());
            let found = found.map(Arc::new).map_err(Refused::from);
            senders.iter().for_each(|sender| drop(sender.send(found.clone())));
        }
        answers.try_recv().expect("this request or an earlier one ran the job")
    }

    fn group(&self, order: &Order) -> Arc<Group> {
        let mut groups = self.0.lock();
        groups.retain(|(_, group)| group.strong_count() > 0);
        let known =
            groups.iter().find_map(|(other, group)| group.upgrade().filter(|_| other == order));
        known.unwrap_or_else(|| {
            let group = Arc::default();
            groups.push((order.clone(), Arc::downgrade(&group)));
            group
        })
    }
}
