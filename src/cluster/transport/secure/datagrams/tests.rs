mod floods;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use dlc_messages::membership::OVERHEAD_BYTES;
use dlc_types::Rng;
use snow::params::{CipherChoice, DHChoice, HashChoice};
use snow::resolvers::{CryptoResolver, DefaultResolver, FallbackResolver};
use snow::types::{Cipher, Dh, Hash, Random};

use super::peer::QUEUED_MAX;
use super::random::SeededResolver;
use super::replay::ReplayWindow;
use super::session::Session;
use super::wire::{DATA, INITIATION, RESET, RESPONSE};
use super::*;
use crate::secure::Key;
use crate::secure::noise::{HANDSHAKE_BYTES, TAG_BYTES};

fn key(byte: u8) -> Key {
    Key::new([byte; 32])
}

fn keyring(keys: &[u8]) -> Keyring {
    Keyring::new(Path::new("test"), keys.iter().copied().map(key).collect())
}

/// Each process has a host of its own, and its index as the port.
fn addr(process: usize) -> SocketAddr {
    let port = process as u16;
    let [high, low] = port.to_be_bytes();
    SocketAddr::from(([10, 0, high, low], port))
}

fn drain(process: &mut DatagramSessions) -> Vec<Vec<u8>> {
    std::iter::from_fn(|| process.poll_output()).map(|(_, datagram)| datagram).collect()
}

/// Returns different valid initiations, as an eavesdropper would collect them.
fn recorded_initiations(count: usize) -> Vec<Vec<u8>> {
    let mut rng = SecretRng::new([77; 32]);
    (0..count).map(|_| handshake::Initiation::new(&key(1), &mut rng).datagram).collect()
}

#[derive(Clone)]
struct Packet {
    from: usize,
    to: usize,
    bytes: Vec<u8>,
}

/// Processes on a network without latency.
struct Network {
    now: Time,
    processes: Vec<DatagramSessions>,
    starts: u8,
    /// All datagrams, including the lost ones.
    sent: Vec<Packet>,
    /// All decrypted messages.
    delivered: Vec<Packet>,
}

impl Network {
    /// Starts `count` processes. Process `n` has the seed `[n + 1; 32]`.
    fn new(count: usize) -> Network {
        let mut network = Network {
            now: Time(0),
            processes: Vec::new(),
            starts: 0,
            sent: Vec::new(),
            delivered: Vec::new(),
        };
        network.processes = (0..count).map(|_| network.start()).collect();
        network
    }

    /// Starts two processes that have a session, initiated by process 0.
    fn connected() -> Network {
        let mut network = Network::new(2);
        network.exchange(0, 1, "first");
        network
    }

    fn start(&mut self) -> DatagramSessions {
        self.starts += 1;
        DatagramSessions::new(keyring(&[1]), [self.starts; 32])
    }

    fn restart(&mut self, process: usize) {
        self.processes[process] = self.start();
    }

    fn set_keys(&self, process: usize, keys: &[u8]) {
        self.processes[process].endpoint.keyring.replace(keys.iter().copied().map(key).collect());
    }

    fn advance(&mut self, millis: u64) {
        self.now = self.now + Duration::from_millis(millis);
    }

    fn send(&mut self, from: usize, to: usize, text: &str) {
        self.processes[from].send(self.now, addr(to), text.into());
    }

    /// Sends a message after 200 ms, and delivers everything.
    fn exchange(&mut self, from: usize, to: usize, text: &str) {
        self.advance(200);
        self.send(from, to, text);
        self.run();
    }

    /// Hands `to` a datagram with the source address of `from`.
    fn deliver(&mut self, from: usize, to: usize, bytes: &[u8]) -> OpenOutcome {
        let outcome = self.processes[to].open(self.now, addr(from), bytes);
        if let OpenOutcome::Message(message) = &outcome {
            self.delivered.push(Packet { from, to, bytes: message.clone() });
        }
        outcome
    }

    /// Hands process 1 a datagram from `port` of an attacker's host. Returns the number of replies.
    fn attack(&mut self, port: usize, bytes: &[u8]) -> usize {
        let from = SocketAddr::from(([10, 66, 0, 1], port as u16));
        self.processes[1].open(self.now, from, bytes);
        drain(&mut self.processes[1]).len()
    }

    fn take_outputs(&mut self) -> Vec<Packet> {
        let mut packets = Vec::new();
        for (from, process) in self.processes.iter_mut().enumerate() {
            while let Some((to, bytes)) = process.poll_output() {
                packets.push(Packet { from, to: to.port().into(), bytes });
            }
        }
        self.sent.extend(packets.clone());
        packets
    }

