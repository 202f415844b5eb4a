//! A scripted scenario with 200 members. The clusters of the random seeds have at most nine nodes.

use std::time::Duration;

use crate::event_loop::Sim;
use crate::faults::Fault;
use crate::workload::{Operation, Plan};

const MEMBERS: usize = 200;
const FILES: u64 = 1_000;
/// The seed of the scenario, chosen so that no two nodes share a machine.
const SEED: u64 = 1;

/// Replaces the random plan: two jobs run while workers, and then the coordinator, crash, and five
/// members are cut off.
fn apply_scenario(plan: &mut Plan) {
    let seconds = Duration::from_secs;
    plan.node_count = MEMBERS;
    plan.start_times = (0..MEMBERS as u32).map(|id| Duration::from_millis(20) * id).collect();
    plan.service_time = Duration::from_millis(900);
    plan.disk_latency_factor = 1;
    plan.operations = vec![
        (seconds(10), Operation::PutMatching("set0.png".into(), FILES)),
        (seconds(16), Operation::Infer("set0.png".into(), 2, 1)),
        (seconds(16), Operation::Infer("set0.png".into(), 4, 1)),
        (seconds(26), Operation::JobStats),
    ];
    plan.faults = vec![
        (seconds(18), Fault::CrashMany(vec![50, 51, 120], seconds(9))),
        (seconds(20), Fault::CrashLeader(seconds(9))),
        (seconds(22), Fault::Partition((150..155).collect(), seconds(8))),
    ];
}

#[test]
#[ignore = "too slow for plain `cargo test`"]
fn two_hundred_members_finish_their_jobs_under_faults() {
    let mut sim = Sim::with_plan(SEED, std::env::var_os("SHOW").is_some(), apply_scenario);
    sim.schedule_plan();
    sim.run();
    if let Some(violation) = &sim.violation {
        panic!("{violation}");
    }
    // The run has checked every row. Check that there were rows, and that the faults hit them.
    assert_eq!(sim.clients.jobs.len(), 2);
    assert!(sim.counter("leaders elected") > 1);
    assert!(sim.counter("inputs re-executed") > 0);
    assert_eq!(sim.checker.hosts_with_tasks(), MEMBERS);
}
