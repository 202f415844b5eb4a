//! Chain replication of blobs. The production [`Push`] state machine decides which targets have
//! failed and which ones get the blobs again. Occasionally a node forwards corrupted data.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use dlc_node::io::NodeEvent;
use dlc_protocol::types::BlobId;
use dlc_transport::CONNECT_TIMEOUT;
use dlc_transport::push::Push;

use crate::cluster::{Life, Sim};
use crate::devices::Parcel;
use crate::network::HostId;

/// How often a sender checks its connection.
const WATCH_PERIOD: Duration = Duration::from_millis(250);
/// A target has failed if it accepts no data for this long, or if its disk takes this long to sync.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// One in this many transfers from a node is corrupted.
const CHANGES: u64 = 50;

/// Progress of a push, as reported to its sender.
pub enum Heard<'a> {
    /// Whether the target at this index has stored the blobs.
    Answer(usize, bool),
    /// The push has finished, with these results per target.
    End(&'a [(usize, bool)]),
}

pub type Listener = Rc<dyn Fn(&mut Sim, Heard)>;

/// A client or node that is pushing blobs.
struct Sender {
    push: Push,
    host: HostId,
    /// The sending process, or `None` for a client.
    life: Option<Life>,
    parcels: Vec<Parcel>,
    /// Id of the current connection. Acks on earlier connections are ignored.
    connections: u64,
    /// Whether the first target has stored the blobs. It then sends keepalives while it waits for
    /// the rest of the chain.
    is_waiting: bool,
    listener: Listener,
}

type Shared = Rc<RefCell<Sender>>;

impl Sim {
    /// Pushes the payloads until `replica_count` of the targets have stored them.
    pub fn send_blobs(
        &mut self,
        host: HostId,
        life: Option<Life>,
        (targets, copies): (&[SocketAddr], usize),
        parcels: Vec<Parcel>,
        listener: Listener,
    ) {
        let sender = Sender {
            push: Push::new(targets, copies),
            host,
            life,
            parcels,
            connections: 0,
            is_waiting: false,
            listener,
        };
        self.open(&Rc::new(RefCell::new(sender)));
    }

    /// Connects to the next target, or finishes the push if none is left.
    fn open(&mut self, sender: &Shared) {
        let (from, number, begun) = {
            let mut sender = sender.borrow_mut();
            sender.connections += 1;
            sender.is_waiting = false;
            (sender.host, sender.connections, sender.push.begin())
        };
        let Some((first, next, copies)) = begun else {
            let sender = sender.borrow();
            let (listener, answers) = (sender.listener.clone(), sender.push.answers().to_vec());
            drop(sender);
            return listener(self, Heard::End(&answers));
        };
        let to = self.host_at(first).filter(|to| self.hosts[*to].is_running());
        let Some(life) = to.map(|to| self.life(to)) else {
            return self.fail(sender, number);
        };
        if !self.network.connects(from, life.0) {
            let sender = sender.clone();
            return self.after(CONNECT_TIMEOUT, move |sim| sim.fail(&sender, number));
        }
        let bytes = sender.borrow().parcels.iter().map(|it| it.1.len() as u64).sum();
        // The idle timeout does not run while data is flowing.
        let (slow, watched) = (self.network.slow_time(from, life.0, bytes), sender.clone());
        self.after(slow, move |sim| sim.watch(watched, number, life, Duration::ZERO));
        let delay = self.network.segment_delay() + self.network.transfer(bytes) + slow;
        let sender = sender.clone();
        self.after(delay, move |sim| {
            if sim.is_open(&sender, number) {
                sim.after_in(Duration::ZERO, life, move |sim| {
                    sim.receive(sender, number, life, (next, copies))
                });
            }
        });
    }

    fn lives(&self, life: Life) -> bool {
        self.life(life.0) == life && self.hosts[life.0].is_running()
    }

    /// Whether the sender is running and still uses this connection.
    fn is_open(&self, sender: &Shared, number: u64) -> bool {
        let sender = sender.borrow();
        sender.connections == number && sender.life.is_none_or(|life| self.lives(life))
    }

