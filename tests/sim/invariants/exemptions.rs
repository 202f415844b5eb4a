//! Exemptions from the durability guarantee (P3): the disks that a put need not wait for, because
//! they are faulty or unreachable from the leader.

use dlc_types::{DiskState, Health};

use super::{
    BlobId, DISK_HANG_THRESHOLD, DISK_RECOVERY_MAX, HostId, InvariantChecker, JOIN_GRACE,
    NodeRecord, Partition, RECONNECT_MAX, Time, UNREACHABLE_AFTER,
};

impl InvariantChecker {
    /// Records the health that a node advertises to the members.
    pub fn on_health_change(&mut self, now: Time, id: HostId, health: Health) {
        let avoided = &mut self.nodes[id].avoided;
        avoided.iter_mut().for_each(|(_, end)| *end = (now + DISK_RECOVERY_MAX).min(*end));
        if health.is_slow || health.disk == DiskState::Failing {
            avoided.push((now, Time::MAX));
        }
    }

    /// Counts the disks that a put between `from` and `to` need not wait for.
    ///
    /// The first count applies to its log entry: disks that hung, that placement avoided, or that a
    /// leader could not reach. The second applies to its replicas, and also includes disks that
    /// were full or rejected `blob`.
    pub(super) fn count_exempt_disks(
        &self,
        storage_count: usize,
        from: Time,
        to: Time,
        blob: BlobId,
    ) -> (usize, usize) {
        let within = |intervals: &[(Time, Time)]| {
            let mut intervals = intervals.iter();
            intervals.any(|(begin, end)| *begin <= to && *end >= from)
        };
        let has_hung = |node: &NodeRecord| {
            let hung_at = node.write_pending_since.map(|since| since + DISK_HANG_THRESHOLD);
            hung_at.is_some_and(|hung_at| hung_at <= to)
                || within(&node.hung)
                || within(&node.avoided)
        };
        let is_bad = |node: &NodeRecord| {
            has_hung(node) || within(&node.full) || node.rejected_blobs.contains(&blob)
        };
        let leaders =
            (0..self.nodes.len()).filter(|id| within(&self.nodes[*id].leader_intervals(to)));
        let leaders: Vec<HostId> = leaders.collect();
        let is_unreachable = |id: HostId| {
            // The leader may not have heard from a node that has just joined (seed 291).
            let is_recent = |at: Time| at <= to && at + JOIN_GRACE > from;
            if self.nodes[id].joined_at.is_some_and(is_recent) {
                return true;
            }
            // If the disk was already faulty, the leader may not have heard from the node for a
            // long time before the partition.
            let bad = self.nodes[id].hung.iter().chain(&self.nodes[id].slow);
            let was_bad = |at| bad.clone().any(|(begin, end)| (*begin..=*end).contains(&at));
            // The leader has never heard from a node that joined during the partition.
            let is_new = |partition: &Partition| {
                self.nodes[id].joined_at.is_some_and(|at| at >= partition.begin)
            };
            let is_long = |partition: &&Partition| {
                self.effective_start(partition) + UNREACHABLE_AFTER <= to
                    || was_bad(partition.begin)
                    || is_new(partition)
            };
            let partitions = self.partitions.iter().filter(is_long).chain(&self.unreachable_pairs);
            let mut partitions =
                partitions.filter(|partition| partition.overlaps(from - DISK_RECOVERY_MAX, to));
            partitions
                .any(|partition| leaders.iter().any(|leader| partition.separates(*leader, id)))
        };
        let nodes = || self.nodes[..storage_count].iter().enumerate();
        let without_entry = nodes().filter(|(id, node)| has_hung(node) || is_unreachable(*id));
        let without_replica = nodes().filter(|(id, node)| is_bad(node) || is_unreachable(*id));
        (without_entry.count(), without_replica.count())
    }

    /// When the most recent partition began.
    pub fn last_partition_begin(&self) -> Option<Time> {
        self.partitions.iter().map(|partition| partition.begin).max()
    }

    /// The start of `partition`, or of an earlier partition on the same links that it directly
    /// followed.
    fn effective_start(&self, partition: &Partition) -> Time {
        let earlier = self.partitions.iter().filter(|other| {
            let mut links = other.links.iter();
            other.overlaps(partition.begin - RECONNECT_MAX, partition.begin)
                && links.any(|(a, b)| partition.separates(*a, *b))
        });
        earlier.map(|other| other.begin).min().unwrap_or(partition.begin)
    }

    /// Records that node `from` was told whether it can connect to `to`.
    pub fn on_reachability_change(
        &mut self,
        now: Time,
        from: HostId,
        to: HostId,
        is_reachable: bool,
    ) {
        let mut known = self.unreachable_pairs.iter_mut();
        let known = known
            .find(|partition| partition.end.is_none() && partition.links.contains(&(from, to)));
        match known {
            Some(partition) if is_reachable => partition.end = Some(now),
            None if !is_reachable => self.unreachable_pairs.push(Partition {
                begin: now,
                end: None,
                links: [(from, to)].into(),
            }),
            _ => {}
        }
    }
}
