//! Encrypted TCP connections, using the Noise protocol (`NNpsk0`) with the cluster key as the
//! pre-shared key.
//!
//! ```text
//! initiator                              responder
//!      ephemeral key, tag (cluster key) ──▶
//!      ◀── ephemeral key, tag (cluster key and key exchange)
//!      records ──▶                       acts only after the first record
//! ```
//!
//! An attacker can replay the first message but cannot continue the session, so the responder does
//! nothing until it has decrypted the first record. A record is `length: u16 LE, ciphertext`. Its
//! sequence number is the AEAD nonce, so a modified, replayed or dropped record ends the
//! connection.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlc_messages::WireError;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use snow::{Builder, HandshakeState, TransportState};

use super::keyring::{Key, Keyring};
use super::noise::{HANDSHAKE_BYTES, PATTERN, TAG_BYTES};

/// Maximum plaintext size of a record, in bytes.
const PAYLOAD_MAX: usize = u16::MAX as usize - TAG_BYTES;
/// Maximum size of the first record, which holds the peer's [`Hello`](dlc_messages::peer::Hello).
const FIRST_RECORD_MAX: usize = 1024;
/// Maximum ciphertext per system call, in bytes: enough for one framed chunk of file data.
const SEND_BYTES: usize = 5 * (2 + u16::MAX as usize);
/// Initial size of the receive buffer, in bytes.
const RECEIVE_BYTES: usize = 4 << 10;
/// Size of the receive buffer once a record has exceeded the initial size.
const RECEIVE_BYTES_MAX: usize = 4 * (2 + u16::MAX as usize);

/// An encrypted and authenticated TCP connection.
///
/// Writes are buffered until [`Write::flush`] or the next read from the socket.
pub struct Channel {
    stream: Arc<TcpStream>,
    noise: TransportState,
    key: Key,
    received: ReceiveBuffer,
    /// The plaintext of the last record, of which `consumed..filled` is unread.
    payload: Vec<u8>,
    consumed: usize,
    filled: usize,
    /// Plaintext for the next record.
    unsealed: Vec<u8>,
    /// Encrypted records, of which the first `unsent` bytes are waiting to be sent.
    records: Vec<u8>,
    unsent: usize,
}

/// Received ciphertext, in `buffer[start..end]`.
#[derive(Default)]
struct ReceiveBuffer {
    buffer: Vec<u8>,
    start: usize,
    end: usize,
}

impl ReceiveBuffer {
    fn is_empty(&self) -> bool {
        self.start == self.end
    }

    /// Blocks until at least `count` bytes are buffered. Returns `false` if the stream ends while
    /// the buffer is empty.
    fn fill(&mut self, mut stream: &TcpStream, count: usize) -> io::Result<bool> {
        if self.start + count > self.buffer.len() || self.is_empty() {
            self.buffer.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
            let size = if count <= RECEIVE_BYTES { RECEIVE_BYTES } else { RECEIVE_BYTES_MAX };
            self.buffer.resize(size.max(self.buffer.len()), 0);
        }
        while self.end - self.start < count {
            match stream.read(&mut self.buffer[self.end..]) {
                Ok(0) if self.is_empty() => return Ok(false),
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(more) => self.end += more,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(normalize_timeout(error)),
            }
        }
        Ok(true)
    }
}

/// Maps `EAGAIN` from a socket timeout ("Resource temporarily unavailable") to `TimedOut`.
fn normalize_timeout(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
        _ => error,
    }
}

fn record_error(error: snow::Error) -> io::Error {
    let reason = format!("a record was modified in transit, or the peer is faulty ({error})");
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

fn builder(key: &Key) -> Builder<'_> {
    let pattern = PATTERN.parse().expect("a valid pattern");
    Builder::new(pattern).psk(0, key.bytes()).expect("the key is set only once")
}

