//! Checks that no replica is deleted prematurely (P3). No other check would notice, because the
//! simulator skips faults that would lose a file.
//!
//! When a node deletes an intact replica of an existing file, min(4, live nodes) intact replicas
//! must remain on other disks. A replica destroyed by a fault still counts if the leader's log
//! listed it when the deletion was permitted, or if the fault happened later.

use std::collections::{BTreeMap, BTreeSet};

use dlc_messages::peer::PeerMessage;
use dlc_messages::sdfs::SdfsMessage;
use dlc_raft::Role;
use dlc_types::{BlobId, Index, REPLICAS, ServerId, StorageId};

use crate::event_loop::{BootId, Sim};
use crate::network::HostId;

#[derive(Default)]
pub struct Deletions {
    /// For each blob and each disk that may delete it: how many intact replicas must remain.
    permits: BTreeMap<BlobId, BTreeMap<StorageId, usize>>,
    /// Replicas destroyed by faults.
    lost: BTreeSet<(BlobId, StorageId)>,
    /// Replicas that a process is about to delete.
    in_progress: BTreeSet<(BlobId, BootId)>,
}

impl Deletions {
    pub fn on_removed(&mut self, boot: BootId, blobs: &[BlobId]) {
        self.in_progress.retain(|deletion| deletion.1 != boot || !blobs.contains(&deletion.0));
    }
}

impl Sim {
    /// Records that a fault has destroyed these replicas.
    pub fn record_replica_loss(&mut self, id: HostId, blobs: &[BlobId]) {
        let Deletions { permits, lost, .. } = &mut self.checker.deletions;
        for blob in blobs {
            lost.insert((*blob, self.hosts[id].disk.storage));
            let needed = permits.get_mut(blob).into_iter().flat_map(|permit| permit.values_mut());
            needed.for_each(|needed| *needed = needed.saturating_sub(1));
        }
    }

    pub fn check_release(&mut self, id: HostId, to: &ServerId, message: &PeerMessage) {
        if let PeerMessage::Sdfs(SdfsMessage::Release { blobs, .. }) = message {
            self.permit_deletion(id, to, blobs);
        }
    }

    /// Records that the leader on `id` permits `to` to delete these replicas. The leader's entire
    /// log counts, including entries that it has not applied yet.
    fn permit_deletion(&mut self, id: HostId, to: &ServerId, blobs: &[BlobId]) {
        let process = self.hosts[id].process().expect("node is running");
        let raft = process.node.raft();
        let mut state = process.node.state();
        if self.checker.is_split_brain
            || raft.role() != Role::Leader
            || blobs.iter().all(|blob| state.catalog.record(blob).is_none())
        {
            return;
        }
        let mut full_state = state.clone();
        let unapplied = (state.applied.0 + 1..=raft.last_index().0)
            .filter_map(|index| raft.entry(Index(index)));
        unapplied.for_each(|entry| drop(full_state.apply(entry).expect("the entry decodes")));
        state = &full_state;
        let live = process.view.members.values().filter(|member| member.retains_replicas()).count();
        for record in blobs.iter().filter_map(|blob| state.catalog.record(blob)) {
            let blob = &record.blob;
            let deletions = &mut self.checker.deletions;
            if record.replicas.contains(to) {
                return self.report_violation(
                    "P3",
                    format!("{} may delete {}, but the log lists its replica", to.node, blob.id),
                );
            }
            let is_gone = |holder: &&ServerId| {
                let mut disks = self.hosts.iter().map(|host| &host.disk);
                deletions.lost.contains(&(blob.id, holder.storage))
                    && !disks.any(|disk| {
                        disk.storage == holder.storage
                            && disk.has_intact_replica(blob.id, blob.digest)
                    })
            };
            let needed =
                live.min(REPLICAS).saturating_sub(record.replicas.iter().filter(is_gone).count());
            let permits = deletions.permits.entry(blob.id).or_default();
            // If the cluster has shrunk, this permit may overtake an earlier one.
            permits.values_mut().for_each(|earlier| *earlier = needed.min(*earlier));
            permits.insert(to.storage, needed);
        }
    }

    /// Checks that enough replicas remain when node `id` starts deleting these.
    pub fn check_deletion(&mut self, id: HostId, blobs: &[BlobId]) {
        let me = self.hosts[id].process().expect("node is running").server_id.clone();
        // The leader permits its own deletions without sending a message. But like any node, it
        // also discards a replica that was reported corrupt while it fetched it again (seed 6992).
        let is_undamaged =
            |blob: &&BlobId| !self.checker.deletions.lost.contains(&(**blob, me.storage));
        let released: Vec<BlobId> = blobs.iter().filter(is_undamaged).copied().collect();
        self.permit_deletion(id, &me, &released);
        let boot = self.boot_id(id);
        self.checker.deletions.in_progress.extend(blobs.iter().map(|blob| (*blob, boot)));
        let states = self.hosts.iter().filter_map(|host| Some(host.process()?.node.state()));
        let newest = states.max_by_key(|state| state.applied).expect("a node is running");
        let existing: Vec<_> = blobs
            .iter()
            .filter_map(|blob| Some(newest.catalog.record(blob)?.blob.clone()))
            .collect();
        for blob in
            existing.into_iter().filter(|_| !self.checker.is_split_brain).collect::<Vec<_>>()
        {
            let has_replica =
                |host: HostId| self.hosts[host].disk.has_intact_replica(blob.id, blob.digest);
            let Deletions { permits, in_progress, .. } = &self.checker.deletions;
            let Some(needed) = permits
                .get(&blob.id)
                .and_then(|permit| permit.get(&me.storage))
                .copied()
                .filter(|_| has_replica(id))
            else {
                continue;
            };
            let remaining = (0..self.node_count)
                .filter(|other| {
                    has_replica(*other) && !in_progress.contains(&(blob.id, self.boot_id(*other)))
                })
                .count();
            self.count("surplus replicas deleted");
            if remaining < needed {
                return self.report_violation(
                    "P3",
                    format!(
                        "node-{id} deleted {}, leaving {remaining} replicas instead of {needed}",
                        blob.id
                    ),
                );
            }
        }
    }
}