    fn run(&mut self) {
        self.run_with_copies(|| 1);
    }

    /// Delivers `copies()` copies of each datagram, until there are no more.
    fn run_with_copies(&mut self, mut copies: impl FnMut() -> u64) {
        loop {
            let packets = self.take_outputs();
            if packets.is_empty() {
                return;
            }
            for Packet { from, to, bytes } in packets {
                for _ in 0..copies() {
                    self.deliver(from, to, &bytes);
                }
            }
        }
    }

    fn texts(&self) -> Vec<&str> {
        self.delivered.iter().map(|packet| str::from_utf8(&packet.bytes).unwrap()).collect()
    }

    fn sent_of_kind(&self, kind: u8) -> Vec<&[u8]> {
        self.sent.iter().map(|packet| &packet.bytes[..]).filter(|bytes| bytes[0] == kind).collect()
    }
}

#[test]
fn simultaneous_first_messages_arrive_encrypted() {
    let mut network = Network::new(2);
    network.send(0, 1, "a secret");
    network.send(1, 0, "another");
    network.run();
    network.exchange(1, 0, "again");
    network.exchange(0, 1, "again");
    assert_eq!(network.texts(), ["a secret", "another", "again", "again"]);
    for packet in &network.sent {
        assert!(!packet.bytes.windows(6).any(|part| part == b"secret"));
    }
    let distinct: BTreeSet<&Vec<u8>> = network.sent.iter().map(|packet| &packet.bytes).collect();
    assert_eq!(distinct.len(), network.sent.len(), "a ciphertext was repeated");
    assert_eq!(network.sent.last().unwrap().bytes.len(), "again".len() + OVERHEAD_BYTES);
}

/// An X25519 implementation that presents a recorded public key, and uses a guessed private key.
#[derive(Clone)]
struct Impostor {
    public: Vec<u8>,
    guess: [u8; 32],
}

impl Dh for Impostor {
    fn name(&self) -> &'static str {
        "25519"
    }
    fn pub_len(&self) -> usize {
        32
    }
    fn priv_len(&self) -> usize {
        32
    }
    fn set(&mut self, _: &[u8]) {}
    fn generate(&mut self, _: &mut dyn Random) -> Result<(), snow::Error> {
        Ok(())
    }
    fn pubkey(&self) -> &[u8] {
        &self.public
    }
    fn privkey(&self) -> &[u8] {
        &self.guess
    }
    fn dh(&self, public: &[u8], shared: &mut [u8]) -> Result<(), snow::Error> {
        let mut real = DefaultResolver.resolve_dh(&DHChoice::Curve25519).unwrap();
        real.set(&self.guess);
        real.dh(public, shared)
    }
}

impl CryptoResolver for Impostor {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        None
    }
    fn resolve_dh(&self, _: &DHChoice) -> Option<Box<dyn Dh>> {
        Some(Box::new(self.clone()))
    }
    fn resolve_hash(&self, _: &HashChoice) -> Option<Box<dyn Hash>> {
        None
    }
    fn resolve_cipher(&self, _: &CipherChoice) -> Option<Box<dyn Cipher>> {
        None
    }
}

fn ephemeral_public_key(datagram: &[u8]) -> &[u8] {
    &wire::Handshake::parse(datagram).unwrap().noise_message[..32]
}

/// Repeats the responder's computation from the recorded traffic, the cluster key and the next
/// ephemeral key of `rng`. Returns whether that decrypts the first message.
fn can_decrypt_recording(network: &Network, rng: &mut SecretRng) -> bool {
    let public = ephemeral_public_key(network.sent_of_kind(RESPONSE)[0]).to_vec();
    let mut guess = [0; 32];
    rng.fork().fill(&mut guess);
    let primitives = Box::new(SeededResolver(SecretRng::new([0; 32])));
    let resolver = FallbackResolver::new(Box::new(Impostor { public, guess }), primitives);
    let mut noise = handshake::builder(&key(1), Box::new(resolver)).build_responder().unwrap();
    let initiation = wire::Handshake::parse(network.sent_of_kind(INITIATION)[0]).unwrap();
    noise.read_message(initiation.noise_message, &mut []).unwrap();
    noise.write_message(&[], &mut [0; HANDSHAKE_BYTES]).unwrap();
    let data = wire::Data::parse(network.sent_of_kind(DATA)[0]).unwrap();
    Session::new(noise, key(1)).can_open(&data)
}