/// Fills `buffer` completely, or fails once `deadline` has passed.
fn read_exact_before(stream: &TcpStream, buffer: &mut [u8], deadline: Instant) -> io::Result<()> {
    let mut filled = 0;
    while filled < buffer.len() {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        stream.set_read_timeout(Some(remaining))?;
        match (&mut &*stream).read(&mut buffer[filled..]) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => filled += count,
            // `WouldBlock` is a timeout, which the next iteration reports.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock
                ) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

impl Channel {
    /// Performs the initiator's side of the handshake. `timeout` covers the whole handshake.
    ///
    /// # Errors
    ///
    /// Returns [`WireError::KeyRefused`] if the peer closes the connection or does not have the
    /// key. Also fails on a timeout or an I/O error.
    pub fn connect(
        stream: TcpStream,
        keyring: &Keyring,
        timeout: Duration,
    ) -> Result<Channel, WireError> {
        let deadline = Instant::now() + timeout;
        let refused = || WireError::KeyRefused(keyring.path().into());
        // A process connects with its first key, but accepts any of its keys.
        let key = keyring.keys()[0].clone();
        let mut noise = builder(&key).build_initiator().expect("the builder is complete");
        let mut message = [0; HANDSHAKE_BYTES];
        noise.write_message(&[], &mut message).expect("the message fits the buffer");
        (&stream).write_all(&message)?;
        read_exact_before(&stream, &mut message, deadline).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => refused(),
            _ => error.into(),
        })?;
        let reply = noise.read_message(&message, &mut []);
        reply.map_err(|_| refused())?;
        Ok(Channel::new(Arc::new(stream), noise, key))
    }

    /// Performs the responder's side of the handshake. `timeout` covers the whole handshake.
    ///
    /// This includes the first record, because only that proves that the initiator has the key and
    /// is not replaying a recording.
    ///
    /// # Errors
    ///
    /// Returns [`WireError::Unauthenticated`] if the peer has none of the keys. Also fails on a
    /// timeout or an I/O error.
    pub fn accept(
        stream: &Arc<TcpStream>,
        keyring: &Keyring,
        timeout: Duration,
    ) -> Result<Channel, WireError> {
        let deadline = Instant::now() + timeout;
        let mut message = [0; HANDSHAKE_BYTES];
        read_exact_before(stream, &mut message, deadline)?;
        let (mut noise, key) =
            authenticate_initiator(&message, &keyring.keys()).ok_or(WireError::Unauthenticated)?;
        noise.write_message(&[], &mut message).expect("the message fits the buffer");
        (&**stream).write_all(&message)?;
        let mut length = [0; 2];
        let mut record = [0; FIRST_RECORD_MAX];
        read_exact_before(stream, &mut length, deadline)?;
        let record = record.get_mut(..usize::from(u16::from_le_bytes(length)));
        let record = record.ok_or(WireError::Unauthenticated)?;
        read_exact_before(stream, record, deadline)?;
        let mut channel = Channel::new(stream.clone(), noise, key);
        channel.payload = vec![0; record.len()];
        let opened = channel.noise.read_message(record, &mut channel.payload);
        channel.filled = opened.map_err(|_| WireError::Unauthenticated)?;
        Ok(channel)
    }

    fn new(stream: Arc<TcpStream>, noise: HandshakeState, key: Key) -> Channel {
        Channel {
            received: ReceiveBuffer::default(),
            stream,
            noise: noise.into_transport_mode().expect("the handshake is complete"),
            key,
            payload: Vec::new(),
            consumed: 0,
            filled: 0,
            unsealed: Vec::new(),
            records: Vec::new(),
            unsent: 0,
        }
    }

    /// Returns the cluster key that authenticated this connection.
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Returns the underlying stream, to set timeouts or shut it down. It carries ciphertext.
    pub fn stream(&self) -> &Arc<TcpStream> {
        &self.stream
    }

    /// Returns whether the peer has closed the connection, without blocking.
    pub fn is_closed(&self) -> bool {
        let mut fds = [PollFd::new(&self.stream, PollFlags::RDHUP)];
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        poll(&mut fds, Some(&now)).is_ok_and(|count| count > 0)
    }

    /// Returns the number of bytes in the kernel's send queue that the peer has not acknowledged.
    pub(crate) fn unacknowledged_bytes(&self) -> usize {
        use std::os::fd::AsRawFd;
        let mut count: libc::c_int = 0;
        // SAFETY: the descriptor is valid during the call, which writes one integer.
        unsafe { libc::ioctl(self.stream.as_raw_fd(), libc::TIOCOUTQ, &mut count) };
        count as usize
    }

    /// Blocks until data is available, for at most `timeout` if given. Returns `false` if the peer
    /// has closed the connection.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::TimedOut`] on a timeout, or any error of the socket.
    pub fn wait_readable(&mut self, timeout: Option<Duration>) -> io::Result<bool> {
        if self.consumed < self.filled || !self.received.is_empty() {
            return Ok(true);
        }
        self.flush()?;
        let previous_timeout = self.stream.read_timeout()?;
        self.stream.set_read_timeout(timeout)?;
        let more = self.received.fill(&self.stream, 1);
        self.stream.set_read_timeout(previous_timeout)?;
        more
    }

    /// Buffers the next record and returns its ciphertext length, or `None` at end of stream.
    fn next_record(&mut self) -> io::Result<Option<usize>> {
        self.flush()?;
        if !self.received.fill(&self.stream, 2)? {
            return Ok(None);
        }
        let ReceiveBuffer { buffer, start, .. } = &self.received;
        let length = usize::from(u16::from_le_bytes([buffer[*start], buffer[start + 1]]));
        self.received.fill(&self.stream, 2 + length)?;
        Ok(Some(length))
    }

    /// Decrypts the buffered record of `length` bytes into `payload`, which must be large enough.
    fn open_record(&mut self, length: usize, payload: &mut [u8]) -> io::Result<usize> {
        let start = self.received.start + 2;
        self.received.start = start + length;
        let record = &self.received.buffer[start..start + length];
        self.noise.read_message(record, payload).map_err(record_error)
    }

    /// Encrypts `payload` as one record, and sends the buffered records once there are enough.
    fn seal(&mut self, payload: &[u8]) -> io::Result<()> {
        let length = payload.len() + TAG_BYTES;
        let start = self.unsent + 2;
        let end = self.unsent + 2 + length;
        if self.records.len() < end {
            self.records.resize(end, 0);
        }
        self.records[self.unsent..start].copy_from_slice(&(length as u16).to_le_bytes());
        let record = &mut self.records[start..end];
        self.noise.write_message(payload, record).map_err(record_error)?;
        self.unsent = end;
        if self.unsent + PAYLOAD_MAX > SEND_BYTES { self.send() } else { Ok(()) }
    }

    fn seal_buffered(&mut self) -> io::Result<()> {
        let mut payload = std::mem::take(&mut self.unsealed);
        let sealed = self.seal(&payload);
        payload.clear();
        self.unsealed = payload;
        sealed
    }

    fn send(&mut self) -> io::Result<()> {
        let unsent = std::mem::take(&mut self.unsent);
        let sent = (&*self.stream).write_all(&self.records[..unsent]);
        sent.map_err(normalize_timeout)
    }
}

