//! Encrypted datagrams: a session with its own key between each two processes that send to each
//! other.
//!
//! ```text
//! asker                                       answerer
//!   Who   { version, number A, tag }     ──▶  offers a session
//!   ◀──  Here { version, number B, tag }
//!   Data in the new session              ──▶  uses the session from now on
//! ```
//!
//! Both numbers are used only once, and the key of the session depends on both. So a recorded
//! datagram is worthless after either process has restarted. Within a session each datagram has a
//! counter, and is accepted once.
//!
//! A process asks `Who` before its first datagram to an address, and when it gets one that it
//! cannot decrypt, because one of the two has restarted. This is a state machine without a socket
//! or a clock, like the other cores.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use dlc_protocol::PROTOCOL_VERSION;
use dlc_protocol::membership::OVERHEAD_BYTES;
use dlc_protocol::types::Time;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use super::keyring::{Key, Keyring};

// The first byte of each datagram.
const DATA: u8 = 0;
const WHO: u8 = 1;
const HERE: u8 = 2;

const TAG_BYTES: usize = 16;
/// Kind and counter.
const HEADER_BYTES: usize = 3;
const _: () = assert!(OVERHEAD_BYTES == HEADER_BYTES + TAG_BYTES);

/// Addresses with a session. Another one takes the place of the one that was used least recently.
const PEERS_MAX: usize = 4096;
/// Sessions that were offered and not used yet. A stranger can cause such offers by sending a
/// recorded `Who` again.
const OFFERS_MAX: usize = 1024;
/// The same for one address. A datagram that nobody can read is tried with each of them.
const OFFERS_TO_ONE: usize = 4;
/// Datagrams that wait for a session with one address. Another one takes the place of the oldest.
const WAITING_MAX: usize = 8;
/// An unanswered `Who` is repeated with the next datagram after this time.
const REPEAT: Duration = Duration::from_millis(150);
/// A process that has been silent for this long may have restarted: it is asked again. So is one
/// whose session has an old key.
const SILENCE: Duration = Duration::from_secs(5);
/// Questions to unknown senders in a second. Their addresses may be forged.
const QUESTIONS_MAX: u32 = 1000;

/// Used only once: a random number of this process, and a counter.
type Number = [u8; 16];

/// What [`Sessions::open`] found in a datagram.
#[derive(Debug, PartialEq, Eq)]
pub enum OpenOutcome {
    Message(Vec<u8>),
    /// It was a part of the protocol of this module, or arrived a second time.
    Consumed,
    /// The sender does not have the cluster key, or one of the two has restarted.
    Unreadable,
    /// The sender has the key and speaks another version of the protocol.
    VersionMismatch(u8),
}

/// The sessions of one process.
pub struct DatagramSessions {
    keyring: Keyring,
    /// A new random number at each start.
    process: [u8; 8],
    numbers: u64,
    peers: BTreeMap<SocketAddr, Peer>,
    /// The newest is last.
    offers: VecDeque<Offer>,
    /// When the current second began, and the questions to unknown senders since then.
    questions: (Time, u32),
    outputs: VecDeque<(SocketAddr, Vec<u8>)>,
}

#[derive(Default)]
struct Peer {
    current: Option<Session>,
    /// Datagrams of the former session may still be on their way.
    former: Option<Session>,
    question: Option<Question>,
    waiting: VecDeque<Vec<u8>>,
    /// When the last datagram came from there or went there.
    used: Option<Time>,
    heard: Option<Time>,
}

/// A `Who` that was sent. It is repeated unchanged until it is answered: over a slow link, the
/// answer to the first one arrives after the second one was sent.
struct Question {
    at: Time,
    number: Number,
    key: Key,
}

/// A session that `to` may begin.
struct Offer {
    to: SocketAddr,
    asked: Number,
    /// The `Show`, which is sent again when the question is repeated.
    answer: Vec<u8>,
    session: Session,
}

struct Session {
    /// The cluster key with which it began.
    root: Key,
    key: LessSafeKey,
    is_asker: bool,
    /// The counter of the next datagram to send.
    next: u64,
    window: Window,
}

