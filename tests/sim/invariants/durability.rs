//! Checks that an acknowledged put is on enough disks (P3).

use dlc_messages::log::{Change, LogCommand};
use dlc_messages::sdfs::CatalogCommand;
use dlc_raft::Payload;
use dlc_types::encoding::stored::Stored as _;
use dlc_types::{BlobId, REPLICAS, Time};
use test_checkers::history::PutId;

use super::{DETECTION_MAX, PARTITION_GRACE};
use crate::clients::FileContent;
use crate::event_loop::Sim;
use crate::network::HostId;
use crate::skipped_checks::{Coverage, PUT_LOG_ENTRY, PUT_REPLICAS};

impl Sim {
    /// Checks that the replicas and the log entry of a put that was just acknowledged are synced to
    /// enough disks (guarantee P3).
    pub fn check_put_durability(&mut self, content: &FileContent, blob: BlobId, put: PutId) {
        let started = self.clients.histories.started_at(put);
        let now = self.now;
        if self.checker.replicas_lost_at.iter().any(|at| *at >= started) {
            return self.skip_put("skipped, because replicas were destroyed during the put");
        }
        if !self.clients.histories.must_exist(put) {
            return self.skip_put("skipped, because the file may be deleted already");
        }
        let Some(members) = self.checker.smallest_leader_view(started, now) else {
            return self.report_violation("P10", "a put was acknowledged without a leader".into());
        };
        let disks = self.eligible_disks(started);
        let disks =
            disks.filter(|id| self.hosts[*id].disk.has_intact_replica(blob, content.digest));
        let (without_entry, without_replica) =
            self.checker.count_exempt_disks(self.storage_count(), started, now, blob);
        let needed = |bad| members.saturating_sub(bad).clamp(1, REPLICAS);
        let half = members.div_ceil(2).min(REPLICAS);
        // Packet loss can stall a connection for as long as a partition.
        let is_baseline = self
            .checker
            .baseline_since
            .is_some_and(|at| at + PARTITION_GRACE <= started || at == Time(0));
        let needed_replicas = if is_baseline { needed(without_replica) } else { 1 };
        let replicas = disks.count();
        let required = needed_replicas.max(half);
        if replicas < required {
            let message = format!(
                "the put of {} ({blob}) was acknowledged with {replicas} synced replicas, \
                 expected {required}",
                content.name
            );
            return self.report_violation("P3", message);
        }
        let coverage = |required: usize| {
            if required == needed(0) {
                Coverage::Full
            } else if is_baseline {
                Coverage::Skipped("relaxed for faulty or unreachable disks")
            } else {
                Coverage::Skipped("relaxed for a lossy network")
            }
        };
        self.count_case(&PUT_REPLICAS, coverage(required));

        let Some(entries) = self.count_durable_entries(blob, started) else {
            return self.count_case(
                &PUT_LOG_ENTRY,
                Coverage::Skipped("skipped, because the entry is old or compacted"),
            );
        };
        let required = if is_baseline { needed(without_entry) } else { 0 };
        self.count_case(&PUT_LOG_ENTRY, coverage(required));
        if entries < required {
            let message = format!(
                "the put of {blob} was acknowledged with its log entry on {entries} disks, \
                 expected {required}"
            );
            self.report_violation("P3", message);
        }
    }

    fn skip_put(&mut self, reason: &'static str) {
        self.count_case(&PUT_REPLICAS, Coverage::Skipped(reason));
        self.count_case(&PUT_LOG_ENTRY, Coverage::Skipped(reason));
    }

    /// The nodes whose disks count toward a put's durability: all except those already known to be
    /// dead when it started.
    fn eligible_disks(&self, started: Time) -> impl Iterator<Item = HostId> {
        let counts = move |id: &HostId| {
            let disrupted = self.checker.nodes[*id].disrupted_at;
            self.hosts[*id].is_running()
                || disrupted.is_some_and(|at| at + DETECTION_MAX >= started)
        };
        (0..self.storage_count()).filter(counts)
    }

    /// Counts the disks that have the log entry for `blob`. Returns `None` if the entry is not
    /// recent.
    fn count_durable_entries(&self, blob: BlobId, started: Time) -> Option<usize> {
        let references_blob = |bytes: &[u8]| {
            matches!(
                LogCommand::from_stored(bytes),
                Ok(LogCommand { change: Change::Catalog(CatalogCommand::Put(uploads)), .. })
                    if uploads.iter().any(|upload| upload.blob.id == blob)
            )
        };
        let disks = (0..self.node_count).map(|id| self.hosts[id].disk.entries());
        // Older entries are on all disks.
        let recent = disks.flat_map(|entries| entries.iter().rev().take(40));
        let mut matching = recent.filter_map(|entry| match &entry.payload {
            Payload::Command(bytes) if references_blob(bytes) => Some((entry.index, entry.term)),
            _ => None,
        });
        let (index, term) = matching.next()?;
        let has_entry = |id: &HostId| {
            let disk = &self.hosts[*id].disk;
            disk.has_entry(index, term)
        };
        Some(self.eligible_disks(started).filter(has_entry).count())
    }
}