/// Tries each key on the initiator's first message, and returns the responder's state and the key
/// that matched. An unauthenticated peer is rejected here, before the costly key exchange.
fn authenticate_initiator(message: &[u8], keys: &[Key]) -> Option<(HandshakeState, Key)> {
    for key in keys {
        let mut noise = builder(key).build_responder().expect("the builder is complete");
        if noise.read_message(message, &mut []).is_ok() {
            return Some((noise, key.clone()));
        }
    }
    None
}

impl Read for Channel {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.consumed == self.filled {
            let Some(length) = self.next_record()? else {
                return Ok(0);
            };
            if buffer.len() >= length {
                match self.open_record(length, buffer)? {
                    0 => continue,
                    count => return Ok(count),
                }
            }
            let mut payload = std::mem::take(&mut self.payload);
            payload.resize(length.max(payload.len()), 0);
            let opened = self.open_record(length, &mut payload);
            self.payload = payload;
            // The payload of a record that was rejected must not become readable.
            self.filled = opened?;
            self.consumed = 0;
        }
        let count = buffer.len().min(self.filled - self.consumed);
        buffer[..count].copy_from_slice(&self.payload[self.consumed..self.consumed + count]);
        self.consumed += count;
        Ok(count)
    }
}

impl Write for Channel {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if bytes.len() >= PAYLOAD_MAX {
            // Send a full record, which the peer can decrypt straight into its caller's buffer.
            if !self.unsealed.is_empty() {
                self.seal_buffered()?;
            }
            self.seal(&bytes[..PAYLOAD_MAX])?;
            return Ok(PAYLOAD_MAX);
        }
        let count = bytes.len().min(PAYLOAD_MAX - self.unsealed.len());
        self.unsealed.extend_from_slice(&bytes[..count]);
        if self.unsealed.len() == PAYLOAD_MAX {
            self.seal_buffered()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if !self.unsealed.is_empty() {
            self.seal_buffered()?;
        }
        if self.unsent == 0 { Ok(()) } else { self.send() }
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::net::TcpListener;
    use std::path::Path;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn keyring(keys: &[u8]) -> Keyring {
        let keys = keys.iter().map(|byte| Key::new([*byte; 32])).collect();
        Keyring::new(Path::new("test"), keys)
    }

    fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let addr = listener.local_addr().expect("bound");
        let client = TcpStream::connect(addr).expect("it listens");
        (client, listener.accept().expect("connected").0)
    }

