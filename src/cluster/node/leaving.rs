//! Decommissioning (`leave`): the node stores its rows, hands off its replicas and its vote, and
//! then leaves.
//!
//! The coordinator re-replicates the files and changes the voters. This module waits until that is
//! done or has stalled, and then tells membership to leave.

use std::time::Duration;

use dlc_messages::client::Reply;
use dlc_raft::DISK_STALL_TIMEOUT;
use dlc_sdfs::planner::PULL_TIMEOUT;
use dlc_types::{DiskState, REPLICAS, Time, is_shorter};

use crate::Node;
use crate::held_rows::Drain;
use crate::io::{Output, RequestToken};

/// The node leaves anyway after this long without progress. The coordinator reassigns a stalled
/// pull of small files to another member sooner than that.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const _: () = assert!(is_shorter(PULL_TIMEOUT, STALL_TIMEOUT));
// The coordinator knows a stalled disk by then, and does not choose that member again.
const _: () = assert!(is_shorter(DISK_STALL_TIMEOUT, PULL_TIMEOUT));
/// The interval between checks of the remaining replicas.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// After this time a waiting client gets a progress reply, and sends its request again.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The local replicas that the cluster still depends on.
#[derive(Clone, Copy, Default)]
struct NeededReplicas {
    /// The number of versions that would have too few replicas on the members that stay.
    under_replicated: usize,
    /// The number of versions that no other live member has on a responsive disk.
    sole_replicas: usize,
    /// The size of the `under_replicated` versions, in bytes.
    bytes: u64,
}

/// The state of a leave in progress.
pub(super) struct Leaving {
    /// The waiting clients, and when each one is due a progress reply.
    clients: Vec<(RequestToken, Time)>,
    needed: NeededReplicas,
    /// The bytes that members have pulled during the handoff, for [`Reply::Leaving`].
    copied_bytes: u64,
    check_at: Time,
    /// The node leaves at this time even if some files are still under-replicated.
    deadline: Time,
    /// Whether membership has been told to leave.
    is_announced: bool,
}

impl Leaving {
    /// Records that some member has pulled `bytes` more bytes, which extends the deadline.
    pub(super) fn handle_pull_progress(&mut self, now: Time, bytes: u64) {
        // Unrelated transfers must not keep a node that waits only to hand over its vote.
        if self.needed.under_replicated > 0 {
            self.copied_bytes = self.copied_bytes.saturating_add(bytes);
            self.deadline = now + STALL_TIMEOUT;
        }
    }

    /// Returns when the next step is due.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        // Only membership has anything left to do, and it reports with an event.
        if self.is_announced {
            return None;
        }
        let next_reply = self.clients.iter().map(|(_, at)| *at).min();
        let steps = [Some(self.check_at), Some(self.deadline), next_reply];
        steps.into_iter().flatten().min()
    }
}

impl Node {
    /// Handles a client's request to leave.
    pub(super) fn leave(&mut self, client: RequestToken) {
        if self.joining.member.is_none() {
            // The node is not a member, so there is nobody to notify.
            let left = Reply::Left { under_replicated: 0, sole_replicas: 0 };
            self.ctx.reply(client, left);
            return self.ctx.outputs.push_back(Output::Exit);
        }
        self.begin_drain();
        let now = self.ctx.now;
        // A client asks again after each progress reply, which must not restart the deadline.
        let leaving = self.leaving.get_or_insert(Leaving {
            clients: Vec::new(),
            // The count is unknown until the first check, which then counts as progress.
            needed: NeededReplicas { under_replicated: usize::MAX, ..NeededReplicas::default() },
            copied_bytes: 0,
            check_at: now,
            deadline: now + STALL_TIMEOUT,
            is_announced: false,
        });
        leaving.clients.push((client, now + PROGRESS_INTERVAL));
    }

    /// Leaves once nothing depends on this node any more, or the handoff has stalled.
    pub(super) fn advance_leave(&mut self) {
        let now = self.ctx.now;
        let Some(mut leaving) = self.leaving.take_if(|leaving| !leaving.is_announced) else {
            return;
        };
        if leaving.check_at <= now {
            leaving.check_at = now + CHECK_INTERVAL;
            let needed = self.needed_replicas();
            // Handing off many replicas may take hours, so only the time without progress is
            // limited.
            if needed.under_replicated < leaving.needed.under_replicated {
                leaving.deadline = now + STALL_TIMEOUT;
            }
            leaving.needed = needed;
        }
        for (client, _) in leaving.clients.extract_if(.., |(_, at)| *at <= now) {
            self.ctx.reply(
                client,
                Reply::Leaving {
                    remaining_bytes: leaving.needed.bytes,
                    copied_bytes: leaving.copied_bytes,
                },
            );
        }
        // The coordinator transfers this node's vote to another member.
        let is_voter = self.ctx.raft.may_be_needed_for_quorum();
        // The last storage node has no successor to wait for.
        let is_needed = is_voter && self.ctx.view.storage_nodes().count() > 1;
        let can_leave = leaving.needed.under_replicated == 0 && !is_needed;
        // A node must be able to leave a broken cluster too. Its reply says what is left at risk.
        if self.drain != Drain::Ended {
            // The handoff begins only after the drain, which has a timeout of its own.
            leaving.deadline = now + STALL_TIMEOUT;
        } else if can_leave || leaving.deadline <= now {
            leaving.is_announced = true;
            self.ctx.outputs.push_back(Output::Leave);
        }
        self.leaving = Some(leaving);
    }

    /// Completes the leave, which the members now know about.
    pub(super) fn handle_left(&mut self) {
        if let Some(leaving) = self.leaving.take() {
            let left = Reply::Left {
                under_replicated: leaving.needed.under_replicated as u64,
                sole_replicas: leaving.needed.sole_replicas as u64,
            };
            for (client, _) in leaving.clients {
                self.ctx.reply(client, left.clone());
            }
        }
        self.joining.member = None;
        self.ctx.outputs.push_back(Output::Exit);
    }

    fn needed_replicas(&self) -> NeededReplicas {
        let me = &self.ctx.me;
        let view = &self.ctx.view;
        let staying = view
            .members
            .values()
            .filter(|member| member.node != me.node && member.retains_replicas())
            .count();
        let mut needed = NeededReplicas::default();
        for record in self.ctx.state.catalog.held_by(me) {
            let others = || {
                record
                    .replicas
                    .iter()
                    .filter(|replica| *replica != me)
                    .filter_map(|replica| view.live_member(replica))
            };
            let is_sole_replica = others().all(|member| member.health.disk == DiskState::Hanging);
            needed.sole_replicas += usize::from(is_sole_replica);
            // A small cluster cannot reach the full number of replicas, however long this node
            // waits.
            if others().filter(|member| member.retains_replicas()).count() < REPLICAS.min(staying) {
                needed.under_replicated += 1;
                needed.bytes += record.blob.bytes;
            }
        }
        needed
    }
}
