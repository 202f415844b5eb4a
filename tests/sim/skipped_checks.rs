//! Counts the cases that a check skips or relaxes, and fails if such cases are frequent.
//!
//! Some faults leave a check unable to say what is right, so the check lets those cases pass. If a
//! change to the workload made such faults common, the check would silently stop checking anything.

use crate::Counts;
use crate::event_loop::Sim;

const CHECKED: &str = "checked in full";
/// With fewer cases, the share of the skipped cases depends too much on the seeds.
const CASES_MIN: u64 = 30;

/// A check that has exemptions.
pub struct Check {
    name: &'static str,
    /// The check may skip or relax at most this share of its cases.
    skipped_percent_max: u64,
}

pub const PUT_REPLICAS: Check = Check { name: "replicas of a put", skipped_percent_max: 33 };
pub const PUT_LOG_ENTRY: Check = Check { name: "log entry of a put", skipped_percent_max: 33 };
pub const RUN_COUNTS: Check = Check { name: "counts of a repeated run", skipped_percent_max: 33 };

/// How thoroughly a check has judged one case.
#[derive(Clone, Copy)]
pub enum Coverage {
    Full,
    /// The check has demanded less than usual, or nothing, for this reason.
    Skipped(&'static str),
}

impl Sim {
    pub fn count_case(&mut self, check: &Check, coverage: Coverage) {
        match coverage {
            Coverage::Full => self.count_in(check.name, CHECKED),
            Coverage::Skipped(reason) => self.count_in(check.name, reason),
        }
    }
}

/// Panics if a check has skipped too many of its cases in the runs that have given these `counts`.
pub fn assert_rare(counts: &Counts) {
    for Check { name, skipped_percent_max } in [PUT_REPLICAS, PUT_LOG_ENTRY, RUN_COUNTS] {
        let own = counts.iter().filter(|((group, _), _)| *group == name);
        let cases: u64 = own.map(|(_, count)| count).sum();
        let skipped = cases - counts.get(&(name, CHECKED)).unwrap_or(&0);
        assert!(
            cases < CASES_MIN || 100 * skipped <= skipped_percent_max * cases,
            "the check of the {name} has skipped {skipped} of {cases} cases"
        );
    }
}

#[test]
#[should_panic(expected = "has skipped 60 of 100 cases")]
fn a_check_that_skips_most_cases_fails() {
    let name = RUN_COUNTS.name;
    assert_rare(&Counts::from([((name, CHECKED), 40), ((name, "some reason"), 60)]));
}
