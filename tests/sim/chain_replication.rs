//! Chain replication of blobs. The production [`Push`] state machine decides which targets have
//! failed and which ones get the blobs again. Occasionally a node forwards corrupted data.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use dlc_messages::peer::TargetAck;
use dlc_node::io::NodeEvent;
use dlc_transport::CONNECT_TIMEOUT;
use dlc_transport::push::{Chain, Push, Targets};
use dlc_types::BlobId;

use crate::event_loop::{BootId, Sim};
use crate::network::HostId;
use crate::node_io::BlobPayload;

/// How often a sender checks its connection.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A target has failed if it accepts no data for this long, or if its disk takes this long to sync.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// One in this many transfers from a node is corrupted.
const CORRUPTION_ONE_IN: u64 = 50;

/// Progress of a push, as reported to its sender.
pub enum PushEvent<'a> {
    /// Whether the target at this index has stored the blobs.
    Ack(usize, bool),
    /// The push has finished, with these results per target.
    Finished(&'a [TargetAck]),
}

pub type PushListener = Rc<dyn Fn(&mut Sim, PushEvent)>;

/// A client or node that is pushing blobs.
struct Sender {
    push: Push,
    host: HostId,
    /// The sending process, or `None` for a client.
    boot: Option<BootId>,
    payloads: Vec<BlobPayload>,
    /// Id of the current connection. Acks on earlier connections are ignored.
    connection: u64,
    /// Whether the first target has stored the blobs. It then sends keepalives while it waits for
    /// the rest of the chain.
    is_waiting: bool,
    listener: PushListener,
}

type SharedSender = Rc<RefCell<Sender>>;

impl Sim {
    /// Pushes the payloads until enough of the targets have stored them.
    pub fn send_blobs(
        &mut self,
        host: HostId,
        boot: Option<BootId>,
        targets: Targets,
        payloads: Vec<BlobPayload>,
        listener: PushListener,
    ) {
        let sender = Sender {
            push: Push::new(targets),
            host,
            boot,
            payloads,
            connection: 0,
            is_waiting: false,
            listener,
        };
        self.connect_next_target(&Rc::new(RefCell::new(sender)));
    }

    /// Connects to the next target, or finishes the push if none is left.
    fn connect_next_target(&mut self, sender: &SharedSender) {
        let (from, connection, chain) = {
            let mut sender = sender.borrow_mut();
            sender.connection += 1;
            sender.is_waiting = false;
            (sender.host, sender.connection, sender.push.start_chain())
        };
        let Some(chain) = chain else {
            let sender = sender.borrow();
            let listener = sender.listener.clone();
            let acks = sender.push.results().to_vec();
            drop(sender);
            return listener(self, PushEvent::Finished(&acks));
        };
        let to = self.host_at(chain.head).filter(|to| self.hosts[*to].is_running());
        let Some(boot) = to.map(|to| self.boot_id(to)) else {
            return self.fail_push_connection(sender, connection);
        };
        if !self.network.can_connect(from, boot.0) {
            let sender = sender.clone();
            return self
                .after(CONNECT_TIMEOUT, move |sim| sim.fail_push_connection(&sender, connection));
        }
        let bytes = sender.borrow().payloads.iter().map(|payload| payload.1.len() as u64).sum();
        // The idle timeout does not run while data is flowing.
        let slow = self.network.slow_link_delay(from, boot.0, bytes);
        let polled = sender.clone();
        self.after(slow, move |sim| sim.poll_push(polled, connection, boot, Duration::ZERO));
        let delay = self.network.segment_delay() + self.network.transfer_time(bytes) + slow;
        let sender = sender.clone();
        self.after(delay, move |sim| {
            if sim.is_push_open(&sender, connection) {
                sim.after_in_process(Duration::ZERO, boot, move |sim| {
                    sim.receive_blobs(sender, connection, boot, chain)
                });
            }
        });
    }

    fn is_alive(&self, boot: BootId) -> bool {
        self.boot_id(boot.0) == boot && self.hosts[boot.0].is_running()
    }

    /// Whether the sender is running and still uses this connection.
    fn is_push_open(&self, sender: &SharedSender, connection: u64) -> bool {
        let sender = sender.borrow();
        sender.connection == connection && sender.boot.is_none_or(|boot| self.is_alive(boot))
    }