/// The counters that have arrived.
#[derive(Default)]
struct Window {
    /// One more than the highest counter.
    end: u64,
    /// Whether the counter `n` has arrived, at the bit `n` modulo the width. Covers the last
    /// counters.
    seen: [u64; Window::WIDTH as usize / 64],
}

impl Window {
    const WIDTH: u64 = 1024;

    /// The counter whose last 16 bits are `low`, and which is closest to the newest ones.
    fn counter(&self, low: u16) -> Option<u64> {
        let distance = low.wrapping_sub(self.end as u16) as i16;
        self.end.checked_add_signed(distance.into())
    }

    /// Whether `counter` has not arrived before. From then on it has. Call this only after the tag
    /// was checked.
    fn accept(&mut self, counter: u64) -> bool {
        if counter + Window::WIDTH < self.end {
            return false;
        }
        while self.end <= counter {
            let (word, bit) = Window::place(self.end);
            self.seen[word] &= !bit;
            self.end += 1;
        }
        let (word, bit) = Window::place(counter);
        let is_new = self.seen[word] & bit == 0;
        self.seen[word] |= bit;
        is_new
    }

    fn place(counter: u64) -> (usize, u64) {
        let position = counter % Window::WIDTH;
        ((position / 64) as usize, 1 << (position % 64))
    }
}

impl Session {
    fn new(root: &Key, asker: &Number, answerer: &Number, is_asker: bool) -> Session {
        let mut hasher = blake3::Hasher::new_derive_key("dlc 2026-12 datagram session");
        hasher.update(root.bytes()).update(asker).update(answerer);
        let key = UnboundKey::new(&AES_256_GCM, hasher.finalize().as_bytes());
        Session {
            root: root.clone(),
            key: LessSafeKey::new(key.expect("32 bytes")),
            is_asker,
            next: 0,
            window: Window::default(),
        }
    }

    /// The two directions have different nonces.
    fn nonce(counter: u64, by_asker: bool) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[0] = by_asker.into();
        nonce[4..].copy_from_slice(&counter.to_le_bytes());
        Nonce::assume_unique_for_key(nonce)
    }

    fn seal(&mut self, message: &[u8]) -> Vec<u8> {
        let counter = self.next;
        self.next += 1;
        let mut bytes = Vec::with_capacity(message.len() + OVERHEAD_BYTES);
        bytes.push(DATA);
        bytes.extend_from_slice(&(counter as u16).to_le_bytes());
        bytes.extend_from_slice(message);
        let nonce = Session::nonce(counter, self.is_asker);
        let sealed = &mut bytes[HEADER_BYTES..];
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::empty(), sealed);
        bytes.extend_from_slice(tag.expect("short").as_ref());
        bytes
    }

    /// `None`: the datagram does not belong to this session.
    fn open(&mut self, bytes: &[u8]) -> Option<OpenOutcome> {
        let (header, sealed) = bytes.split_at_checked(HEADER_BYTES)?;
        let counter = self.window.counter(u16::from_le_bytes([header[1], header[2]]))?;
        let nonce = Session::nonce(counter, !self.is_asker);
        let mut message = sealed.to_vec();
        let opened = self.key.open_in_place(nonce, Aad::empty(), &mut message);
        let length = opened.ok()?.len();
        message.truncate(length);
        Some(match self.window.accept(counter) {
            true if length > 0 => OpenOutcome::Message(message),
            _ => OpenOutcome::Consumed,
        })
    }
}

/// The tag of a `Who`, or of a `Show` that answers the question `asked`.
fn tag(key: &Key, asked: Option<&Number>, own: &Number) -> [u8; TAG_BYTES] {
    let mut hasher = blake3::Hasher::new_derive_key("dlc 2026-12 datagram handshake");
    hasher.update(key.bytes()).update(&[PROTOCOL_VERSION]);
    hasher.update(asked.map_or(&[][..], |asked| asked)).update(own);
    let mut tag = [0; TAG_BYTES];
    tag.copy_from_slice(&hasher.finalize().as_bytes()[..TAG_BYTES]);
    tag
}

