//! The planner's table of replica transfers: a state and a deadline for each blob and server.

use std::collections::{BTreeMap, BTreeSet};

use dlc_types::{BlobId, ServerId, Time};

/// The state of one blob on one server, as far as the leader knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransferState {
    /// The server was told to copy the blob, which has this many bytes. The command times out at
    /// the deadline.
    Pulling(u64),
    /// The server has stored the replica, but the catalog does not list it yet.
    Stored,
    /// The pull failed. The server is not selected again before the deadline.
    Failed,
    /// The pull timed out, or the backoff after a failure has ended. The server is the last choice
    /// for this replica.
    Deprioritized,
    /// The server reports that a replica that the catalog lists is missing. The report is valid
    /// until the deadline.
    Lost,
}

#[derive(Clone, Copy, Debug)]
struct TransferEntry {
    state: TransferState,
    deadline: Time,
    failures: u32,
}

/// The replicas that one server is currently copying from other nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    /// The number of blobs that the server is pulling.
    pub(crate) blobs: usize,
    /// The total size of the blobs that the server is pulling.
    pub(crate) bytes: u64,
}

/// The leader's record of replica transfers: a state and a deadline for each blob and server. It
/// also tracks the next deadline, and how much each server is copying.
#[derive(Clone, Debug, Default)]
pub(crate) struct TransferTable {
    table: BTreeMap<BlobId, BTreeMap<ServerId, TransferEntry>>,
    /// Index of the finite deadlines. Only [`TransferTable::set`] updates this and `loads`.
    deadlines: BTreeSet<(Time, BlobId, ServerId)>,
    /// Number of blobs and bytes in flight to each server.
    loads: BTreeMap<ServerId, Load>,
}

impl TransferTable {
    /// Sets an entry, or removes it if `state` is `None`. A deadline of `Time::MAX` never expires.
    pub(crate) fn set(
        &mut self,
        blob: BlobId,
        server: &ServerId,
        state: Option<TransferState>,
        deadline: Time,
    ) {
        let row = self.table.entry(blob).or_default();
        let old = row.remove(server);
        let load = self.loads.entry(server.clone()).or_default();
        if let Some(old) = old {
            self.deadlines.remove(&(old.deadline, blob, server.clone()));
            if let TransferState::Pulling(bytes) = old.state {
                load.blobs -= 1;
                load.bytes -= bytes;
            }
        }
        if let Some(state) = state {
            let failures =
                old.map_or(0, |old| old.failures) + u32::from(state == TransferState::Failed);
            row.insert(server.clone(), TransferEntry { state, deadline, failures });
            if deadline < Time::MAX {
                self.deadlines.insert((deadline, blob, server.clone()));
            }
            if let TransferState::Pulling(bytes) = state {
                load.blobs += 1;
                load.bytes += bytes;
            }
        } else if row.is_empty() {
            self.table.remove(&blob);
        }
    }

    /// Removes the entries of `blob` that match `predicate`.
    pub(crate) fn remove_if(
        &mut self,
        blob: BlobId,
        predicate: impl Fn(&ServerId, TransferState) -> bool,
    ) {
        let matching = self.entries(blob).filter(|(server, state)| predicate(server, *state));
        for server in matching.map(|(server, _)| server.clone()).collect::<Vec<_>>() {
            self.set(blob, &server, None, Time::MAX);
        }
    }

    /// Iterates over the servers that have an entry for `blob`, with their states.
    pub(crate) fn entries(&self, blob: BlobId) -> impl Iterator<Item = (&ServerId, TransferState)> {
        self.table.get(&blob).into_iter().flatten().map(|(server, entry)| (server, entry.state))
    }

    /// Returns the servers that are pulling `blob`, or have stored it but are not in the catalog
    /// yet.
    pub(crate) fn incoming(&self, blob: BlobId) -> impl Iterator<Item = &ServerId> {
        let incoming = self
            .entries(blob)
            .filter(|entry| matches!(entry.1, TransferState::Pulling(_) | TransferState::Stored));
        incoming.map(|(server, _)| server)
    }

    /// Returns the state of `blob` on `server`, if there is an entry.
    pub(crate) fn state(&self, blob: BlobId, server: &ServerId) -> Option<TransferState> {
        Some(self.table.get(&blob)?.get(server)?.state)
    }

    /// Returns how often `server` has failed to pull `blob`.
    pub(crate) fn failures(&self, blob: BlobId, server: &ServerId) -> u32 {
        self.table.get(&blob).and_then(|row| row.get(server)).map_or(0, |entry| entry.failures)
    }

    /// Iterates over the blobs that have at least one entry.
    pub(crate) fn blobs(&self) -> impl Iterator<Item = BlobId> {
        self.table.keys().copied()
    }

    /// Returns the number of blobs and bytes in flight to `server`.
    pub(crate) fn load(&self, server: &ServerId) -> Load {
        self.loads.get(server).copied().unwrap_or_default()
    }

    /// Returns the entry with the earliest deadline.
    pub(crate) fn next_deadline(&self) -> Option<&(Time, BlobId, ServerId)> {
        self.deadlines.first()
    }
}
