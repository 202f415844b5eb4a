//! Injects known bugs, which the invariant checks must catch. This needs the cargo feature
//! `failpoints`.

use clap::ValueEnum as _;
use dlc_types::failpoints::Failpoint;

use crate::disk_faults::put_while_disks_hang_and_a_voter_leaves;
use crate::{env_var, sweep};

/// The failpoints that the scenario with two hung disks catches.
const DISK_FAILPOINTS: [Failpoint; 2] =
    [Failpoint::WaitForBadDisks, Failpoint::LeavingVoterNotReplaced];

pub fn failpoint_from_env() -> Option<Failpoint> {
    let name = env_var("FAILPOINT")?;
    let failpoint = Failpoint::from_str(&name, true);
    Some(failpoint.unwrap_or_else(|_| panic!("FAILPOINT={name}: no such failpoint")))
}

/// Mutation test of the invariant checks: each failpoint must cause a violation.
///
/// Some Raft failpoints need more elections than a simulated cluster goes through, and are covered
/// by the randomized tests of `dlc-raft`. The next test covers those that need disk faults.
#[test]
fn failpoints_are_caught() {
    const SKIPPED: [Failpoint; 9] = [
        // These five need a pause at one particular step, and `parts::takeovers` tries each.
        Failpoint::PartDeletedUnfenced,
        Failpoint::RewrittenPartOutranks,
        Failpoint::SupersededPartKept,
        Failpoint::DeposedWriterPublishes,
        Failpoint::RenameAfterLeaseLost,
        Failpoint::TermNotPersisted,
        Failpoint::CommitPriorTermEntry,
        Failpoint::WipedVoterVotes,
        Failpoint::PrematureVoterChange,
    ];
    for failpoint in Failpoint::value_variants() {
        if SKIPPED.contains(failpoint) || DISK_FAILPOINTS.contains(failpoint) {
            continue;
        }
        let report = sweep(0, 2000, Some(*failpoint));
        let Some((seed, violation)) = report.violations.first_key_value() else {
            panic!("{failpoint:?} was not caught within {} seeds", report.seeds);
        };
        println!("{failpoint:?} was caught by {} at seed {seed}", violation.invariant);
    }
}

/// Checks that a scripted scenario catches each of [`DISK_FAILPOINTS`]. Random testing needs
/// hundreds of seeds for the first failpoint, and thousands for the second.
#[test]
fn disk_failpoints_are_caught() {
    for failpoint in DISK_FAILPOINTS {
        let (_, violation) = put_while_disks_hang_and_a_voter_leaves(Some(failpoint));
        let invariant = violation.map(|violation| violation.invariant);
        assert_eq!(invariant, Some("P13"), "{failpoint:?} was not caught");
    }
}