fn handshake(kind: u8, key: &Key, asked: Option<&Number>, own: &Number) -> Vec<u8> {
    let tag = tag(key, asked, own);
    [&[kind, PROTOCOL_VERSION], &own[..], &tag].concat()
}

impl DatagramSessions {
    /// `process` must be random, and another one at each start.
    pub fn new(keyring: Keyring, process: [u8; 8]) -> DatagramSessions {
        DatagramSessions {
            keyring,
            process,
            numbers: 0,
            peers: BTreeMap::new(),
            offers: VecDeque::new(),
            questions: (Time(0), 0),
            outputs: VecDeque::new(),
        }
    }

    /// The next datagram to send.
    pub fn poll_output(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.outputs.pop_front()
    }

    /// Encrypts a message to `to`. Without a session it waits for one.
    pub fn send(&mut self, now: Time, to: SocketAddr, message: Vec<u8>) {
        let keyring = self.keyring.clone();
        let peer = self.peer(now, to);
        peer.current.take_if(|session| !keyring.contains(&session.root));
        let heard = *peer.heard.get_or_insert(now);
        let is_silent = heard + SILENCE <= now;
        let first_key = &keyring.keys()[0];
        match &mut peer.current {
            Some(session) => {
                let is_old = session.root != *first_key;
                let bytes = session.seal(&message);
                self.outputs.push_back((to, bytes));
                if is_silent || is_old {
                    self.ask(now, to, SILENCE);
                }
            }
            None => {
                if peer.waiting.len() >= WAITING_MAX {
                    peer.waiting.pop_front();
                }
                peer.waiting.push_back(message);
                self.ask(now, to, REPEAT);
            }
        }
    }

    /// Decrypts a datagram from `from`.
    pub fn open(&mut self, now: Time, from: SocketAddr, bytes: &[u8]) -> OpenOutcome {
        match bytes {
            [DATA, ..] => self.open_data(now, from, bytes),
            [kind @ (WHO | HERE), version, rest @ ..] if rest.len() == 16 + TAG_BYTES => {
                let (number, sent) = rest.split_first_chunk().expect("checked");
                if *version != PROTOCOL_VERSION {
                    return OpenOutcome::VersionMismatch(*version);
                }
                let opened = match *kind {
                    WHO => self.answer(from, number, sent),
                    _ => self.begin_session(now, from, number, sent),
                };
                opened.map_or(OpenOutcome::Unreadable, |()| OpenOutcome::Consumed)
            }
            _ => OpenOutcome::Unreadable,
        }
    }

    /// The record of an address. Makes room for a new one.
    fn peer(&mut self, now: Time, addr: SocketAddr) -> &mut Peer {
        if !self.peers.contains_key(&addr) && self.peers.len() >= PEERS_MAX {
            // Strangers have no session.
            let value = |peer: &Peer| (peer.current.is_some(), peer.used);
            let oldest = self.peers.iter().min_by_key(|(_, peer)| value(peer));
            let oldest = oldest.map(|(addr, _)| *addr);
            oldest.and_then(|addr| self.peers.remove(&addr));
        }
        let peer = self.peers.entry(addr).or_default();
        peer.used = Some(now);
        peer
    }

    fn next_number(&mut self) -> Number {
        self.numbers += 1;
        let mut number = [0; 16];
        number[..8].copy_from_slice(&self.process);
        number[8..].copy_from_slice(&self.numbers.to_le_bytes());
        number
    }

    /// Asks for a session, unless this was done within `pause`. Returns whether it has asked.
    fn ask(&mut self, now: Time, to: SocketAddr, pause: Duration) -> bool {
        let last = self.peers.get(&to).and_then(|peer| peer.question.as_ref());
        if last.is_some_and(|question| question.at + pause > now) {
            return false;
        }
        let key = self.keyring.keys()[0].clone();
        let open = last.filter(|question| question.key == key);
        let open = open.map(|question| question.number);
        let number = open.unwrap_or_else(|| self.next_number());
        self.outputs.push_back((to, handshake(WHO, &key, None, &number)));
        let at = now;
        self.peer(now, to).question = Some(Question { at, number, key });
        true
    }

