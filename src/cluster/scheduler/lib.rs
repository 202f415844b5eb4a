//! The batch inference scheduler: decides which node computes which inputs of which job.
//!
//! The log records a job's inputs in [splits](dlc_messages::scheduler::splits). The leader
//! [leases](dlc_messages::scheduler::leases) them to the nodes, which read ahead by themselves. A task tells a
//! node to compute the next inputs of its lease. So a lease is the unit of ownership, and a task is
//! the unit of fairness. The glossary in `src/README.md` defines these terms.
//!
//! | module | runs on | has |
//! |---|---|---|
//! | [`state`] | every member | [`state::Jobs`], the replicated jobs, with their splits and rows |
//! | [`leader`] | the coordinator | [`Scheduler`], whose state a new leader rebuilds |
//! | [`worker`] | every member | [`worker::Worker`], with the node's leases, task and held rows |
//!
//! This crate does no I/O, and rows are opaque bytes to it. The scripts in `tests/scripts` show
//! each message of typical jobs and failures.
//!
//! # Invariants
//!
//! The numbers are those of `bin/docs/reference/guarantees.md`.
//!
//! [`Scheduler::check_invariants`] and the tests assert these:
//!
//! - **One task per node (guarantee P8).** The scheduler tracks at most one task per node. An
//!   assignment consumes the token from the node's last report, and a worker accepts it only while
//!   idle. A node whose task is late stays busy until that task ends.
//! - **One row per input (guarantee P7).** Until its row is committed, an input is free, leased to
//!   one node, set aside for a retry, or finished (computed, but not yet in the log). The leader
//!   accepts the first row that is reported. If two leaders have each accepted a row, the log keeps
//!   the first. A row that is lost before it is final is dropped from the log,
//!   and its input is free again.
//! - **Fairness (guarantee P9).** The virtual times of competing jobs differ by at most the bound
//!   in `leader::fairness`.
//!
//! # What we omit on purpose
//!
//! - **A vote on the destination.** If nodes see different directories there, and the client's
//!   view does not decide, the job fails. One missing mount thus stops all jobs that are submitted
//!   over HTTP or from a laptop, until someone repairs it.
//! - **A quorum of inspections.** A silent node does not count. If the shared mount hangs on all
//!   nodes that have it, such a job may go to the own disk of a node that lacks the mount.
//! - **A comparison of whole listings.** If the client's node cannot list, a node with an older copy
//!   of the dataset may do it, and `--prune` then removes good results. The summary names that node.
//! - **Tables of SDFS files.** They would need a second way to find earlier rows. Images must be in
//!   a share for a rerun to skip them.
//! - **Replicated timers.** A new leader begins each wait anew, so an election can add an hour to
//!   the wait for a destination.
//! - **A limit on waits for sources and for nodes.** Such a job says why it waits, but only a user
//!   ends it.
//! - **Replicas of held rows.** The rows of a lost node are computed again, which costs up to ten
//!   minutes of its work.

// No files, sockets, clocks or threads: see .clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod leader;
mod load_waits;
mod retransmitter;
pub mod state;
#[cfg(test)]
mod tests;
pub mod worker;

pub use self::leader::{Scheduler, SchedulerOutput};
pub use self::retransmitter::Retransmitter;
