//! Checks that no replica is deleted prematurely (P3). No other check would notice, because the
//! simulator skips faults that would lose a file.
//!
//! When a node deletes an intact replica of an existing file, min(4, live nodes) intact replicas
//! must remain on other disks. A replica destroyed by a fault still counts if the leader's log
//! listed it when the deletion was permitted, or if the fault happened later.

use std::collections::{BTreeMap, BTreeSet};

use dlc_protocol::peer::PeerMessage;
use dlc_protocol::sdfs::StoreMessage;
use dlc_protocol::types::{BlobId, Index, Server, StorageId};
use dlc_raft::Role;

use crate::cluster::{Life, Sim};
use crate::network::HostId;

#[derive(Default)]
pub struct Deletions {
    /// For each blob and each disk that may delete it: how many intact replicas must remain.
    permits: BTreeMap<BlobId, BTreeMap<StorageId, usize>>,
    /// Replicas destroyed by faults.
    lost: BTreeSet<(BlobId, StorageId)>,
    /// Replicas that a process is about to delete.
    going: BTreeSet<(BlobId, Life)>,
}

impl Deletions {
    pub fn ended(&mut self, life: Life, blobs: &[BlobId]) {
        self.going.retain(|it| it.1 != life || !blobs.contains(&it.0));
    }
}

impl Sim {
    /// Records that a fault has destroyed these replicas.
    pub fn watch_loss(&mut self, id: HostId, blobs: &[BlobId]) {
        let Deletions { permits, lost, .. } = &mut self.watchers.deletions;
        for blob in blobs {
            lost.insert((*blob, self.hosts[id].disk.storage));
            let needed = permits.get_mut(blob).into_iter().flat_map(|it| it.values_mut());
            needed.for_each(|needed| *needed = needed.saturating_sub(1));
        }
    }

    pub fn watch_release(&mut self, id: HostId, to: &Server, message: &PeerMessage) {
        if let PeerMessage::Store(StoreMessage::Release { blobs, .. }) = message {
            self.permit(id, to, blobs);
        }
    }

    /// Records that the leader on `id` permits `to` to delete these replicas. The leader's entire
    /// log counts, including entries that it has not applied yet.
    fn permit(&mut self, id: HostId, to: &Server, blobs: &[BlobId]) {
        let process = self.hosts[id].process().expect("node is running");
        let (log, mut state) = (process.node.consensus(), process.node.state());
        if self.watchers.has_two_logs
            || log.role() != Role::Leader
            || blobs.iter().all(|it| state.catalog.record(it).is_none())
        {
            return;
        }
        let mut whole = state.clone();
        let waiting =
            (state.applied.0 + 1..=log.last_index().0).filter_map(|it| log.entry(Index(it)));
        waiting.for_each(|entry| drop(whole.apply(entry).expect("the entry decodes")));
        state = &whole;
        let live = process.view.members.values().filter(|it| it.keeps_copies()).count();
        for record in blobs.iter().filter_map(|blob| state.catalog.record(blob)) {
            let (blob, deletions) = (&record.blob, &mut self.watchers.deletions);
            if record.replicas.contains(to) {
                return self.violate(
                    "P3",
                    format!("{} may delete {}, but the log lists its replica", to.node, blob.id),
                );
            }
            let is_gone = |holder: &&Server| {
                let mut disks = self.hosts.iter().map(|host| &host.disk);
                deletions.lost.contains(&(blob.id, holder.storage))
                    && !disks
                        .any(|it| it.storage == holder.storage && it.keeps(blob.id, blob.digest))
            };
            let needed = live
                .min(blob.name.replicas())
                .saturating_sub(record.replicas.iter().filter(is_gone).count());
            let permits = deletions.permits.entry(blob.id).or_default();
            // If the cluster has shrunk, this permit may overtake an earlier one.
            permits.values_mut().for_each(|earlier| *earlier = needed.min(*earlier));
            permits.insert(to.storage, needed);
        }
    }

    /// Checks that enough replicas remain when node `id` starts deleting these.
    pub fn watch_deletion(&mut self, id: HostId, blobs: &[BlobId]) {
        let me = self.hosts[id].process().expect("node is running").server.clone();
        // The leader permits its own deletions without sending a message.
        self.permit(id, &me, blobs);
        let life = self.life(id);
        self.watchers.deletions.going.extend(blobs.iter().map(|blob| (*blob, life)));
        let states = self.hosts.iter().filter_map(|host| Some(host.process()?.node.state()));
        let newest = states.max_by_key(|state| state.applied).expect("a node is running");
        let existing: Vec<_> =
            blobs.iter().filter_map(|it| Some(newest.catalog.record(it)?.blob.clone())).collect();
        for blob in existing.into_iter().filter(|_| !self.watchers.has_two_logs).collect::<Vec<_>>()
        {
            let keeps = |host: HostId| self.hosts[host].disk.keeps(blob.id, blob.digest);
            let Deletions { permits, going, .. } = &self.watchers.deletions;
            let Some(needed) = permits
                .get(&blob.id)
                .and_then(|it| it.get(&me.storage))
                .copied()
                .filter(|_| keeps(id))
            else {
                continue;
            };
            let copies = (0..self.nodes)
                .filter(|it| keeps(*it) && !going.contains(&(blob.id, self.life(*it))))
                .count();
            self.count("surplus replicas deleted");
            if copies < needed {
                return self.violate(
                    "P3",
                    format!(
                        "node-{id} deleted {}, leaving {copies} replicas instead of {needed}",
                        blob.id
                    ),
                );
            }
        }
    }
}
