//! The `writer` threads, one for each job whose parts this node writes.
//!
//! Any access to a destination can hang, so nobody waits for such a thread. One that is stopped ends
//! when its access returns, and the lease keeps it from doing harm until then.

mod decoder;
mod environment;
pub(crate) mod reading;

use std::collections::BTreeMap;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dlc_node::io::NodeEvent;
use dlc_protocol::parts::{WriterActivity, WriterStatus};
use dlc_protocol::types::JobId;
use dlc_sink::{Cause, Writer, WriterOrders, WriterReport};
use dlc_source::Writable;

pub use self::decoder::run_if_sandboxed;
use self::environment::NodeEnvironment;
use crate::channels::send_latest;
use crate::clock::Clock;
use crate::storage::reader::ReplicaReader;
use crate::storage::scrub::Scrubber;

/// The newest orders of a writer that it has not taken yet. Dropping it stops the writer.
struct Mailbox {
    sender: Sender<WriterOrders>,
    unread: Receiver<WriterOrders>,
}

/// The `node` thread's handle of the writers. No method blocks.
pub(crate) struct WriterThreads {
    writable: Writable,
    scrubber: Scrubber,
    results: Sender<NodeEvent>,
    mailboxes: BTreeMap<JobId, Mailbox>,
}

impl WriterThreads {
    pub(crate) fn new(writable: Writable, scrubber: Scrubber, results: Sender<NodeEvent>) -> Self {
        WriterThreads { writable, scrubber, results, mailboxes: BTreeMap::new() }
    }

    /// Passes `orders` to the writer of their job. Returns the report of one that cannot start.
    pub(crate) fn send(&mut self, orders: WriterOrders) -> Option<NodeEvent> {
        if let Some(Mailbox { sender, unread }) = self.mailboxes.get(&orders.job) {
            send_latest(sender, unread, orders);
            return None;
        }
        let cause = self.start(orders.clone()).err()?;
        let activity =
            WriterActivity::Denied(format!("cannot write to {}: {cause}", orders.parts.root));
        let status = WriterStatus { generation: orders.generation, activity, ..Default::default() };
        Some(NodeEvent::Writer(WriterReport { job: orders.job, status, earlier: None }))
    }

    pub(crate) fn stop(&mut self, job: JobId) {
        self.mailboxes.remove(&job);
    }

    fn start(&mut self, orders: WriterOrders) -> Result<(), Cause> {
        let job = orders.job;
        let environment = NodeEnvironment {
            writable: self.writable.clone(),
            root: orders.parts.root.clone(),
            storage: self.writable.destination(&orders.parts.root)?,
            reader: ReplicaReader::new(&self.scrubber),
        };
        let (sender, unread) = bounded(1);
        let thread = WriterThread {
            writer: Writer::new(orders),
            environment,
            clock: self.scrubber.shared.clock,
            results: self.results.clone(),
        };
        let mailbox = unread.clone();
        std::thread::Builder::new().name("writer".into()).spawn(move || thread.run(&mailbox))?;
        self.mailboxes.insert(job, Mailbox { sender, unread });
        Ok(())
    }
}

struct WriterThread {
    writer: Writer,
    environment: NodeEnvironment,
    clock: Clock,
    results: Sender<NodeEvent>,
}

impl WriterThread {
    fn run(mut self, mailbox: &Receiver<WriterOrders>) {
        loop {
            let due = self.writer.step(self.clock.now(), &mut self.environment);
            if let Some(report) = self.writer.poll_report(self.clock.now()) {
                // Fails only during shutdown.
                let _ = self.results.send(NodeEvent::Writer(report));
            }
            match mailbox.recv_timeout(self.clock.until(Some(due), Duration::MAX)) {
                Ok(orders) => self.writer.handle_orders(orders),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }
}
