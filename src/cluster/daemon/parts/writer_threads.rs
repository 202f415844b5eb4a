//! The `writer` threads. Each drives the [`Writer`] of one job.
//!
//! [`WriterOrders`] are complete, so only the newest orders matter.
//!
//! Any access to a destination can hang, so these threads are never joined. A stopped thread exits
//! when its access returns, and the table lease keeps it from doing harm until then.

use std::collections::BTreeMap;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dlc_node::io::NodeEvent;
use dlc_storage::Writable;
use dlc_tables::{Cause, Goal, Writer, WriterOrders, WriterReport};
use dlc_types::JobId;
use dlc_types::parts::{WriterActivity, WriterStatus};

use super::cancellation::Cancellation;
use super::encoder::PartEncoder;
use super::environment::NodeEnvironment;
use super::inspection_threads::check_mount;
use super::labels::read_labels;
use crate::channels::send_latest;
use crate::clock::Clock;
use crate::storage::reader::{ReadError, ReplicaReader};
use crate::storage::scrub::Scrubber;

/// Delay before another attempt to read the class names of a job's model from SDFS.
const LABEL_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The channel to the thread of one job's writer. New orders replace unread orders. Dropping the
/// mailbox stops the thread.
struct Mailbox {
    sender: Sender<WriterOrders>,
    /// A second receiver of the channel, with which the sender discards outdated instructions.
    unread: Receiver<WriterOrders>,
    cancellation: Cancellation,
}

/// Starts, instructs and stops the threads of writers, on behalf of the `node` thread. No method
/// blocks.
pub(crate) struct WriterThreads {
    writable: Writable,
    scrubber: Scrubber,
    results: Sender<NodeEvent>,
    mailboxes: BTreeMap<JobId, Mailbox>,
    /// Whether the node belongs to one command.
    is_temporary: bool,
}

impl WriterThreads {
    pub(crate) fn new(
        writable: Writable,
        scrubber: Scrubber,
        results: Sender<NodeEvent>,
        is_temporary: bool,
    ) -> Self {
        WriterThreads { writable, scrubber, results, mailboxes: BTreeMap::new(), is_temporary }
    }

    /// Passes new orders to the thread of a job's writer, and starts that thread if necessary.
    /// Returns a failure event if the thread cannot start.
    pub(crate) fn send(&mut self, orders: WriterOrders) -> Option<NodeEvent> {
        let WriterOrders { job, generation, .. } = orders;
        if !self.mailboxes.contains_key(&job)
            && let Err(cause) = self.start(orders.clone())
        {
            let reason = format!("cannot write to {}: {cause}", orders.parts.root);
            // A job that has started waits for this node to be restarted with `--writable`.
            let activity = match orders.first_epoch {
                None => WriterActivity::Denied(reason),
                Some(_) => WriterActivity::Failing(reason),
            };
            let status = WriterStatus { generation, activity, ..Default::default() };
            return Some(NodeEvent::Writer(WriterReport { job, status, earlier: None }));
        }
        let mailbox = &self.mailboxes[&job];
        if orders.goal == Goal::Abandon {
            mailbox.cancellation.request();
        }
        send_latest(&mailbox.sender, &mailbox.unread, orders);
        None
    }

    pub(crate) fn stop(&mut self, job: JobId) {
        if let Some(mailbox) = self.mailboxes.remove(&job) {
            mailbox.cancellation.request();
        }
    }

    fn start(&mut self, orders: WriterOrders) -> Result<(), Cause> {
        let job = orders.job;
        let cancellation = Cancellation::default();
        let environment = NodeEnvironment {
            encoder: PartEncoder { cancellation: cancellation.clone(), labels: None },
            writable: self.writable.clone(),
            root: orders.parts.root.clone(),
            storage: self.writable.destination(&orders.parts.root)?,
            reader: ReplicaReader::new(&self.scrubber).into(),
            is_temporary: self.is_temporary,
        };
        let (sender, unread) = bounded(1);
        let thread = WriterThread {
            writer: Writer::new(orders.clone()),
            environment,
            clock: self.scrubber.shared.clock,
            results: self.results.clone(),
        };
        let mailbox = unread.clone();
        std::thread::Builder::new()
            .name("writer".into())
            .spawn(move || thread.run(orders, &mailbox))?;
        self.mailboxes.insert(job, Mailbox { sender, unread, cancellation });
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
    fn run(mut self, mut orders: WriterOrders, mailbox: &Receiver<WriterOrders>) {
        while let Some(denial) = check_mount(&self.environment.writable, &orders) {
            // Fails only during shutdown.
            let _ = self.results.send(NodeEvent::Writer(denial));
            let Ok(newer) = mailbox.recv() else { return };
            self.writer.handle_orders(newer.clone());
            orders = newer;
        }
        loop {
            let wait = match self.load_labels(&orders) {
                Ok(()) => self.step(),
                Err(error) => {
                    log::warn!("cannot read the labels of job {}: {error}", orders.job);
                    LABEL_RETRY_INTERVAL
                }
            };
            match mailbox.recv_timeout(wait) {
                Ok(newer) => {
                    self.writer.handle_orders(newer.clone());
                    orders = newer;
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return self.writer.stop(&self.environment),
            }
        }
    }

    /// Gives the encoder the model's classes, unless the encoder has them already.
    fn load_labels(&mut self, orders: &WriterOrders) -> Result<(), ReadError> {
        let NodeEnvironment { encoder, reader, .. } = &mut self.environment;
        let Some(file) = &orders.labels else { return Ok(()) };
        if encoder.labels.is_some() {
            return Ok(());
        }
        match read_labels(reader.get_mut(), &orders.spec.output, file) {
            Ok(labels) => encoder.labels = Some(labels),
            // A job that has failed because its model is unreadable must still be able to end.
            Err(_) if orders.goal == Goal::Abandon => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Does the next step of work on the table, which changes at most one batch of files. Returns
    /// the time until the following step is due.
    fn step(&mut self) -> Duration {
        let due = self.writer.step(self.clock.now(), &self.environment);
        if let Some(report) = self.writer.poll_report(self.clock.now()) {
            // Fails only during shutdown.
            let _ = self.results.send(NodeEvent::Writer(report));
        }
        self.clock.until(Some(due), Duration::MAX)
    }
}