    /// Answers a `Who`. `None`: the sender has no key.
    fn answer(&mut self, from: SocketAddr, asker: &Number, sent: &[u8]) -> Option<()> {
        // A stranger has sent this process its own question.
        if asker[..8] == self.process {
            return None;
        }
        let keys = self.keyring.keys();
        let key = keys.iter().find(|key| tag(key, None, asker) == sent)?;
        let own = self.offers.iter().enumerate();
        let own: Vec<(usize, &Offer)> = own.filter(|(_, offer)| offer.to == from).collect();
        if let Some((_, offer)) = own.iter().find(|(_, offer)| offer.asked == *asker) {
            self.outputs.push_back((from, offer.answer.clone()));
            return Some(());
        }
        if own.len() >= OFFERS_TO_ONE {
            let (oldest, _) = own[0];
            self.offers.remove(oldest);
        } else if self.offers.len() >= OFFERS_MAX {
            self.offers.pop_front();
        }
        let number = self.next_number();
        let answer = handshake(HERE, key, Some(asker), &number);
        self.outputs.push_back((from, answer.clone()));
        self.offers.push_back(Offer {
            to: from,
            asked: *asker,
            answer,
            session: Session::new(key, asker, &number, false),
        });
        Some(())
    }

    /// Begins the session that a `Show` offers. `None`: it answers no question of this process.
    fn begin_session(
        &mut self,
        now: Time,
        from: SocketAddr,
        answerer: &Number,
        sent: &[u8],
    ) -> Option<()> {
        let peer = self.peers.get_mut(&from)?;
        let is_answer =
            |question: &mut Question| tag(&question.key, Some(&question.number), answerer) == sent;
        let question = peer.question.take_if(is_answer)?;
        let session = Session::new(&question.key, &question.number, answerer, true);
        self.use_session(now, from, session);
        Some(())
    }

    /// Sends everything to `addr` in this session from now on.
    fn use_session(&mut self, now: Time, addr: SocketAddr, mut session: Session) {
        let peer = self.peer(now, addr);
        peer.heard = Some(now);
        let mut waiting = std::mem::take(&mut peer.waiting);
        // The answerer uses the session only after the first datagram.
        if session.is_asker && waiting.is_empty() {
            waiting.push_back(Vec::new());
        }
        let sealed: Vec<Vec<u8>> = waiting.iter().map(|it| session.seal(it)).collect();
        peer.former = peer.current.replace(session);
        self.outputs.extend(sealed.into_iter().map(|bytes| (addr, bytes)));
    }

    fn open_data(&mut self, now: Time, from: SocketAddr, bytes: &[u8]) -> OpenOutcome {
        let keyring = self.keyring.clone();
        if let Some(peer) = self.peers.get_mut(&from) {
            let sessions = [&mut peer.current, &mut peer.former].into_iter().flatten();
            let mut valid = sessions.filter(|session| keyring.contains(&session.root));
            if let Some(opened) = valid.find_map(|session| session.open(bytes)) {
                peer.heard = Some(now);
                peer.used = Some(now);
                return opened;
            }
        }
        let mut offers = self.offers.iter_mut().enumerate().rev();
        let opened = offers.find_map(|(place, offer)| {
            let is_valid = offer.to == from && keyring.contains(&offer.session.root);
            let opened = is_valid.then(|| offer.session.open(bytes)).flatten()?;
            Some((place, opened))
        });
        if let Some((place, opened)) = opened {
            let offer = self.offers.remove(place).expect("found there");
            self.use_session(now, from, offer.session);
            return opened;
        }
        if bytes.len() >= OVERHEAD_BYTES {
            self.ask_unknown(now, from);
        }
        OpenOutcome::Unreadable
    }