    /// Performs the responder's side of the handshake.
    pub(crate) fn accept(stream: TcpStream, keyring: &Keyring) -> Result<Channel, WireError> {
        Channel::accept(&Arc::new(stream), keyring, 30 * SECOND)
    }

    #[test]
    fn handshake_with_a_silent_peer_times_out() {
        let (_attacker, own) = pair();
        let ended = Channel::accept(&Arc::new(own), &keyring(&[1]), SECOND / 100);
        assert!(
            matches!(ended, Err(WireError::Io(error)) if error.kind() == io::ErrorKind::TimedOut)
        );
    }

    /// Connects a client and a server with the given keys, and returns both handshake results.
    fn channels(
        client: &[u8],
        server: &[u8],
    ) -> (Result<Channel, WireError>, Result<Channel, WireError>) {
        let (connected, accepted) = pair();
        let server = keyring(server);
        let accepting = std::thread::spawn(move || accept(accepted, &server));
        let mut client = Channel::connect(connected, &keyring(client), SECOND);
        if let Ok(client) = &mut client {
            client.write_all(b"hello").expect("open");
            client.flush().expect("open");
        }
        (client, accepting.join().expect("no panic"))
    }

    #[test]
    fn bytes_arrive_in_order_across_records() {
        let (client, server) = channels(&[1], &[2, 1]);
        let mut client = client.expect("a key");
        let mut server = server.expect("a key");
        assert_eq!(server.key(), &Key::new([1; 32]));
        let sent: Vec<u8> = (0..1_000_000u32).flat_map(u32::to_le_bytes).collect();
        let expected = sent.clone();
        let sending = std::thread::spawn(move || {
            for (index, part) in sent.chunks(70_001).enumerate() {
                client.write_all(part)?;
                if index % 3 == 0 {
                    client.flush()?;
                }
            }
            client.flush()
        });
        let mut hello = [0; 5];
        server.read_exact(&mut hello).expect("sent");
        assert!(server.wait_readable(None).expect("open"));
        let mut received = Vec::new();
        server.read_to_end(&mut received).expect("sent");
        assert_eq!((&hello, received), (b"hello", expected));
        assert!(!server.wait_readable(None).expect("a clean shutdown"));
        sending.join().expect("no panic").expect("sent");
    }