#[test]
fn a_leaked_cluster_key_and_generator_do_not_decrypt_recorded_traffic() {
    let mut network = Network::connected();
    let mut original = SecretRng::new([2; 32]);
    assert!(can_decrypt_recording(&network, &mut original), "the attack works with the right key");
    let mut leaked = network.processes.remove(1).endpoint.rng;
    for _ in 0..10 {
        assert!(!can_decrypt_recording(&network, &mut leaked));
    }
}

#[test]
fn each_handshake_has_new_ephemeral_keys() {
    let mut network = Network::connected();
    for restarted in [0, 1, 1, 0, 0] {
        network.restart(restarted);
        network.exchange(0, 1, "text");
    }
    let handshakes = [network.sent_of_kind(INITIATION), network.sent_of_kind(RESPONSE)].concat();
    let keys: BTreeSet<&[u8]> = handshakes.iter().copied().map(ephemeral_public_key).collect();
    assert_eq!(handshakes.len(), 12);
    assert_eq!(keys.len(), 12);
}

#[test]
fn a_process_with_another_key_gets_no_reply() {
    let mut network = Network::new(2);
    network.set_keys(1, &[2]);
    network.exchange(1, 0, "let me in");
    assert!(network.delivered.is_empty());
    assert_eq!(network.sent.iter().map(|packet| packet.from).collect::<Vec<_>>(), [1]);
}

#[test]
fn garbage_gets_at_most_a_shorter_quote_of_itself() {
    let mut network = Network::connected();
    for length in 0..100 {
        for kind in 0..5 {
            network.advance(200);
            assert_eq!(network.deliver(1, 0, &vec![kind; length]), OpenOutcome::Unreadable);
            let is_data = kind == DATA && length >= OVERHEAD_BYTES;
            let reset = is_data.then(|| wire::encode_reset(&[kind; TAG_BYTES]));
            assert!(reset.iter().all(|reset| reset.len() < length));
            assert_eq!(drain(&mut network.processes[0]), Vec::from_iter(reset));
        }
    }
}

#[test]
fn a_modified_handshake_is_dropped_and_the_original_still_works() {
    let mut network = Network::new(2);
    network.send(0, 1, "text");
    for _ in [INITIATION, RESPONSE] {
        let Packet { from, to, bytes } = network.take_outputs().remove(0);
        for index in 1..bytes.len() {
            let mut modified = bytes.clone();
            modified[index] ^= 1;
            assert_eq!(network.deliver(from, to, &modified), OpenOutcome::Unreadable);
        }
        assert_eq!(network.deliver(from, to, &bytes), OpenOutcome::Consumed);
    }
    network.run();
    assert_eq!(network.texts(), ["text"]);
    assert_eq!(network.sent[0].bytes.len(), network.sent[1].bytes.len(), "amplification");
}

#[test]
fn another_protocol_version_is_reported() {
    let mut network = Network::new(1);
    let version = PROTOCOL_VERSION + 1;
    let body = [INITIATION, version, 1, 2, 3];
    let mac = wire::keyed_hash(&key(1), &body, &[]);
    let initiation = [&body, &mac.as_bytes()[..TAG_BYTES]].concat();
    assert_eq!(network.deliver(1, 0, &initiation), OpenOutcome::VersionMismatch(version));
    assert!(network.take_outputs().is_empty());
}

#[test]
fn a_reflected_initiation_is_not_answered() {
    let mut network = Network::new(1);
    network.send(0, 1, "text");
    let initiation = network.take_outputs().remove(0).bytes;
    for from in [1, 2] {
        assert_eq!(network.deliver(from, 0, &initiation), OpenOutcome::Unreadable);
    }
    assert!(network.take_outputs().is_empty());
}

/// An attacker replays everything, also to other processes and after restarts.
#[test]
fn no_recorded_message_is_delivered_again() {
    let mut network = Network::new(3);
    for index in 0..40 {
        network.exchange(index % 3, (index + 1) % 3, &index.to_string());
    }
    let recorded = network.sent.clone();
    for restarted in [None, Some(0), Some(1), Some(2)] {
        if let Some(process) = restarted {
            network.restart(process);
        }
        for packet in &recorded {
            for to in 0..3 {
                for from in [packet.from, packet.to] {
                    network.deliver(from, to, &packet.bytes);
                }
            }
            network.advance(200);
            network.run();
        }
        assert_eq!(network.delivered.len(), 40, "after the restart of {restarted:?}");
    }
}

