//! The responder's half-open sessions, called *offers*. Replayed initiations create offers too, so
//! their number is bounded and they are kept apart from the established sessions.
//!
//! The responder answers an initiation with an offer, which the initiator *confirms* by sending
//! data in the new session.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use super::handshake::Offer;
use super::session::Session;
use super::wire::Data;
use crate::secure::keyring::Keyring;

/// Maximum number of offers (half-open sessions). A new offer evicts the oldest. Replies are
/// rate-limited per host, so a host that floods this process with initiations needs at least three
/// seconds to evict all offers, which is longer than a handshake takes.
pub(super) const OFFERS_MAX: usize = 1024;
/// Maximum number of half-open sessions with one address. This bounds the decryption attempts for a
/// datagram that belongs to no established session.
pub(super) const OFFERS_PER_ADDRESS_MAX: usize = 4;

/// The handshakes that this process has answered, and in whose sessions no data has arrived yet,
/// oldest first.
#[derive(Default)]
pub(super) struct Offers(VecDeque<Entry>);

struct Entry {
    to: SocketAddr,
    /// The half-open session. All addresses that sent the same initiation share it, so that a
    /// replay from many addresses costs a single key exchange.
    offer: Arc<Offer>,
}

impl Offers {
    /// Returns the half-open session that already answers the handshake datagram `initiation`.
    pub(super) fn find(&self, initiation: &[u8]) -> Option<Arc<Offer>> {
        let entry = self.0.iter().find(|entry| entry.offer.initiation == initiation)?;
        Some(entry.offer.clone())
    }

    /// Returns whether the half-open session `offer` was offered to `to`.
    pub(super) fn contains(&self, to: SocketAddr, offer: &Arc<Offer>) -> bool {
        self.0.iter().any(|entry| entry.to == to && Arc::ptr_eq(&entry.offer, offer))
    }

    /// Records that the half-open session `offer` was offered to `to` for the first time.
    pub(super) fn insert(&mut self, to: SocketAddr, offer: Arc<Offer>) {
        let same_address: Vec<usize> = (0..self.0.len()).filter(|i| self.0[*i].to == to).collect();
        if same_address.len() >= OFFERS_PER_ADDRESS_MAX {
            self.0.remove(same_address[0]);
        } else if self.0.len() >= OFFERS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Entry { to, offer });
    }

    /// Removes and returns the half-open session with `from` that can decrypt `data`. Other
    /// addresses that sent the same handshake can then no longer complete it.
    pub(super) fn confirm(
        &mut self,
        from: SocketAddr,
        data: &Data,
        keyring: &Keyring,
    ) -> Option<Session> {
        let mut candidates =
            self.0.iter().filter(|entry| entry.to == from).map(|entry| &entry.offer);
        let offer = candidates
            .rfind(|offer| keyring.contains(&offer.session.key) && offer.session.can_open(data))?
            .clone();
        self.0.retain(|entry| !Arc::ptr_eq(&entry.offer, &offer));
        Arc::into_inner(offer).map(|offer| offer.session)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}