    /// Asks the sender of an unreadable datagram for a new session.
    fn ask_unknown(&mut self, now: Time, from: SocketAddr) {
        if self.questions.0 + Duration::from_secs(1) <= now {
            self.questions = (now, 0);
        }
        if self.questions.1 < QUESTIONS_MAX && self.ask(now, from, REPEAT) {
            self.questions.1 += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use dlc_protocol::types::Rng;

    use super::*;

    const MILLISECOND: Duration = Duration::from_millis(1);

    fn keyring(keys: &[u8]) -> Keyring {
        let keys = keys.iter().map(|byte| Key::new([*byte; 32])).collect();
        Keyring::new(Path::new("test"), keys)
    }

    fn addr(process: usize) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, process as u8], 7000))
    }

    /// Processes, and all datagrams that they ever sent.
    struct Net {
        now: Time,
        processes: Vec<DatagramSessions>,
        starts: u8,
        keys: Keyring,
        /// Sender, receiver, bytes.
        sent: Vec<(usize, usize, Vec<u8>)>,
        delivered: Vec<(usize, usize, Vec<u8>)>,
    }

    impl Net {
        fn new(count: usize) -> Net {
            let mut net = Net {
                now: Time(0),
                processes: Vec::new(),
                starts: 0,
                keys: keyring(&[1]),
                sent: Vec::new(),
                delivered: Vec::new(),
            };
            for _ in 0..count {
                let process = net.new_process();
                net.processes.push(process);
            }
            net
        }

        fn new_process(&mut self) -> DatagramSessions {
            self.starts += 1;
            DatagramSessions::new(self.keys.clone(), [self.starts; 8])
        }

        fn restart(&mut self, process: usize) {
            self.processes[process] = self.new_process();
        }

        fn send(&mut self, from: usize, to: usize, text: &str) {
            self.processes[from].send(self.now, addr(to), text.into());
        }

        /// Gives the receiver a datagram, as if it came from `from`.
        fn deliver(&mut self, from: usize, to: usize, bytes: &[u8]) -> OpenOutcome {
            let opened = self.processes[to].open(self.now, addr(from), bytes);
            if let OpenOutcome::Message(message) = &opened {
                self.delivered.push((from, to, message.clone()));
            }
            opened
        }

        /// Delivers everything, except for what `is_lost`.
        fn run(&mut self, mut is_lost: impl FnMut() -> bool) {
            loop {
                let from_all = self.processes.iter_mut().enumerate();
                let outputs: Vec<(usize, usize, Vec<u8>)> = from_all
                    .flat_map(|(from, process)| {
                        std::iter::from_fn(move || process.poll_output()).map(move |(to, bytes)| {
                            let to = (0..9).find(|id| addr(*id) == to).expect("a process");
                            (from, to, bytes)
                        })
                    })
                    .collect();
                if outputs.is_empty() {
                    return;
                }
                for (from, to, bytes) in outputs {
                    self.sent.push((from, to, bytes.clone()));
                    if !is_lost() {
                        self.deliver(from, to, &bytes);
                    }
                }
                self.now = self.now + MILLISECOND;
            }
        }

        fn texts(&self) -> Vec<&str> {
            let texts = self.delivered.iter();
            texts.map(|(_, _, message)| std::str::from_utf8(message).expect("text")).collect()
        }
    }

    #[test]
    fn the_first_datagram_arrives_and_nothing_of_it_can_be_read() {
        let mut net = Net::new(2);
        net.send(0, 1, "a secret");
        net.send(1, 0, "another");
        net.run(|| false);
        net.send(1, 0, "again");
        net.run(|| false);
        let mut texts = net.texts();
        texts.sort();
        assert_eq!(texts, ["a secret", "again", "another"]);
        for (_, _, bytes) in &net.sent {
            assert!(!bytes.windows(6).any(|part| part == b"secret"));
        }
        let different: BTreeSet<&Vec<u8>> = net.sent.iter().map(|(_, _, bytes)| bytes).collect();
        assert_eq!(different.len(), net.sent.len(), "repeated ciphertext");
    }

    #[test]
    fn a_stranger_gets_no_answer_and_is_not_heard() {
        let mut net = Net::new(2);
        net.processes[1] = DatagramSessions::new(keyring(&[2]), [9; 8]);
        net.send(1, 0, "let me in");
        net.run(|| false);
        assert!(net.delivered.is_empty());
        assert!(net.sent.iter().all(|(from, _, _)| *from == 1), "answered");
        for length in 0..60 {
            for kind in 0..4 {
                let opened = net.deliver(1, 0, &vec![kind; length]);
                assert!(!matches!(opened, OpenOutcome::Message(_)));
            }
        }
    }

    /// A stranger plays everything again that it has recorded, also to other processes, and after
    /// restarts.
    #[test]
    fn nothing_recorded_is_accepted_again() {
        let mut net = Net::new(3);
        for number in 0..40 {
            net.send(number % 3, (number + 1) % 3, &number.to_string());
            net.run(|| false);
        }
        assert_eq!(net.delivered.len(), 40);
        for restarted in [None, Some(0), Some(1), Some(2)] {
            if let Some(process) = restarted {
                net.restart(process);
            }
            let before = net.delivered.len();
            let recorded = net.sent.clone();
            for (from, to, bytes) in &recorded {
                for other in 0..3 {
                    for claimed in [*from, *to] {
                        net.deliver(claimed, other, bytes);
                    }
                }
                net.run(|| false);
            }
            assert_eq!(net.delivered.len(), before, "after the restart of {restarted:?}");
        }
    }

    #[test]
    fn a_restarted_process_is_reached_again_within_a_few_datagrams() {
        let mut net = Net::new(2);
        net.send(0, 1, "before");
        net.run(|| false);
        for restarted in [1, 0] {
            net.restart(restarted);
            for _ in 0..2 {
                net.now = net.now + Duration::from_millis(200);
                net.send(0, 1, "after");
                net.run(|| false);
            }
        }
        // The first one to the restarted process is lost: it was for the process before.
        assert_eq!(net.texts(), ["before", "after", "after", "after"]);
    }

    #[test]
    fn random_loss_repetition_and_restarts_never_harm() {
        for seed in 0..200 {
            let mut random = Rng::new(seed);
            let mut net = Net::new(3);
            let mut number = 0;
            for _ in 0..300 {
                let from = random.below(3) as usize;
                let to = random.below(3) as usize;
                if from != to {
                    number += 1;
                    net.send(from, to, &format!("{number} to {to}"));
                }
                let loss = random.below(60);
                net.run(|| random.chance(loss));
                if random.chance(30) && !net.sent.is_empty() {
                    let place = random.below(net.sent.len() as u64) as usize;
                    let (from, to, bytes) = net.sent[place].clone();
                    net.deliver(from, to, &bytes);
                }
                if random.chance(2) {
                    net.restart(random.below(3) as usize);
                }
                net.now = net.now + MILLISECOND * 100;
            }
            let mut seen = BTreeSet::new();
            for (_, to, message) in &net.delivered {
                let text = String::from_utf8(message.clone()).expect("text");
                assert!(text.ends_with(&format!(" to {to}")), "seed {seed}: {text}");
                assert!(seen.insert(text.clone()), "seed {seed}: {text} twice");
            }
            for from in 0..3 {
                for to in (0..3).filter(|to| *to != from) {
                    for _ in 0..2 {
                        net.now = net.now + MILLISECOND * 200;
                        net.send(from, to, "last");
                        net.run(|| false);
                    }
                    let last = net.delivered.last().expect("some");
                    assert_eq!((last.0, last.1), (from, to), "seed {seed}");
                    assert_eq!(last.2, b"last", "seed {seed}");
                }
            }
        }
    }

    #[test]
    fn a_session_begins_over_a_slow_link() {
        let mut processes = Net::new(2).processes;
        let mut on_the_way: VecDeque<(Time, usize, Vec<u8>)> = VecDeque::new();
        let mut arrived = Vec::new();
        for tick in 0..30 {
            let now = Time(0) + MILLISECOND * 100 * tick;
            processes[0].send(now, addr(1), vec![tick as u8]);
            while on_the_way.front().is_some_and(|(at, ..)| *at <= now) {
                let (_, to, bytes) = on_the_way.pop_front().expect("checked");
                if let OpenOutcome::Message(text) = processes[to].open(now, addr(1 - to), &bytes) {
                    arrived.push((tick, text));
                }
            }
            for (from, process) in processes.iter_mut().enumerate() {
                let sent = std::iter::from_fn(|| process.poll_output());
                let arrives = now + MILLISECOND * 400;
                on_the_way.extend(sent.map(|(_, bytes)| (arrives, 1 - from, bytes)));
            }
        }
        // One and a half round trips after the first datagram.
        assert_eq!(arrived.first().expect("some").0, 12);
        assert!(arrived.len() > 20, "{arrived:?}");
    }

    /// A stranger repeats what it has recorded, and then sends nonsense.
    #[test]
    fn few_offers_are_open_for_one_address() {
        let mut net = Net::new(1);
        let mut member = DatagramSessions::new(net.keys.clone(), [77; 8]);
        let receiver = &mut net.processes[0];
        for port in 1..100 {
            let elsewhere = SocketAddr::from(([10, 0, 0, 9], port));
            member.send(Time(0), elsewhere, vec![1]);
            let (_, who) = member.poll_output().expect("a question");
            for _ in 0..2 {
                assert_eq!(receiver.open(Time(0), addr(1), &who), OpenOutcome::Consumed);
            }
        }
        assert_eq!(receiver.offers.len(), OFFERS_TO_ONE);
        let answers: Vec<_> = std::iter::from_fn(|| receiver.poll_output()).collect();
        assert!(answers.chunks(2).all(|pair| pair[0] == pair[1]));
    }

    /// The key changes in three steps on one process after the other, while they talk.
    #[test]
    fn the_key_can_be_changed_while_datagrams_flow() {
        let mut net = Net::new(3);
        let rings: Vec<Keyring> = (0..3).map(|_| keyring(&[1])).collect();
        for (process, ring) in rings.iter().enumerate() {
            net.processes[process] = DatagramSessions::new(ring.clone(), [process as u8 + 50; 8]);
        }
        let mut sent = 0;
        for step in [&[1, 2][..], &[2, 1], &[2]] {
            for ring in &rings {
                ring.replace(step.iter().map(|byte| Key::new([*byte; 32])).collect());
                for from in 0..3 {
                    net.now = net.now + MILLISECOND * 200;
                    net.send(from, (from + 1) % 3, "text");
                    net.run(|| false);
                    sent += 1;
                }
            }
        }
        assert_eq!(net.delivered.len(), sent);
    }

    #[test]
    fn memory_is_bounded_under_a_flood() {
        let mut net = Net::new(1);
        let mut member = DatagramSessions::new(net.keys.clone(), [77; 8]);
        let receiver = &mut net.processes[0];
        for number in 0..6_000u32 {
            let [_, a, b, c] = number.to_be_bytes();
            let from = SocketAddr::from(([10, a, b, c], 1));
            member.send(Time(0), from, vec![1]);
            let (_, who) = member.poll_output().expect("a question");
            assert_eq!(receiver.open(Time(0), from, &who), OpenOutcome::Consumed);
            receiver.open(Time(0), from, &[DATA; 40]);
        }
        assert!(receiver.peers.len() <= PEERS_MAX && member.peers.len() <= PEERS_MAX);
        assert_eq!(receiver.offers.len(), OFFERS_MAX);
        let questions = std::iter::from_fn(|| receiver.poll_output());
        let questions = questions.filter(|(_, bytes)| bytes[0] == WHO).count();
        assert_eq!(questions, QUESTIONS_MAX as usize);
    }

    #[test]
    fn the_window_accepts_each_counter_once() {
        let mut window = Window::default();
        assert!(window.accept(5) && window.accept(3) && !window.accept(5) && !window.accept(3));
        assert!(window.accept(70_000) && !window.accept(5) && !window.accept(68_000));
        assert!(window.accept(69_000) && !window.accept(69_000));
        assert_eq!(window.counter(70_010u64 as u16), Some(70_010));
        assert_eq!(window.counter(69_500u64 as u16), Some(69_500));
        assert_eq!(Window::default().counter(u16::MAX), None);
    }
}
