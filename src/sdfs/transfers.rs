//! The planner's table: who was asked for a copy of which blob, until when, and what has become of it.

use std::collections::{BTreeMap, BTreeSet};

use dlc_protocol::types::{BlobId, Server, Time};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It copies so many bytes, until the order times out.
    Ordered(u64),
    /// It has the copy, and the catalog does not list that yet.
    Stored,
    /// It could not make the copy, and is not asked for a while.
    Failed,
    /// Its order has timed out, or its pause is over. It is asked last.
    Tried,
    /// It says that it lacks a copy which the catalog lists. That is believed for a while.
    Lost,
}

#[derive(Clone, Copy, Debug)]
struct Ask {
    state: State,
    until: Time,
    failures: u32,
}

#[derive(Clone, Debug, Default)]
pub struct Asked {
    table: BTreeMap<BlobId, BTreeMap<Server, Ask>>,
    /// Two indexes of the table, which only [`Asked::set`] changes: its times, and the blobs and bytes that each member copies.
    due: BTreeSet<(Time, BlobId, Server)>,
    loads: BTreeMap<Server, (usize, u64)>,
}

impl Asked {
    /// `Time::MAX` means for ever. Without a `state`, the member is forgotten.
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

    /// Forgets those members of a blob for which the condition holds.
    pub fn forget(&mut self, blob: BlobId, condition: impl Fn(&Server, State) -> bool) {
        let gone = self.of(blob).filter(|(server, state)| condition(server, *state));
        for server in gone.map(|(server, _)| server.clone()).collect::<Vec<_>>() {
            self.set(blob, &server, None, Time::MAX);
        }
    }

    pub fn of(&self, blob: BlobId) -> impl Iterator<Item = (&Server, State)> {
        self.table.get(&blob).into_iter().flatten().map(|(server, ask)| (server, ask.state))
    }

    /// The members that have a copy which is not listed, or are making one.
    pub fn coming(&self, blob: BlobId) -> impl Iterator<Item = &Server> {
        let coming = self.of(blob).filter(|it| matches!(it.1, State::Ordered(_) | State::Stored));
        coming.map(|(server, _)| server)
    }

    pub fn state(&self, blob: BlobId, server: &Server) -> Option<State> {
        Some(self.table.get(&blob)?.get(server)?.state)
    }

    pub fn failures(&self, blob: BlobId, server: &Server) -> u32 {
        self.table.get(&blob).and_then(|row| row.get(server)).map_or(0, |ask| ask.failures)
    }

    pub fn blobs(&self) -> impl Iterator<Item = BlobId> {
        self.table.keys().copied()
    }

    /// How many blobs and bytes a member is copying.
    pub fn load(&self, server: &Server) -> (usize, u64) {
        self.loads.get(server).copied().unwrap_or_default()
    }

    /// The entry whose time is up first.
    pub fn next(&self) -> Option<&(Time, BlobId, Server)> {
        self.due.first()
    }
}