#[test]
fn replayed_handshakes_do_not_disturb_a_session() {
    let mut network = Network::connected();
    let mut recorded = recorded_initiations(20);
    recorded.extend(network.sent.iter().map(|packet| packet.bytes.clone()));
    for datagram in &recorded {
        network.deliver(0, 1, datagram);
        network.deliver(1, 0, datagram);
        network.exchange(0, 1, "text");
        network.exchange(1, 0, "text");
    }
    assert_eq!(network.delivered.len(), 1 + 2 * recorded.len());
    assert_eq!(network.sent_of_kind(INITIATION).len(), 1);
}

#[test]
fn forged_resets_lose_no_message_and_cause_few_handshakes() {
    let mut network = Network::connected();
    for _ in 0..150 {
        network.advance(10);
        network.send(0, 1, "text");
        network.run();
        let tag = *network.sent_of_kind(DATA).last().unwrap().last_chunk().unwrap();
        assert_eq!(network.deliver(1, 0, &wire::encode_reset(&tag)), OpenOutcome::Consumed);
    }
    assert_eq!(network.delivered.len(), 151);
    // The first handshake, and then one per 150 ms for 1.5 s.
    assert_eq!(network.sent_of_kind(INITIATION).len(), 11);
}

/// Shows a known limitation: an eavesdropper can relay a handshake to a third process.
#[test]
fn a_diverted_handshake_costs_one_message() {
    let mut network = Network::new(3);
    network.exchange(0, 1, "first");
    network.advance(200);
    let tag = *network.sent_of_kind(DATA)[0].last_chunk().unwrap();
    network.deliver(1, 0, &wire::encode_reset(&tag));
    let initiation = network.take_outputs().remove(0).bytes;
    network.deliver(0, 2, &initiation);
    let response = network.take_outputs().remove(0).bytes;
    network.deliver(1, 0, &response);
    // Drop the first datagram of the diverted session, so the next message is the first to cause a
    // reset.
    network.take_outputs();
    network.exchange(1, 0, "still received");
    network.exchange(0, 1, "lost");
    network.exchange(0, 1, "found");
    assert_eq!(network.texts(), ["first", "still received", "found"]);
}

#[test]
fn a_restart_costs_at_most_one_message() {
    let mut network = Network::connected();
    for restarted in [1, 0] {
        network.restart(restarted);
        network.exchange(0, 1, "a");
        network.exchange(0, 1, "b");
    }
    assert_eq!(network.texts(), ["first", "b", "a", "b"]);
}

#[test]
fn a_restarted_peer_is_reached_even_if_all_resets_are_lost() {
    let mut network = Network::connected();
    network.restart(1);
    for _ in 0..6 {
        network.advance(1000);
        network.send(0, 1, "lost");
        for packet in network.take_outputs() {
            network.deliver(0, 1, &packet.bytes);
        }
        network.processes[1].endpoint.outputs.retain(|(_, datagram)| datagram[0] != RESET);
        network.run();
    }
    network.exchange(0, 1, "found");
    assert_eq!(network.texts(), ["first", "found"]);
}

/// Members announce themselves to the introducer once per second, and it does not reply.
#[test]
fn one_way_traffic_needs_no_further_handshakes() {
    let mut network = Network::connected();
    network.sent.clear();
    for _ in 0..60 {
        network.advance(1000);
        network.send(0, 1, "text");
        network.run();
    }
    assert_eq!(network.sent_of_kind(DATA).len(), network.sent.len());
    // The receiver sends a keepalive every three seconds.
    assert_eq!(network.sent.len(), 60 + 20);
}

/// The failure detector retries every 100 ms, and suspects a member after 1,750 ms, which allows 17
/// attempts.
#[test]
fn handshakes_tolerate_30_percent_loss() {
    const TRIALS: u64 = 200;
    for restarted in [None, Some(0), Some(1)] {
        let mut late = 0;
        for seed in 0..TRIALS {
            let mut rng = Rng::new(seed);
            let mut network = restarted.map_or_else(|| Network::new(2), |_| Network::connected());
            if let Some(process) = restarted {
                network.restart(process);
            }
            network.delivered.clear();
            network.advance(1000);
            let attempts = (1..100).find(|_| {
                network.advance(100);
                network.send(0, 1, "ping");
                network.run_with_copies(|| u64::from(!rng.chance(30)));
                !network.delivered.is_empty()
            });
            late += u64::from(attempts.expect("a message arrives") > 17);
        }
        assert!(late <= TRIALS / 20, "{late} were late after the restart of {restarted:?}");
    }
}

