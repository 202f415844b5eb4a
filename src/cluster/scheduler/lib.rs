//! The batch inference scheduler: decides which node computes which inputs of which job.
//!
//! The log records a job's inputs in [splits](dlc_messages::scheduler::splits). The leader
//! [leases](dlc_messages::scheduler::leases) them to the nodes, which read ahead by themselves. A
//! task tells a node to compute the next inputs of its lease. So a lease is the unit of ownership,
//! and a task is the unit of fairness. `src/GLOSSARY.md` defines these terms.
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
//! # Terms
//!
//! - *Virtual time*: The number of a job's queries, divided by the job's weight (stride
//!   scheduling). The job with the lowest virtual time gets the next task.
//! - *Standing*: Whether a job could start a task on no node, on some nodes, or on all. In the last
//!   case it is *competing*, and the fairness bound holds for it.
//! - *Reader*: A node that can run a job and read its source.
//! - *Shard batch*: Consecutive small shards that one node reads together.
//! - *Spare input*: A leased input that its owner has not read yet. Another node can take it at no
//!   cost.
//! - *Straggler*: A task that takes longer than expected at the end of a job. An idle node computes
//!   its inputs too.
//! - *Late*: A task is late once it has missed its deadline. Its node loses all leases.
//! - *Suspect*: An input that may have crashed or hung a node. Its next owner decodes it in a
//!   subprocess.
//! - *Source probe*: A small task with a canary, for a node that could read nothing.
//! - *Load wait*: The time in which a node takes no task, because it loads the model of a running
//!   job.
//! - *Trial*: A load of a model that a client has asked for.
//! - *Settled row*: A row for which no model has run, because the listing knows the outcome or the
//!   input is unreadable. The coordinator stores it itself.
//! - *Reconcile*: To compare the state of a job with its goal, and to start what is missing.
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
