//! Inputs with many tiles or boxes, which a node computes in the course of several tasks.
//!
//! A node keeps the progress of only its last task of each job, and loses it when it restarts. Each
//! such input must still get its row, and must not keep other jobs from the node.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_messages::scheduler::leases::InputRef;
use dlc_messages::scheduler::task::Task;
use dlc_types::input_result::InputResult;
use dlc_types::{JobId, Time};

use crate::event_loop::Sim;
use crate::network::HostId;
use crate::workload::{Operation, Plan};

/// How many tasks a process has spent on each input that it has suspended.
pub type Progress = BTreeMap<JobId, BTreeMap<u32, u32>>;

/// The long inputs of a run. Only jobs with even ids have any.
pub struct LongInputs {
    /// The number of tasks that each long input takes.
    tasks: u32,
    /// One in this many inputs is long.
    rarity: u32,
    /// When each task of each job began.
    starts: BTreeMap<JobId, Vec<Time>>,
}

impl LongInputs {
    /// Configures the long inputs of a run. Only every fifth seed has any.
    pub fn for_seed(seed: u64) -> LongInputs {
        let tasks = if seed % 5 == 2 { 4 } else { 1 };
        LongInputs { tasks, rarity: 7, starts: BTreeMap::new() }
    }
}

impl Sim {
    /// Returns whether node `id` continues this input, instead of starting it.
    pub fn is_resumed(&self, id: HostId, job: JobId, input: u32) -> bool {
        let progress = self.hosts[id].process().and_then(|process| process.progress.get(&job));
        progress.is_some_and(|inputs| inputs.contains_key(&input))
    }

    /// Removes the `rows` that need further tasks on node `id`, and returns their inputs.
    pub fn suspend_long_inputs(
        &mut self,
        id: HostId,
        assignment: &Task,
        rows: &mut Vec<(u32, InputResult)>,
    ) -> Vec<u32> {
        let job = assignment.job;
        let LongInputs { tasks, rarity, starts } = &mut self.long_inputs;
        starts.entry(job).or_default().push(self.now);
        let process = self.hosts[id].process_mut().expect("node is running");
        let mut earlier = process.progress.remove(&job).unwrap_or_default();
        process.progress.retain(|job, _| assignment.unfinished_jobs.contains(job));
        for input in &assignment.inputs {
            if matches!(&input.content, InputRef::Shared(file) if file.is_canary) {
                earlier.remove(&input.index);
            }
        }
        let suspended = process.progress.entry(job).or_default();
        for (input, result) in rows.iter() {
            let is_long = job.0.is_multiple_of(2) && input.is_multiple_of(*rarity);
            let done = earlier.get(input).unwrap_or(&0) + 1;
            if is_long && result.is_ok() && done < *tasks {
                suspended.insert(*input, done);
            }
        }
        rows.retain(|(input, _)| !suspended.contains_key(input));
        suspended.keys().copied().collect()
    }
}

#[test]
fn long_inputs_stay_on_their_nodes_and_leave_time_for_another_job() {
    const INPUTS: usize = 6;
    const TASKS: usize = 40;
    for nodes in [1, 3] {
        let at = Duration::from_secs;
        let edit = |plan: &mut Plan| {
            plan.node_count = nodes;
            plan.start_times = vec![Duration::ZERO; nodes];
            plan.operations = vec![
                (at(8), Operation::PutMatching("long.png".into(), INPUTS as _)),
                (at(9), Operation::PutMatching("short.png".into(), 30)),
                (at(12), Operation::Infer("long.png".into(), 1, 1)),
                (at(13), Operation::Infer("short.png".into(), 1, 1)),
            ];
            plan.faults.clear();
            plan.disk_latency_factor = 1;
            plan.service_time = Duration::from_millis(50);
        };
        let mut sim = Sim::with_plan(0, std::env::var_os("SHOW").is_some(), edit);
        sim.long_inputs = LongInputs { tasks: TASKS as u32, rarity: 1, starts: BTreeMap::new() };
        sim.schedule_plan();
        sim.run();
        if let Some(violation) = &sim.violation {
            panic!("{nodes} nodes: {violation}");
        }
        let [long, short] = [0, 1].map(|job| &sim.long_inputs.starts[&JobId(job)]);
        // Only the first task of an input may be duplicated.
        assert!((INPUTS * TASKS..=INPUTS * (TASKS + 1)).contains(&long.len()), "{}", long.len());
        let meanwhile = long.iter().filter(|start| (short[0]..short[29]).contains(start)).count();
        assert!((10..60).contains(&meanwhile), "{nodes} nodes: {meanwhile} tasks of the long job");
    }
}

/// Replays a seed in which a new coordinator must have a long input computed again after it has
/// become a canary.
#[test]
fn a_long_canary_that_has_lost_its_row_is_finished() {
    let mut sim = Sim::with_plan(82, false, |_| {});
    sim.schedule_plan();
    sim.run();
    if let Some(violation) = &sim.violation {
        panic!("{violation}");
    }
}
