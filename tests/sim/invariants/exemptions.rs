//! Exemptions from guarantee P3: the disks that a put need not wait for, because they are faulty or
//! unreachable from the leader.

use dlc_protocol::types::{Condition, DiskState};

use super::{
    BlobId, Cut, DISK_HANGS, DISK_RECOVERS, HEARD_AGAIN, HostId, Record, Time, UNREACHABLE,
    Watchers,
};

impl Watchers {
    /// Records the health that a node advertises to the members.
    pub fn says(&mut self, now: Time, id: HostId, condition: Condition) {
        let avoided = &mut self.nodes[id].avoided;
        avoided.iter_mut().for_each(|(_, end)| *end = (now + DISK_RECOVERS).min(*end));
        if condition.is_slow || condition.disk == DiskState::Failing {
            avoided.push((now, Time::MAX));
        }
    }

    /// Counts the disks that a put between `from` and `to` need not wait for.
    ///
    /// The first count applies to its log entry: disks that hung, that placement avoided, or that a
    /// leader could not reach. The second applies to its replicas, and also includes disks that
    /// were full or rejected `blob`.
    pub(super) fn bad_disks(&self, from: Time, to: Time, blob: BlobId) -> (usize, usize) {
        let within = |spans: &[(Time, Time)]| {
            let mut spans = spans.iter();
            spans.any(|(begin, end)| *begin <= to && *end >= from)
        };
        let has_hung = |node: &Record| {
            let hangs = node.writes_since.map(|since| since + DISK_HANGS);
            hangs.is_some_and(|hangs| hangs <= to) || within(&node.hung) || within(&node.avoided)
        };
        let is_bad =
            |node: &Record| has_hung(node) || within(&node.full) || node.refused.contains(&blob);
        let leaders = (0..self.nodes.len()).filter(|id| within(&self.nodes[*id].reigns(to)));
        let leaders: Vec<HostId> = leaders.collect();
        let is_cut_off = |id: HostId| {
            // If the disk was already faulty, the leader may not have heard from the node for a
            // long time before the partition.
            let bad = self.nodes[id].hung.iter().chain(&self.nodes[id].slow);
            let was_bad = |at| bad.clone().any(|(begin, end)| (*begin..=*end).contains(&at));
            // The leader has never heard from a node that joined during the partition.
            let is_new = |cut: &Cut| self.nodes[id].joined.is_some_and(|at| at >= cut.begin);
            let is_long = |cut: &&Cut| {
                self.began(cut) + UNREACHABLE <= to || was_bad(cut.begin) || is_new(cut)
            };
            let cuts = self.cuts.iter().filter(is_long).chain(&self.unconnected);
            let mut cuts = cuts.filter(|cut| cut.is_recent(from - DISK_RECOVERS, to));
            cuts.any(|cut| leaders.iter().any(|leader| cut.separates(*leader, id)))
        };
        let nodes = || self.nodes.iter().enumerate();
        let without_entry = nodes().filter(|(id, node)| has_hung(node) || is_cut_off(*id));
        let without_copy = nodes().filter(|(id, node)| is_bad(node) || is_cut_off(*id));
        (without_entry.count(), without_copy.count())
    }

    /// The start of `partition`, or of an earlier one on the same links that it directly followed.
    fn began(&self, cut: &Cut) -> Time {
        let earlier = self.cuts.iter().filter(|it| {
            let mut links = it.links.iter();
            it.is_recent(cut.begin - HEARD_AGAIN, cut.begin)
                && links.any(|(a, b)| cut.separates(*a, *b))
        });
        earlier.map(|it| it.begin).min().unwrap_or(cut.begin)
    }

    /// Records that node `from` was told whether it can connect to `to`.
    pub fn connects(&mut self, now: Time, from: HostId, to: HostId, is_reachable: bool) {
        let mut known = self.unconnected.iter_mut();
        let known = known.find(|cut| cut.end.is_none() && cut.links.contains(&(from, to)));
        match known {
            Some(cut) if is_reachable => cut.end = Some(now),
            None if !is_reachable => {
                self.unconnected.push(Cut { begin: now, end: None, links: [(from, to)].into() })
            }
            _ => {}
        }
    }
}