#[test]
fn messages_arrive_at_most_once_despite_loss_duplicates_replays_and_restarts() {
    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let mut network = Network::new(3);
        for index in 0..300 {
            let from = rng.below(3) as usize;
            let to = (from + 1 + rng.below(2) as usize) % 3;
            network.send(from, to, &format!("{index} to {to}"));
            let loss = rng.below(60);
            network.run_with_copies(|| if rng.chance(loss) { 0 } else { 1 + rng.below(2) });
            if rng.chance(30) {
                let packet = network.sent[rng.below(network.sent.len() as u64) as usize].clone();
                network.deliver(packet.from, packet.to, &packet.bytes);
            }
            if rng.chance(2) {
                network.restart(rng.below(3) as usize);
            }
            network.advance(100);
        }
        let mut seen = BTreeSet::new();
        for (packet, text) in network.delivered.iter().zip(network.texts()) {
            assert!(text.ends_with(&format!(" to {}", packet.to)), "seed {seed}: {text}");
            assert!(seen.insert(text), "seed {seed}: {text} arrived twice");
        }
        for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
            let text = format!("last from {from} to {to}");
            network.exchange(from, to, "may be lost");
            network.exchange(from, to, &text);
            assert_eq!(network.texts().last(), Some(&&*text), "seed {seed}");
        }
    }
}

#[test]
fn a_handshake_completes_over_a_slow_link() {
    const LATENCY_TICKS: usize = 4;
    let mut network = Network::new(2);
    let mut in_flight = VecDeque::from(vec![Vec::<Packet>::new(); LATENCY_TICKS]);
    for tick in 0..30 {
        network.send(0, 1, "text");
        for packet in in_flight.pop_front().unwrap() {
            network.deliver(packet.from, packet.to, &packet.bytes);
        }
        in_flight.push_back(network.take_outputs());
        network.advance(100);
        // The queued messages arrive after one and a half round trips.
        let expected = usize::checked_sub(tick, 3 * LATENCY_TICKS).map_or(0, |n| QUEUED_MAX + n);
        assert_eq!(network.delivered.len(), expected, "at tick {tick}");
    }
}

#[test]
fn key_rotation_loses_no_message_and_causes_few_handshakes() {
    let mut network = Network::new(3);
    let mut sent = 0;
    for keys in [&[1, 2][..], &[2, 1], &[2]] {
        for process in 0..3 {
            network.set_keys(process, keys);
            for from in (0..3).cycle().take(9) {
                network.exchange(from, (from + 1) % 3, "ping");
                network.exchange((from + 1) % 3, from, "ack");
                sent += 2;
            }
        }
    }
    assert_eq!(network.delivered.len(), sent);
    let handshakes = network.sent_of_kind(INITIATION).len();
    assert!(handshakes <= 16, "{handshakes} handshakes");
}

#[test]
fn any_of_four_keys_is_accepted_until_it_is_removed() {
    let mut network = Network::new(2);
    network.set_keys(1, &[4, 3, 2, 1]);
    network.exchange(0, 1, "accepted");
    network.set_keys(1, &[4, 3, 2]);
    network.exchange(0, 1, "rejected");
    network.exchange(1, 0, "rejected");
    assert_eq!(network.texts(), ["accepted"]);
}

#[test]
fn a_full_peer_table_evicts_peers_without_a_session_first() {
    let mut network = Network::connected();
    network.advance(1000);
    for to in 2..PEERS_MAX + 100 {
        network.send(0, to, "text");
    }
    assert_eq!(network.processes[0].peers.len(), PEERS_MAX);
    assert!(network.processes[0].peers[&addr(1)].has_session());
}

#[test]
fn the_replay_window_accepts_each_counter_once() {
    let mut window = ReplayWindow::default();
    assert!(window.accept(5) && window.accept(3) && !window.accept(5) && !window.accept(3));
    assert!(window.accept(70_000) && !window.accept(5) && !window.accept(68_000));
    assert!(window.accept(69_000) && !window.accept(69_000));
    assert_eq!(window.expand(70_010u64 as u16), Some(70_010));
    assert_eq!(window.expand(69_500u64 as u16), Some(69_500));
    assert_eq!(ReplayWindow::default().expand(u16::MAX), None);
}
