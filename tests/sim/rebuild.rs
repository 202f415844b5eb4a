//! Disaster recovery: a majority of the voters is permanently lost, and an operator runs `rebuild`.
//!
//! At most three nodes are lost, and only while the survivors hold every file and the entire log.
//! Every acknowledged put must therefore survive (P3), which `convergence` checks. The operator
//! follows the steps of the `rebuild` command, each run of which is interrupted after a few files.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_messages::client::{NodeRequest, Reply, Request};
use dlc_messages::sdfs::CatalogCommand;
use dlc_types::{Blob, BlobId, FileName, UploadedFile};

use crate::event_loop::Sim;
use crate::faults::Fault;
use crate::network::HostId;

/// The most disks that may be lost. Acknowledged files survive the loss of three (guarantee P3).
const LOST_MAX: usize = 3;
/// Delay before each of the operator's attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// `rebuild` is interrupted after adopting this many files, and is restarted immediately.
const ADOPTED_MAX: usize = 2;
/// The lost machines return with empty disks after this time.
const REPLACEMENT_DELAY: Duration = Duration::from_secs(12);

/// One of six nodes is partitioned and an operator runs `rebuild` on it, while the others store a
/// file.
#[test]
fn rebuild_on_a_partitioned_node_loses_no_file_of_the_majority() {
    let mut sim = Sim::new(0, Some(0), std::env::var_os("SHOW").is_some());
    sim.plan.faults.clear();
    sim.schedule_plan();
    let name = || FileName::new("file").expect("valid name");
    sim.after(Duration::from_secs(14), move |sim| {
        let leader = sim.leader().expect("a leader is elected");
        let isolated = (leader + 1) % sim.node_count;
        sim.inject(Fault::Partition(vec![isolated], Duration::from_secs(12)));
        sim.checker.is_split_brain = true;
        sim.after(Duration::from_secs(6), move |sim| {
            let content = sim.generate_content(name(), 100);
            let done = |sim: &mut Sim, receipts: Option<_>| {
                if receipts.is_some() {
                    sim.count("puts");
                }
            };
            sim.put(leader, vec![content], Box::new(done));
            sim.send_request(isolated, NodeRequest::ForceNewCluster, move |sim, reply| {
                assert_eq!(reply, Some(Reply::Done));
                sim.adopt_orphans(isolated);
            });
        });
    });
    sim.after(Duration::from_secs(35), move |sim| {
        for id in 0..sim.node_count {
            let node = &sim.hosts[id].process().expect("node is running").node;
            let found = node.state().catalog.newest(&name());
            assert_eq!(found.map_or(0, |record| record.replicas.len()), 4, "{id}");
        }
        sim.finished = true;
    });
    sim.run();
    assert_eq!(sim.counter("puts"), 1);
    if let Some(violation) = sim.violation {
        panic!("{violation}");
    }
}

impl Sim {
    /// Wipes the disks of a majority of the voters, if the survivors hold all files and the log.
    pub fn lose_majority(&mut self) {
        let lost = self.leader().map(|leader| self.choose_majority(leader));
        let lost = lost.unwrap_or_default();
        let is_allowed = (1..=LOST_MAX.min(self.storage_count() - 1)).contains(&lost.len())
            && self.checker.lost_disks == 0
            && self.is_settled()
            && self.has_equal_logs()
            && self.files_survive(&lost);
        if !is_allowed {
            return self.skip_fault();
        }
        self.count("majorities lost");
        self.checker.lost_disks = u64::MAX;
        lost.into_iter().for_each(|id| self.wipe_disk(id, REPLACEMENT_DELAY));
        self.after(RETRY_INTERVAL, |sim| sim.rebuild(false));
    }

