//! Work stealing: at the end of a job, idle nodes take over the leases of slow nodes.
//!
//! An input that its owner has not read yet is [as good as free](super::grants). All other
//! inputs move by one rule: an idle node, the *thief*, takes them if that saves more time than
//! [reading them again](InputKind::cost_of_moving) costs.
//!
//! - From a lease that would last longer than that, the thief takes the end, so that both nodes
//!   finish together.
//! - From a *straggler*, a task that is overdue by that much, the thief takes the running inputs
//!   too. Both nodes then compute them, and the first row wins (speculative execution).

use std::time::Duration;

use dlc_types::{InputSet, NodeId, Time};

use super::{Lease, Leases};
use crate::leader::context::Context;
use crate::leader::input_kind::InputKind;
use crate::leader::speeds::Speeds;
use crate::leader::task::AssignedTask;

/// A task is overdue once it has taken this multiple of the thief's estimate. With a smaller
/// factor, identical machines would duplicate each other's tasks and be busy when a job arrives.
const OVERDUE_FACTOR: u32 = 2;
/// No younger task is overdue, because a loaded machine can delay a task by this much.
const OVERDUE_AGE_MIN: Duration = Duration::from_millis(50);
/// A node's speed on URLs is known once its tasks have taken this long.
const MEASURING_TIME: Duration = Duration::from_secs(2);

/// What the rule needs to know about one job.
pub(crate) struct Stealing<'a> {
    pub(crate) kind: InputKind,
    pub(crate) leases: &'a Leases,
    pub(crate) speeds: &'a Speeds,
    /// The inputs that the leader can tell another node how to read.
    pub(crate) locatable: &'a InputSet,
    /// The inputs that earlier thieves are already reading.
    pub(crate) being_stolen: &'a InputSet,
    pub(crate) calls_endpoint: bool,
}

impl Stealing<'_> {
    /// Returns the inputs that `thief`, whose lease is empty, should read again and compute.
    pub(crate) fn choose(&self, ctx: &mut Context, thief: &NodeId) -> InputSet {
        let Some(thief_time) = self.speeds.query_time(thief) else { return InputSet::default() };
        let cost = self.kind.cost_of_moving();
        let mut longest = cost;
        let mut stolen = InputSet::default();
        for (owner, lease) in self.leases.iter() {
            let mut waiting = self.leases.untried(lease).without(self.being_stolen);
            let running = self.duplicable(lease);
            if let Some(task) = ctx.nodes[owner].task().filter(|_| !running.is_empty()) {
                let due = overdue_at(task, thief_time) + cost;
                if due <= ctx.now {
                    waiting.add(&running);
                    return waiting;
                }
                // A straggler causes no event, so only a timer can notice it.
                ctx.outbox.wake_at(due);
            }
            let Some(owner_time) = self.measured_query_time(owner) else { continue };
            let backlog = owner_time * waiting.count() as u32;
            if backlog <= longest {
                continue;
            }
            longest = backlog;
            // A single input moves only if its owner is busy. Otherwise it would move back and
            // forth.
            let inputs = waiting.count() + lease.running.count().min(1);
            let share = owner_time.div_duration_f64(owner_time + thief_time);
            stolen = waiting.highest((share * inputs as f64) as usize);
        }
        stolen
    }

    fn measured_query_time(&self, owner: &NodeId) -> Option<Duration> {
        // The first tasks over a list of URLs are tiny, and make their node look slow.
        if self.kind == InputKind::Urls && self.speeds.elapsed(owner) < MEASURING_TIME {
            return None;
        }
        self.speeds.query_time(owner)
    }

    /// Returns the running inputs of `lease` that a second node may compute.
    fn duplicable(&self, lease: &Lease) -> InputSet {
        // The second node would request a URL again, pay for a call again, or start over with the
        // tiles of an image.
        if self.kind == InputKind::Urls || self.calls_endpoint || !lease.unfinished.is_empty() {
            return InputSet::default();
        }
        // An input that has failed would probably fail on both nodes.
        let untried = lease.running.without(&self.leases.failed).without(&self.leases.duplicated);
        untried.common(self.locatable)
    }
}

/// Returns when `task` is overdue for a thief that needs `query_time` per input.
fn overdue_at(task: &AssignedTask, query_time: Duration) -> Time {
    let estimate = query_time * task.inputs().count() as u32;
    task.dispatched() + OVERDUE_AGE_MIN.max(OVERDUE_FACTOR * estimate)
}
