//! Disaster recovery: a majority of the voters is permanently lost, and an operator runs `rebuild`.
//!
//! At most three nodes are lost, and only while the survivors hold every file and the entire log.
//! Every acknowledged put must therefore survive (P3), which `convergence` checks. The operator
//! follows the steps of the `rebuild` command, each run of which is interrupted after a few files.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_protocol::client::{NodeRequest, Reply, Request};
use dlc_protocol::sdfs::{CatalogCommand, UploadedFile};
use dlc_protocol::types::{Blob, BlobId, FileName};

use crate::cluster::Sim;
use crate::faults::Fault;
use crate::network::HostId;

/// P3 covers the loss of three disks.
const LOST_MAX: usize = 3;
/// Delay before each of the operator's attempts.
const RETRY: Duration = Duration::from_secs(1);
/// `rebuild` is interrupted after adopting this many files, and is restarted immediately.
const ADOPTED_MAX: usize = 2;
/// The lost machines return with empty disks after this time.
const REPLACED: Duration = Duration::from_secs(12);

/// One of six nodes is partitioned and an operator runs `rebuild` on it, while the others store a
/// file.
#[test]
fn a_rebuild_on_a_node_that_is_cut_off_loses_no_file_of_the_others() {
    let mut sim = Sim::new(0, Some(0), std::env::var_os("SHOW").is_some());
    sim.plan.faults.clear();
    sim.schedule_plan();
    let name = || FileName::new("file").expect("valid name");
    sim.after(Duration::from_secs(14), move |sim| {
        let leader = sim.leader().expect("a leader is elected");
        let cut_off = (leader + 1) % sim.nodes;
        sim.inject(Fault::Partition(vec![cut_off], Duration::from_secs(12)));
        sim.watchers.has_two_logs = true;
        sim.after(Duration::from_secs(6), move |sim| {
            let content = sim.content(name(), 100);
            let done = |sim: &mut Sim, receipts: Option<_>| {
                if receipts.is_some() {
                    sim.count("puts");
                }
            };
            sim.put(leader, vec![content], Box::new(done));
            sim.ask(cut_off, NodeRequest::ForceNewCluster, move |sim, reply| {
                assert_eq!(reply, Some(Reply::Done));
                sim.adopt(cut_off);
            });
        });
    });
    sim.after(Duration::from_secs(35), move |sim| {
        for id in 0..sim.nodes {
            let node = &sim.hosts[id].process().expect("node is running").node;
            let found = node.state().catalog.newest(&name());
            assert_eq!(found.map_or(0, |record| record.replicas.len()), 4, "{id}");
        }
        sim.finished = true;
    });
    sim.run();
    assert_eq!(sim.counted("puts"), 1);
    if let Some(violation) = sim.violation {
        panic!("{violation}");
    }
}

impl Sim {
    /// Wipes the disks of a majority of the voters, if the survivors hold all files and the log.
    pub fn lose_majority(&mut self) {
        let lost = self.leader().map(|leader| self.choose_majority(leader));
        let lost = lost.unwrap_or_default();
        let is_allowed = (1..=LOST_MAX.min(self.nodes - 1)).contains(&lost.len())
            && self.watchers.lost_disks == 0
            && self.is_settled()
            && self.has_equal_logs()
            && self.files_survive(&lost);
        if !is_allowed {
            return self.skip_fault();
        }
        self.count("majorities lost");
        self.watchers.lost_disks = u64::MAX;
        lost.into_iter().for_each(|id| self.wipe_disk(id, REPLACED));
        self.after(RETRY, |sim| sim.rebuild(false));
    }

