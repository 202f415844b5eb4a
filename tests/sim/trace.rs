//! The trace of a run: a hash for the determinism check, and a readable log for replays.
//!
//! The hash covers each event's time, host and kind, but not its text, so text is only formatted
//! when it is printed. Renaming a kind changes the hashes of all seeds.

use std::hash::{DefaultHasher, Hash, Hasher};

use dlc_types::Time;

pub struct Trace {
    hash: DefaultHasher,
    verbose: bool,
}

impl Trace {
    pub fn new(verbose: bool) -> Trace {
        Trace { hash: DefaultHasher::new(), verbose }
    }

    pub fn hash_bytes(&mut self, bytes: &[u8]) {
        bytes.hash(&mut self.hash);
    }

    /// Records an event on one host.
    pub fn host_event(&mut self, at: Time, host: usize, kind: &str, text: impl FnOnce() -> String) {
        (at, host, kind).hash(&mut self.hash);
        if self.verbose {
            let text: String = text().chars().take(400).collect();
            println!("{at} node-{host} {kind:<12} {text}");
        }
    }

    /// Records a cluster-wide event.
    pub fn cluster_event(&mut self, at: Time, kind: &str, text: impl FnOnce() -> String) {
        (at, kind).hash(&mut self.hash);
        if self.verbose {
            println!("{at} ------ {kind:<12} {}", text());
        }
    }

    pub fn hash(&self) -> u64 {
        self.hash.finish()
    }
}
