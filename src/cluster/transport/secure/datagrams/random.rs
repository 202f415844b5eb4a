//! The source of ephemeral keys: a seeded generator, so that simulations are deterministic.

use snow::params::{CipherChoice, DHChoice, HashChoice};
use snow::resolvers::{CryptoResolver, DefaultResolver, RingResolver};
use snow::types::{Cipher, Dh, Hash, Random};

/// A cryptographically secure generator with fast key erasure (Bernstein, 2017): each use replaces
/// the state by a hash of it, so the state does not reveal earlier output.
pub(super) struct SecretRng([u8; 32]);

impl SecretRng {
    pub(super) fn new(seed: [u8; 32]) -> SecretRng {
        SecretRng(seed)
    }

    /// Splits off an independent generator.
    pub(super) fn fork(&mut self) -> SecretRng {
        let mut seed = [0; 32];
        self.fill(&mut seed);
        SecretRng(seed)
    }

    pub(super) fn fill(&mut self, bytes: &mut [u8]) {
        let mut stream = blake3::Hasher::new_keyed(&self.0).finalize_xof();
        stream.fill(&mut self.0);
        stream.fill(bytes);
    }
}

impl Random for SecretRng {
    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), snow::Error> {
        self.fill(bytes);
        Ok(())
    }
}

/// Provides the default primitives of `snow`, and the randomness for a single handshake.
pub(super) struct SeededResolver(pub(super) SecretRng);

impl CryptoResolver for SeededResolver {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        Some(Box::new(SecretRng(self.0.0)))
    }

    fn resolve_dh(&self, choice: &DHChoice) -> Option<Box<dyn Dh>> {
        DefaultResolver.resolve_dh(choice)
    }

    fn resolve_hash(&self, choice: &HashChoice) -> Option<Box<dyn Hash>> {
        RingResolver.resolve_hash(choice)
    }

    fn resolve_cipher(&self, choice: &CipherChoice) -> Option<Box<dyn Cipher>> {
        RingResolver.resolve_cipher(choice)
    }
}
