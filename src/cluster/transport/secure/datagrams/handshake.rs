//! The two sides of the Noise handshake over UDP. Its first datagram is the *initiation*, and its
//! second is the *response*.

use snow::resolvers::BoxedCryptoResolver;
use snow::{Builder, HandshakeState};

use super::random::{SecretRng, SeededResolver};
use super::session::Session;
use super::wire::{self, Handshake};
use crate::secure::keyring::Key;
use crate::secure::noise::{HANDSHAKE_BYTES, PATTERN};

/// The Noise prologue. It makes UDP handshakes invalid on TCP, which uses the same pattern and key.
const PROLOGUE: &[u8] = b"dlc datagrams";

/// A handshake that this process has started.
pub(super) struct Initiation {
    /// The encoded initiation. It is retransmitted unchanged, which needs no new ephemeral key and
    /// keeps a late response to an earlier copy valid.
    pub(super) datagram: Vec<u8>,
    pub(super) key: Key,
    noise: Box<HandshakeState>,
}

/// A handshake that this process has answered, and that the initiator has yet to confirm by sending
/// data in the new session.
pub(super) struct Offer {
    pub(super) initiation: Vec<u8>,
    pub(super) response: Vec<u8>,
    pub(super) session: Session,
}

impl Initiation {
    /// Starts a handshake with a new ephemeral key.
    pub(super) fn new(key: &Key, rng: &mut SecretRng) -> Initiation {
        let builder = builder(key, Box::new(SeededResolver(rng.fork())));
        let mut noise = builder.build_initiator().expect("the builder is complete");
        let datagram = Handshake::encode(wire::INITIATION, &write_message(&mut noise), key, &[]);
        Initiation { datagram, key: key.clone(), noise: Box::new(noise) }
    }

    /// Returns whether `response` answers this initiation.
    pub(super) fn is_answered_by(&self, response: &Handshake) -> bool {
        response.is_authentic(&self.key, &self.datagram)
    }

    /// Performs the key exchange and drops the ephemeral key. Returns `None` if the peer is faulty.
    pub(super) fn complete(mut self, response: &Handshake) -> Option<Session> {
        self.noise.read_message(response.noise_message, &mut []).ok()?;
        Some(Session::new(*self.noise, self.key))
    }
}

/// Answers an initiation with a new ephemeral key. Returns `None` if it is invalid under `key`.
pub(super) fn respond(initiation: &[u8], key: &Key, rng: &mut SecretRng) -> Option<Offer> {
    let builder = builder(key, Box::new(SeededResolver(rng.fork())));
    let mut noise = builder.build_responder().expect("the builder is complete");
    noise.read_message(Handshake::parse(initiation)?.noise_message, &mut []).ok()?;
    let response = Handshake::encode(wire::RESPONSE, &write_message(&mut noise), key, initiation);
    let session = Session::new(noise, key.clone());
    Some(Offer { initiation: initiation.to_vec(), response, session })
}

pub(super) fn builder(key: &Key, resolver: BoxedCryptoResolver) -> Builder<'_> {
    Builder::with_resolver(PATTERN.parse().expect("a valid pattern"), resolver)
        .prologue(PROLOGUE)
        .and_then(|builder| builder.psk(0, key.bytes()))
        .expect("each parameter is set only once")
}

fn write_message(noise: &mut HandshakeState) -> [u8; HANDSHAKE_BYTES] {
    let mut message = [0; HANDSHAKE_BYTES];
    noise.write_message(&[], &mut message).expect("the message fits the buffer");
    message
}