    /// Polls a connection, and fails it if the target has died or timed out.
    fn watch(&mut self, sender: Shared, number: u64, to: Life, silent: Duration) {
        if !self.is_open(&sender, number) {
            return;
        }
        let is_reached = self.network.is_open_both_ways(sender.borrow().host, to.0);
        let is_paused = self.hosts[to.0].is_paused();
        let is_heard = is_reached && sender.borrow().is_waiting && !is_paused;
        let silent = if is_heard { Duration::ZERO } else { silent };
        if silent >= SILENCE_MAX || (is_reached && !self.lives(to)) {
            return self.fail(&sender, number);
        }
        self.after(WATCH_PERIOD, move |sim| sim.watch(sender, number, to, silent + WATCH_PERIOD));
    }

    /// Handles a failed connection by moving on to the next target.
    fn fail(&mut self, sender: &Shared, number: u64) {
        if !self.is_open(sender, number) {
            return;
        }
        self.count("chain targets failed");
        let failed = sender.borrow_mut().push.handle_failure();
        if let Some(place) = failed {
            let listener = sender.borrow().listener.clone();
            listener(self, Heard::Answer(place, false));
        }
        self.open(sender);
    }

    /// Sends an ack upstream, retransmitting until it arrives or the connection closes.
    fn reply(&mut self, sender: Shared, connection: u64, life: Life, answer: (usize, bool)) {
        if !self.is_open(&sender, connection) || !self.lives(life) {
            return;
        }
        if !self.network.is_open_both_ways(sender.borrow().host, life.0) {
            return self
                .after(WATCH_PERIOD, move |sim| sim.reply(sender, connection, life, answer));
        }
        let delay = self.network.segment_delay();
        self.after(delay, move |sim| sim.answer_sender(&sender, connection, answer.0, answer.1));
    }

    /// Delivers the ack of the target at `position` in this connection's chain to the sender.
    fn answer_sender(&mut self, sender: &Shared, connection: u64, number: usize, has_stored: bool) {
        if !self.is_open(sender, connection) {
            return;
        }
        let answered = sender.borrow_mut().push.handle_answer(number, has_stored);
        if let Some(place) = answered {
            let listener = sender.borrow().listener.clone();
            listener(self, Heard::Answer(place, has_stored));
            sender.borrow_mut().is_waiting |= number == 0;
            // A target that rejects the blobs closes the connection.
            if sender.borrow().push.is_done() || (number == 0 && !has_stored) {
                self.open(sender);
            }
        }
    }

    /// Stores the payloads on the node of `boot`, and forwards them down the chain.
    fn receive(
        &mut self,
        sender: Shared,
        connection: u64,
        life: Life,
        (next, copies): (Vec<SocketAddr>, usize),
    ) {
        let to = life.0;
        let parcels = sender.borrow().parcels.clone();
        let blobs: Vec<BlobId> = parcels.iter().map(|parcel| parcel.0).collect();
        self.trace.note(self.now, to, "receive", || format!("{blobs:?}"));
        // The receiver detects the corruption through a digest mismatch.
        let has_changed =
            sender.borrow().life.is_some() && self.streams.devices.below(CHANGES) == 0;
        let reply = Rc::new(move |sim: &mut Sim, number: usize, has_stored: bool| {
            sim.reply(sender.clone(), connection, life, (number, has_stored))
        });
        if has_changed || self.write_fails(to) {
            self.count("blobs rejected in a chain");
            self.watchers.refused(to, &blobs);
            return reply(self, 0, false);
        }
        if copies > 0 {
            self.count("blobs forwarded in a chain");
            let reply = reply.clone();
            let listener = move |sim: &mut Sim, heard: Heard| {
                if let Heard::Answer(place, has_stored) = heard {
                    reply(sim, place + 1, has_stored);
                }
            };
            self.send_blobs(to, Some(life), (&next, copies), parcels.clone(), Rc::new(listener));
        }
        for (blob, bytes, digest) in parcels {
            self.hosts[to].disk.write_blob(blob, bytes, digest);
        }
        self.write(life, move |sim| {
            let disk = &mut sim.hosts[to].disk;
            blobs.iter().for_each(|blob| disk.blob_synced(*blob));
            let hop = sim.hop_delay();
            sim.after_in(hop, life, move |sim| {
                let process = sim.hosts[to].process_mut().expect("node is running");
                let token = process.token();
                let noted = move |sim: &mut Sim, known: Option<_>| {
                    if known.is_some() {
                        reply(sim, 0, true);
                    }
                };
                process.requests.insert(token, Box::new(noted));
                sim.handle_node(to, NodeEvent::Stored { token, blobs });
            });
        });
    }
}
