//! Crash-point testing: a scripted scenario with puts, gets, deletes, a repair and a voter change,
//! in which three nodes crash at a chosen step.
//!
//! A step is one simulation event between [`WINDOW_START`] and [`WINDOW_END`].
//! [`three_nodes_die_at_any_step`](crate::three_nodes_die_at_any_step) runs the scenario once per
//! sampled step, and `invariants` and `convergence` check each run.

use std::time::Duration;

use dlc_protocol::types::{Rng, Time};

use crate::cluster::Sim;
use crate::faults::Fault;
use crate::workload::{Operation, Plan};

const NODES: usize = 6;
const FROM: Duration = Duration::from_secs(10);
const UNTIL: Duration = Duration::from_millis(12_500);
const DEATHS: usize = 3;

/// Replaces the random plan with the scenario: five nodes run, a sixth joins, and one crashes.
pub fn make_scenario(plan: &mut Plan) {
    let at = |milliseconds| FROM + Duration::from_millis(milliseconds);
    plan.faults = vec![(at(900), Fault::Crash(4, Duration::from_secs(9)))];
    plan.operations = vec![
        (at(5), Operation::Put(0, 4_000)),
        (at(100), Operation::Put(0, 200_000)),
        (at(150), Operation::Get(0, 1)),
        (at(250), Operation::Get(0, 2)),
        (at(350), Operation::Delete(0)),
        (at(450), Operation::Put(0, 100)),
        (at(500), Operation::Upload("set0.png".into(), 20)),
        (at(1_000), Operation::Put(1, 4_000)),
        (at(1_100), Operation::Infer("set0.png".into(), 3, 1)),
        (at(1_300), Operation::Delete(1)),
        (at(1_500), Operation::Get(0, 1)),
    ];
    plan.starts.resize(NODES, Duration::ZERO);
    plan.starts[..NODES - 1].fill(Duration::from_millis(300));
    plan.starts[NODES - 1] = at(600);
    plan.nodes = NODES;
}

impl Sim {
    /// Counts the current event as a step, and crashes three nodes at the chosen one.
    pub fn count_step(&mut self) {
        if self.now < Time(0) + FROM || self.now >= Time(0) + UNTIL {
            return;
        }
        self.steps += 1;
        if self.plan.deaths_at == Some(self.steps) {
            let mut random = Rng::new(self.steps);
            let mut nodes: Vec<usize> = (0..NODES).collect();
            while nodes.len() > DEATHS {
                nodes.remove(random.below(nodes.len() as u64) as usize);
            }
            let span = random.span(Duration::from_millis(500), Duration::from_secs(10));
            self.inject(Fault::CrashMany(nodes, span));
        }
    }
}
