//! The planner's table of replica transfers: a state and a deadline for each blob and server.

use std::collections::{BTreeMap, BTreeSet};

use dlc_protocol::types::{BlobId, Server, Time};

/// The state of one blob on one server, as far as the planner knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// A pull command for this many bytes is outstanding. It times out at the deadline.
    Ordered(u64),
    /// The server has stored the replica, but the catalog does not list it yet.
    Stored,
    /// The pull failed. The server is not selected again before the deadline.
    Failed,
    /// The pull timed out, or the backoff after a failure has ended. The server is selected last.
    Tried,
    /// The server reports that a listed replica is missing. The report is valid until the deadline.
    Lost,
}

#[derive(Clone, Copy, Debug)]
struct Ask {
    state: State,
    until: Time,
    failures: u32,
}

/// Transfer states, indexed by blob, by deadline and by server load.
#[derive(Clone, Debug, Default)]
pub struct Asked {
    table: BTreeMap<BlobId, BTreeMap<Server, Ask>>,
    /// Index of the finite deadlines. Only [`TransferTable::set`] updates this and `loads`.
    due: BTreeSet<(Time, BlobId, Server)>,
    /// Number of blobs and bytes in flight to each server.
    loads: BTreeMap<Server, (usize, u64)>,
}

impl Asked {
    /// Sets an entry, or removes it if `state` is `None`. A deadline of `Time::MAX` never expires.
    pub fn set(&mut self, blob: BlobId, server: &Server, state: Option<State>, until: Time) {
        let row = self.table.entry(blob).or_default();
        let (old, load) = (row.remove(server), self.loads.entry(server.clone()).or_default());
        if let Some(old) = old {
            self.due.remove(&(old.until, blob, server.clone()));
            if let State::Ordered(bytes) = old.state {
                *load = (load.0 - 1, load.1 - bytes);
            }
        }
        if let Some(state) = state {
            let failures = old.map_or(0, |it| it.failures) + u32::from(state == State::Failed);
            row.insert(server.clone(), Ask { state, until, failures });
            self.due.extend((until < Time::MAX).then(|| (until, blob, server.clone())));
            if let State::Ordered(bytes) = state {
                *load = (load.0 + 1, load.1 + bytes);
            }
        } else if row.is_empty() {
            self.table.remove(&blob);
        }
    }

    /// Removes the entries of `blob` that match `predicate`.
    pub fn forget(&mut self, blob: BlobId, condition: impl Fn(&Server, State) -> bool) {
        let gone = self.of(blob).filter(|(server, state)| condition(server, *state));
        for server in gone.map(|(server, _)| server.clone()).collect::<Vec<_>>() {
            self.set(blob, &server, None, Time::MAX);
        }
    }

    /// Iterates over the servers that have an entry for `blob`, with their states.
    pub fn of(&self, blob: BlobId) -> impl Iterator<Item = (&Server, State)> {
        self.table.get(&blob).into_iter().flatten().map(|(server, ask)| (server, ask.state))
    }

    /// Returns the servers that are pulling `blob`, or have stored it but are not listed yet.
    pub fn coming(&self, blob: BlobId) -> impl Iterator<Item = &Server> {
        let coming = self.of(blob).filter(|it| matches!(it.1, State::Ordered(_) | State::Stored));
        coming.map(|(server, _)| server)
    }

    /// Returns the state of `blob` on `server`, if there is an entry.
    pub fn state(&self, blob: BlobId, server: &Server) -> Option<State> {
        Some(self.table.get(&blob)?.get(server)?.state)
    }

    /// Returns how often `server` has failed to pull `blob`.
    pub fn failures(&self, blob: BlobId, server: &Server) -> u32 {
        self.table.get(&blob).and_then(|row| row.get(server)).map_or(0, |ask| ask.failures)
    }

    /// Iterates over the blobs that have at least one entry.
    pub fn blobs(&self) -> impl Iterator<Item = BlobId> {
        self.table.keys().copied()
    }

    /// Returns the number of blobs and bytes in flight to `server`.
    pub fn load(&self, server: &Server) -> (usize, u64) {
        self.loads.get(server).copied().unwrap_or_default()
    }

    /// Returns the entry with the earliest deadline.
    pub fn next(&self) -> Option<&(Time, BlobId, Server)> {
        self.due.first()
    }
}
