//! A sliding anti-replay window, as in IPsec (RFC 4303, section 3.4.3).
//!
//! Each datagram of an encrypted session carries a *counter*, its sequence number.

/// Number of datagram sequence numbers that the window covers. Older datagrams are rejected.
const WIDTH: u64 = 1024;

/// The sequence numbers of the datagrams that have arrived in one session.
#[derive(Default)]
pub(super) struct ReplayWindow {
    /// One more than the highest sequence number that has been accepted.
    end: u64,
    /// A ring of bits, in which counter `n` has the position `n % WIDTH`.
    seen: [u64; WIDTH as usize / 64],
}

impl ReplayWindow {
    /// Reconstructs a datagram's full sequence number from its low 16 bits, as the candidate
    /// closest to the next expected number. Returns `None` if that candidate is outside the range
    /// of `u64`.
    pub(super) fn expand(&self, truncated: u16) -> Option<u64> {
        let distance = truncated.wrapping_sub(self.end as u16) as i16;
        self.end.checked_add_signed(distance.into())
    }

    /// Records `counter` and returns whether it is new. The datagram must be authenticated first,
    /// or a forged counter could move the window.
    pub(super) fn accept(&mut self, counter: u64) -> bool {
        if counter + WIDTH < self.end {
            return false;
        }
        while self.end <= counter {
            self.seen[word(self.end)] &= !mask(self.end);
            self.end += 1;
        }
        let is_new = self.seen[word(counter)] & mask(counter) == 0;
        self.seen[word(counter)] |= mask(counter);
        is_new
    }
}

fn word(counter: u64) -> usize {
    (counter % WIDTH / 64) as usize
}

fn mask(counter: u64) -> u64 {
    1 << (counter % 64)
}
