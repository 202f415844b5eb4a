//! Process-wide counters for `stats` and `/metrics`. No protocol decision depends on them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use dlc_messages::Counter;

/// The value of every [`Counter`] in this process.
#[derive(Debug)]
pub(crate) struct Counters([AtomicU64; Counter::ALL.len()]);

impl Default for Counters {
    fn default() -> Counters {
        Counters(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl Counters {
    pub(crate) fn increment(&self, counter: Counter) {
        self.add(counter, 1);
    }

    pub(crate) fn decrement(&self, counter: Counter) {
        self.0[counter as usize].fetch_sub(1, Ordering::Relaxed);
    }

    pub(crate) fn add(&self, counter: Counter, amount: u64) {
        self.0[counter as usize].fetch_add(amount, Ordering::Relaxed);
    }

    pub(crate) fn set(&self, counter: Counter, value: u64) {
        self.0[counter as usize].store(value, Ordering::Relaxed);
    }

    /// The current values.
    pub(crate) fn snapshot(&self) -> BTreeMap<Counter, u64> {
        let values = self.0.iter().map(|value| value.load(Ordering::Relaxed));
        Counter::ALL.iter().copied().zip(values).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_has_one_json_key_per_counter() {
        let counters = Counters::default();
        counters.add(Counter::ReplicasVerified, 3);
        let json = serde_json::to_value(counters.snapshot()).expect("serializable");
        assert_eq!(json["copies_checked"], 3);
        assert_eq!(json["pauses"], 0);
        assert_eq!(json.as_object().expect("an object").len(), Counter::ALL.len());
    }
}
