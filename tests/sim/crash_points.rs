//! Crash-point testing: a scripted scenario with puts, gets, deletes, a repair and a voter change,
//! in which three nodes crash at a chosen step.
//!
//! A step is one simulation event between [`WINDOW_START`] and [`WINDOW_END`].
//! [`three_nodes_die_at_any_step`](crate::three_nodes_die_at_any_step) runs the scenario once per
//! sampled step, and `invariants` and `convergence` check each run.

use std::time::Duration;

use dlc_types::{Rng, Time};

use crate::event_loop::Sim;
use crate::faults::Fault;
use crate::workload::{Operation, Plan};

const NODES: usize = 6;
const WINDOW_START: Duration = Duration::from_secs(10);
const WINDOW_END: Duration = Duration::from_millis(12_500);
const CRASHES: usize = 3;

/// Replaces the random plan with the scenario: five nodes run, a sixth joins, and one crashes.
pub fn apply_scenario(plan: &mut Plan) {
    let at = |milliseconds| WINDOW_START + Duration::from_millis(milliseconds);
    plan.faults = vec![(at(900), Fault::Crash(4, Duration::from_secs(9)))];
    plan.operations = vec![
        (at(5), Operation::Put(0, 4_000)),
        (at(100), Operation::Put(0, 200_000)),
        (at(150), Operation::Get(0, 1)),
        (at(250), Operation::Get(0, 2)),
        (at(350), Operation::Delete(0)),
        (at(450), Operation::Put(0, 100)),
        (at(500), Operation::PutMatching("set0.png".into(), 20)),
        (at(1_000), Operation::Put(1, 4_000)),
        (at(1_100), Operation::Infer("set0.png".into(), 3, 1)),
        (at(1_300), Operation::Delete(1)),
        (at(1_500), Operation::Get(0, 1)),
    ];
    plan.start_times.resize(NODES, Duration::ZERO);
    plan.start_times[..NODES - 1].fill(Duration::from_millis(300));
    plan.start_times[NODES - 1] = at(600);
    plan.node_count = NODES;
}

impl Sim {
    /// Counts the current event as a step, and crashes three nodes at the plan's `crash_step`.
    pub fn count_step(&mut self) {
        if self.now < Time(0) + WINDOW_START || self.now >= Time(0) + WINDOW_END {
            return;
        }
        self.steps += 1;
        if self.plan.crash_step == Some(self.steps) {
            let mut rng = Rng::new(self.steps);
            let mut nodes: Vec<usize> = (0..NODES).collect();
            while nodes.len() > CRASHES {
                nodes.remove(rng.below(nodes.len() as u64) as usize);
            }
            let downtime =
                rng.duration_between(Duration::from_millis(500), Duration::from_secs(10));
            self.inject(Fault::CrashMany(nodes, downtime));
        }
    }
}
