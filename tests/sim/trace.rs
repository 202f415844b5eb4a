//! The trace of a run: a hash that must be equal in all runs of a seed, and readable lines where a
//! seed is replayed.
//!
//! The hash covers the time, the host and the kind of each event, but not its text. So text is
//! formatted only where it is printed. Renaming a kind changes the hashes of all seeds.

use std::hash::{DefaultHasher, Hash, Hasher};

use dlc_protocol::types::Time;

pub struct Trace {
    hash: DefaultHasher,
    is_shown: bool,
}

impl Trace {
    pub fn new(is_shown: bool) -> Trace {
        Trace { hash: DefaultHasher::new(), is_shown }
    }

    /// Adds `bytes` to the hash.
    pub fn bytes(&mut self, bytes: &[u8]) {
        bytes.hash(&mut self.hash);
    }

    /// An event at one host.
    pub fn note(&mut self, at: Time, host: usize, kind: &str, text: impl FnOnce() -> String) {
        (at, host, kind).hash(&mut self.hash);
        if self.is_shown {
            let text: String = text().chars().take(400).collect();
            println!("{at} node-{host} {kind:<12} {text}");
        }
    }

    /// An event that concerns no single host.
    pub fn story(&mut self, at: Time, kind: &str, text: impl FnOnce() -> String) {
        (at, kind).hash(&mut self.hash);
        if self.is_shown {
            println!("{at} ------ {kind:<12} {}", text());
        }
    }

    pub fn hash(&self) -> u64 {
        self.hash.finish()
    }
}
