//! Images of requests that wait for their answers. Those that want the same at the same time share a job.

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

type Answers = Result<Arc<HashMap<Digest, Outcome>>, Refused>;

#[derive(Default)]
pub struct Waiting(Mutex<Vec<(Order, Weak<Group>)>>);

#[derive(Default)]
struct Group {
    /// The requests for the next job.
    next: Mutex<Vec<(Vec<Image>, Sender<Answers>)>>,
    /// Held while a job runs.
    turn: Mutex<()>,
}

impl Waiting {
    /// Returns an answer for each of the images. The first request that gets its turn runs the job for all.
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
        answers.try_recv().expect("this request or an earlier one has run the job")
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