    /// Picks a random minimal set of voters whose loss breaks the quorum.
    fn choose_majority(&mut self, leader: HostId) -> Vec<HostId> {
        let process = self.hosts[leader].process().expect("the leader is running");
        let voters = process.node.consensus().voters().to_vec();
        let is_voter = |id: &HostId| {
            let storage = self.hosts[*id].disk.storage;
            voters.iter().any(|voter| voter.storage == storage)
        };
        let mut lost: Vec<HostId> = (0..self.nodes).filter(is_voter).collect();
        while lost.len() > voters.len().div_ceil(2) {
            lost.remove(self.streams.faults.below(lost.len() as u64) as usize);
        }
        lost
    }

    fn has_equal_logs(&self) -> bool {
        let last = |id: HostId| {
            let process = self.hosts[id].process()?;
            Some((process.node.consensus().last_index(), self.hosts[id].disk.last_safe()))
        };
        let first = last(0);
        first.is_some_and(|(last, safe)| last == safe)
            && (1..self.nodes).all(|id| last(id) == first)
    }

    /// Waits until no member has a quorum, then makes the one with the most up-to-date log the sole
    /// voter. Once that is done (`is_forced`), continues until the catalog is complete.
    fn rebuild(&mut self, has_happened: bool) {
        let again = move |sim: &mut Sim| sim.after(RETRY, move |sim| sim.rebuild(has_happened));
        if let Some(leader) = self.leader() {
            let node = &self.hosts[leader].process().expect("the leader is running").node;
            if node.state().is_rebuilding {
                return self.adopt(leader);
            } else if has_happened && node.state().term == node.consensus().term() {
                return self.succeed("rebuild");
            }
        }
        if has_happened {
            return again(self);
        }
        let now = self.now;
        let log = |id: &HostId| {
            let host = &self.hosts[*id];
            let log = host.process()?.node.consensus();
            let has_quorum = log.quorum_reachable(host.clock.local(now));
            Some((log.last_term(), log.last_index(), *id, has_quorum))
        };
        let logs: Vec<_> = self.members_now().iter().filter_map(log).collect();
        let chosen = logs.iter().max().filter(|_| logs.iter().all(|log| !log.3));
        let Some((_, _, chosen, _)) = chosen.copied() else {
            return again(self);
        };
        self.begin("rebuild");
        self.ask(chosen, NodeRequest::ForceNewCluster, move |sim, reply| match reply {
            Some(Reply::Done) => sim.rebuild(true),
            _ => again(sim),
        });
    }

    /// Adds to the catalog the uploads that are on disk but newer than the chosen node's log.
    fn adopt(&mut self, chosen: HostId) {
        let Some(process) = self.hosts[chosen].process() else {
            return;
        };
        let newest = process.node.state().catalog.newest_blob();
        let mut lost: BTreeMap<BlobId, UploadedFile> = BTreeMap::new();
        for id in self.members_now() {
            let (host, process) = (&self.hosts[id], self.hosts[id].process().expect("a member"));
            for blob in host.disk.held().into_iter().filter(|blob| Some(*blob) > newest) {
                let held = host.disk.blob(blob).expect("blob is on the disk");
                // Result files come from no client's put. The coordinator regenerates them.
                let Some(name) = self.clients.histories.name_of(held.digest) else {
                    continue;
                };
                let upload = lost.entry(blob).or_insert_with(|| UploadedFile {
                    blob: Blob {
                        id: blob,
                        name: name.clone(),
                        bytes: held.bytes.len() as u64,
                        digest: held.digest,
                    },
                    replicas: Vec::new(),
                });
                upload.replicas.push(process.server.clone());
            }
        }
        let files: Vec<UploadedFile> = lost.into_values().take(ADOPTED_MAX).collect();
        files.iter().for_each(|file| self.clients.histories.adopt(file.blob.digest));
        self.trace.story(self.now, "adopt", || format!("{files:?}"));
        let request = self.request_id();
        let change =
            if files.is_empty() { CatalogCommand::Rebuilt } else { CatalogCommand::Adopt(files) };
        self.ask(chosen, Request::Change(request, change.into()), |sim, _| sim.rebuild(true));
    }
}