    /// Polls a connection, and fails it if the target has died or timed out.
    fn poll_push(&mut self, sender: SharedSender, connection: u64, to: BootId, idle: Duration) {
        if !self.is_push_open(&sender, connection) {
            return;
        }
        let is_reachable = self.network.is_open_both_ways(sender.borrow().host, to.0);
        let is_paused = self.hosts[to.0].is_paused();
        let has_keepalive = is_reachable && sender.borrow().is_waiting && !is_paused;
        let idle = if has_keepalive { Duration::ZERO } else { idle };
        if idle >= IDLE_TIMEOUT || (is_reachable && !self.is_alive(to)) {
            return self.fail_push_connection(&sender, connection);
        }
        self.after(POLL_INTERVAL, move |sim| {
            sim.poll_push(sender, connection, to, idle + POLL_INTERVAL)
        });
    }

    /// Handles a failed connection by moving on to the next target.
    fn fail_push_connection(&mut self, sender: &SharedSender, connection: u64) {
        if !self.is_push_open(sender, connection) {
            return;
        }
        self.count("chain targets failed");
        let failed = sender.borrow_mut().push.handle_failure();
        if let Some(index) = failed {
            let listener = sender.borrow().listener.clone();
            listener(self, PushEvent::Ack(index, false));
        }
        self.connect_next_target(sender);
    }

    /// Sends an ack upstream, retransmitting until it arrives or the connection closes.
    fn send_ack(
        &mut self,
        sender: SharedSender,
        connection: u64,
        boot: BootId,
        ack: (usize, bool),
    ) {
        if !self.is_push_open(&sender, connection) || !self.is_alive(boot) {
            return;
        }
        if !self.network.is_open_both_ways(sender.borrow().host, boot.0) {
            return self
                .after(POLL_INTERVAL, move |sim| sim.send_ack(sender, connection, boot, ack));
        }
        let delay = self.network.segment_delay();
        self.after(delay, move |sim| sim.deliver_ack(&sender, connection, ack.0, ack.1));
    }

    /// Delivers the ack of the target at `position` in this connection's chain to the sender.
    fn deliver_ack(
        &mut self,
        sender: &SharedSender,
        connection: u64,
        position: usize,
        has_stored: bool,
    ) {
        if !self.is_push_open(sender, connection) {
            return;
        }
        let acked = sender.borrow_mut().push.handle_reply(position, has_stored);
        if let Some(index) = acked {
            let listener = sender.borrow().listener.clone();
            listener(self, PushEvent::Ack(index, has_stored));
            sender.borrow_mut().is_waiting |= position == 0;
            // A target that rejects the blobs closes the connection.
            if sender.borrow().push.is_done() || (position == 0 && !has_stored) {
                self.connect_next_target(sender);
            }
        }
    }

    /// Stores the payloads on the node of `boot`, and forwards them down the chain.
    fn receive_blobs(&mut self, sender: SharedSender, connection: u64, boot: BootId, chain: Chain) {
        let to = boot.0;
        let payloads = sender.borrow().payloads.clone();
        let blobs: Vec<BlobId> = payloads.iter().map(|payload| payload.0).collect();
        self.trace.host_event(self.now, to, "receive", || format!("{blobs:?}"));
        // The receiver detects the corruption through a digest mismatch.
        let is_corrupted =
            sender.borrow().boot.is_some() && self.streams.devices.below(CORRUPTION_ONE_IN) == 0;
        let reply = Rc::new(move |sim: &mut Sim, position: usize, has_stored: bool| {
            sim.send_ack(sender.clone(), connection, boot, (position, has_stored))
        });
        if is_corrupted || self.write_fails(to) {
            self.count("blobs rejected in a chain");
            self.checker.on_blobs_rejected(to, &blobs);
            return reply(self, 0, false);
        }
        if chain.replicas > 0 {
            self.count("blobs forwarded in a chain");
            let reply = reply.clone();
            let listener = move |sim: &mut Sim, event: PushEvent| {
                if let PushEvent::Ack(index, has_stored) = event {
                    reply(sim, index + 1, has_stored);
                }
            };
            self.send_blobs(
                to,
                Some(boot),
                Targets { addresses: &chain.downstream, replicas: chain.replicas },
                payloads.clone(),
                Rc::new(listener),
            );
        }
        for (blob, bytes, digest) in payloads {
            self.hosts[to].disk.write_blob(blob, bytes, digest);
        }
        self.start_write(boot, move |sim| {
            let disk = &mut sim.hosts[to].disk;
            blobs.iter().for_each(|blob| disk.sync_blob(*blob));
            let delay = sim.channel_delay();
            sim.after_in_process(delay, boot, move |sim| {
                let process = sim.hosts[to].process_mut().expect("node is running");
                let token = process.allocate_token();
                let on_recorded = move |sim: &mut Sim, response: Option<_>| {
                    if response.is_some() {
                        reply(sim, 0, true);
                    }
                };
                process.requests.insert(token, Box::new(on_recorded));
                sim.handle_node(to, NodeEvent::Stored { token, blobs });
            });
        });
    }
}