    /// Picks a random minimal set of voters whose loss breaks the quorum.
    fn choose_majority(&mut self, leader: HostId) -> Vec<HostId> {
        let process = self.hosts[leader].process().expect("the leader is running");
        let voters = process.node.raft().voters().to_vec();
        let is_voter = |id: &HostId| {
            let storage = self.hosts[*id].disk.storage;
            voters.iter().any(|voter| voter.storage == storage)
        };
        let mut lost: Vec<HostId> = (0..self.node_count).filter(is_voter).collect();
        while lost.len() > voters.len().div_ceil(2) {
            lost.remove(self.streams.faults.below(lost.len() as u64) as usize);
        }
        lost
    }

    fn has_equal_logs(&self) -> bool {
        let last = |id: HostId| {
            let process = self.hosts[id].process()?;
            Some((process.node.raft().last_index(), self.hosts[id].disk.last_synced_index()))
        };
        let first = last(0);
        first.is_some_and(|(last, synced)| last == synced)
            && (1..self.node_count).all(|id| last(id) == first)
    }

    /// Waits until no member has a quorum, then makes the member with the most up-to-date log the
    /// sole voter. Once that is done (`is_forced`), continues until the catalog is complete.
    fn rebuild(&mut self, is_forced: bool) {
        let retry =
            move |sim: &mut Sim| sim.after(RETRY_INTERVAL, move |sim| sim.rebuild(is_forced));
        if let Some(leader) = self.leader() {
            let node = &self.hosts[leader].process().expect("the leader is running").node;
            if node.state().is_rebuilding {
                return self.adopt_orphans(leader);
            } else if is_forced && node.state().term == node.raft().term() {
                return self.count_succeeded("rebuild");
            }
        }
        if is_forced {
            return retry(self);
        }
        let now = self.now;
        let log = |id: &HostId| {
            let host = &self.hosts[*id];
            let log = host.process()?.node.raft();
            let has_quorum = log.is_quorum_reachable(host.clock.local(now));
            Some((log.last_term(), log.last_index(), *id, has_quorum))
        };
        let logs: Vec<_> =
            self.current_members().range(..self.storage_count()).filter_map(log).collect();
        let chosen = logs.iter().max().filter(|_| logs.iter().all(|log| !log.3));
        let Some((_, _, chosen, _)) = chosen.copied() else {
            return retry(self);
        };
        self.count_started("rebuild");
        self.send_request(chosen, NodeRequest::ForceNewCluster, move |sim, reply| match reply {
            Some(Reply::Done) => sim.rebuild(true),
            _ => retry(sim),
        });
    }

    /// Adds to the catalog the uploads that are on disk but newer than the chosen node's log.
    fn adopt_orphans(&mut self, chosen: HostId) {
        let Some(process) = self.hosts[chosen].process() else {
            return;
        };
        let newest = process.node.state().catalog.newest_blob();
        let mut orphans: BTreeMap<BlobId, UploadedFile> = BTreeMap::new();
        for id in self.current_members() {
            let host = &self.hosts[id];
            let process = self.hosts[id].process().expect("a member");
            for blob in host.disk.blob_ids().into_iter().filter(|blob| Some(*blob) > newest) {
                let replica = host.disk.blob(blob).expect("blob is on the disk");
                // Result files come from no client's put. The coordinator regenerates them.
                let Some(name) = self.clients.histories.name_of(replica.digest) else {
                    continue;
                };
                let upload = orphans.entry(blob).or_insert_with(|| UploadedFile {
                    blob: Blob {
                        id: blob,
                        name: name.clone(),
                        bytes: replica.bytes.len() as u64,
                        digest: replica.digest,
                    },
                    replicas: Vec::new(),
                });
                upload.replicas.push(process.server_id.clone());
            }
        }
        let files: Vec<UploadedFile> = orphans.into_values().take(ADOPTED_MAX).collect();
        files.iter().for_each(|file| self.clients.histories.adopt(file.blob.digest));
        self.trace.cluster_event(self.now, "adopt", || format!("{files:?}"));
        let request = self.next_request_id();
        let change = if files.is_empty() {
            CatalogCommand::EndRebuild
        } else {
            CatalogCommand::Adopt(files)
        };
        self.send_request(chosen, Request::Change(request, change.into()), |sim, _| {
            sim.rebuild(true)
        });
    }
}