    #[test]
    fn wrong_key_is_rejected_on_both_sides() {
        for (client, server) in [(&[1][..], &[2][..]), (&[2, 1], &[1])] {
            let (client, server) = channels(client, server);
            assert!(matches!(client, Err(WireError::KeyRefused(_))));
            assert!(matches!(server, Err(WireError::Unauthenticated)));
        }
    }

    /// Relays a connection through a man in the middle. `tamper` may modify each of the client's
    /// messages, given its index.
    fn through_man_in_the_middle(tamper: impl Fn(usize, &mut Vec<u8>)) -> io::Result<Vec<u8>> {
        let (connected, mut from_client) = pair();
        let (mut to_server, accepted) = pair();
        let server = std::thread::spawn(move || -> io::Result<Vec<u8>> {
            let mut channel = accept(accepted, &keyring(&[1]))
                .map_err(|error| io::Error::other(error.to_string()))?;
            let mut all = Vec::new();
            // A buffer of one byte makes the channel decrypt into its own buffer.
            let mut byte = [0];
            loop {
                match channel.read(&mut byte) {
                    Ok(0) => return Ok(all),
                    Ok(_) => all.extend(byte),
                    Err(error) => {
                        assert_eq!(channel.consumed, channel.filled, "rejected bytes are readable");
                        return Err(error);
                    }
                }
            }
        });
        let client = std::thread::spawn(move || {
            let mut channel = Channel::connect(connected, &keyring(&[1]), SECOND)?;
            for word in [b"one", b"two"] {
                channel.write_all(word)?;
                channel.flush()?;
            }
            Ok::<(), WireError>(())
        });
        // Each record has a 2-byte length, a 3-byte word and a 16-byte tag.
        for (index, length) in [HANDSHAKE_BYTES, 2 + 3 + 16, 2 + 3 + 16].iter().enumerate() {
            let mut bytes = vec![0; *length];
            from_client.read_exact(&mut bytes)?;
            tamper(index, &mut bytes);
            to_server.write_all(&bytes)?;
            if index == 0 {
                let mut reply = [0; HANDSHAKE_BYTES];
                to_server.read_exact(&mut reply)?;
                from_client.write_all(&reply)?;
            }
        }
        drop(to_server);
        client.join().expect("no panic").expect("connected");
        server.join().expect("no panic")
    }

    #[test]
    fn modified_replayed_or_dropped_record_ends_the_connection() {
        assert_eq!(through_man_in_the_middle(|_, _| ()).expect("unchanged"), b"onetwo");
        let changed = through_man_in_the_middle(|index, bytes| bytes[4] ^= u8::from(index == 2));
        assert!(changed.is_err());
        let repeated = through_man_in_the_middle(|index, bytes| {
            if index == 1 {
                bytes.extend(bytes.clone());
            }
        });
        assert!(repeated.is_err());
        let missing = through_man_in_the_middle(|index, bytes| {
            if index == 1 {
                bytes.clear();
            }
        });
        assert!(missing.is_err());
    }

    #[test]
    fn recorded_handshake_cannot_be_replayed() {
        let (recorded, mut attacker) = pair();
        let client = std::thread::spawn(move || {
            Channel::connect(recorded, &keyring(&[1]), SECOND / 10).map(drop)
        });
        let mut first = [0; HANDSHAKE_BYTES];
        attacker.read_exact(&mut first).expect("sent");
        client.join().expect("no panic").expect_err("the handshake times out");
        let (mut replayed, accepted) = pair();
        replayed.write_all(&first).expect("open");
        // A forged first record: its length of 1,024 in little-endian order, and then garbage.
        replayed.write_all(&[0, 4]).expect("open");
        replayed.write_all(&[7; 1024]).expect("open");
        let accepted = accept(accepted, &keyring(&[1]));
        assert!(matches!(accepted, Err(WireError::Unauthenticated)));
    }
}
