//! Poisonous inputs, which kill the process that decodes them, in a task or while prefetching.
//!
//! A death leaves no trace, like a kill by the OOM killer. Each such input may cost only a few
//! nodes, and must get an error row. `job_results` checks that no other input gets an error row,
//! whichever nodes have died.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_messages::scheduler::leases::InputRef;
use dlc_messages::scheduler::task::{Task, TaskInput};
use dlc_types::input_result::InputResult;
use dlc_types::outcome::Outcome;
use dlc_types::{Digest, JobId};

use crate::event_loop::Sim;
use crate::network::HostId;
use crate::node_io::expected_outcome;
use crate::shares;
use crate::workload::{Operation, Plan};

/// The most nodes that one poisonous input may kill per job. One node may prefetch the input, and a
/// second node may get it before the first death is known.
const DEATHS_PER_INPUT_MAX: u32 = 2;
/// One in this many stored images is poisonous.
const RARITY: u8 = 32;
/// The index of the poisonous file in the shared directory.
const SHARED_INDEX: u32 = 17;
const DECODE_TIME_MAX: Duration = Duration::from_millis(5);

/// Identifies a poisonous input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PoisonId {
    Stored(Digest),
    Shared(JobId),
}

/// The poisonous inputs of a run.
#[derive(Default)]
pub struct Poison {
    /// How long a node stays down after a poisonous input kills it, or `None` if the run has no
    /// such inputs.
    downtime: Option<Duration>,
    deaths: BTreeMap<PoisonId, u32>,
}

pub fn crash_row() -> Outcome {
    Outcome::Error("this image crashes its decoder".into())
}

impl Poison {
    /// Configures the poisonous inputs of a run. Only every fourth seed has any.
    pub fn for_seed(seed: u64) -> Poison {
        let downtime = (seed % 4 == 3).then(|| Duration::from_millis(seed / 4 % 8 * 700));
        Poison { downtime, ..Poison::default() }
    }

    fn is_in(&self, image: Digest) -> bool {
        self.downtime.is_some() && image.0[2].is_multiple_of(RARITY)
    }

    /// Returns the correct row of a stored image.
    pub fn expected_row(&self, image: Digest) -> Outcome {
        if self.is_in(image) { crash_row() } else { expected_outcome(image) }
    }

    /// Returns whether this is the poisonous file of the shared directory, with its error row.
    pub fn explains_shared_row(&self, index: u32, outcome: &Outcome) -> bool {
        self.downtime.is_some() && index == SHARED_INDEX && *outcome == crash_row()
    }
}

impl Sim {
    fn find_poison(&self, input: &TaskInput) -> Option<PoisonId> {
        self.poison.downtime?;
        match &input.content {
            InputRef::Stored(blob) => {
                self.poison.is_in(blob.digest).then_some(PoisonId::Stored(blob.digest))
            }
            InputRef::Shared(file) => {
                (input.index == SHARED_INDEX).then_some(PoisonId::Shared(file.job))
            }
        }
    }

    /// Lets node `id` decode the inputs of its task, and sometimes the inputs that it prefetches.
    /// Gives each poisonous input an error row in `rows`. Returns whether the node survives.
    pub fn survives_decoding(
        &mut self,
        id: HostId,
        assignment: &Task,
        rows: &mut [(u32, InputResult)],
    ) -> bool {
        let mut found = None;
        for (input, (_, result)) in assignment.inputs.iter().zip(rows) {
            if let Some(poison) = self.find_poison(input).filter(|_| result.is_ok()) {
                *result = crash_row().into();
                found = Some(poison);
            }
        }
        let mut hinted = assignment.prefetches.iter().flat_map(|hint| &hint.inputs);
        let prefetched = hinted.find_map(|input| self.find_poison(input));
        let prefetched = prefetched.filter(|_| self.streams.devices.chance(50));
        let Some(poison) = found.or(prefetched) else {
            return true;
        };
        if assignment.isolates_decoder {
            self.count("poisonous inputs decoded in isolation");
            return true;
        }
        let delay = self.streams.devices.duration_between(Duration::ZERO, DECODE_TIME_MAX);
        self.after_in_process(delay, self.boot_id(id), move |sim| sim.die_of(id, poison));
        false
    }

    fn die_of(&mut self, id: HostId, poison: PoisonId) {
        self.count("deaths by poisonous inputs");
        self.checker.fault_count += 1;
        self.crash_for(id, self.poison.downtime.expect("the run has poisonous inputs"));
        let deaths = self.poison.deaths.entry(poison).or_default();
        *deaths += 1;
        let deaths = *deaths;
        // Several jobs may read a stored file.
        let jobs = match poison {
            PoisonId::Stored(digest) => {
                let lists = self.checker.inputs.values();
                lists.filter(|list| list.files.iter().any(|file| file.digest == digest)).count()
            }
            PoisonId::Shared(_) => 1,
        };
        if deaths > DEATHS_PER_INPUT_MAX * jobs as u32 {
            self.report_violation("crash loop", format!("{poison:?} has killed {deaths} nodes"));
        }
    }
}

/// Runs `job` to its end on `nodes` nodes, without other faults, and checks every row.
fn run_job(seed: u64, nodes: usize, job: Operation) -> Sim {
    let edit = |plan: &mut Plan| {
        plan.node_count = nodes;
        plan.start_times = vec![Duration::ZERO; nodes];
        plan.operations = vec![
            (Duration::from_secs(8), Operation::PutMatching("set.png".into(), 100)),
            (Duration::from_secs(12), job),
        ];
        plan.faults.clear();
        plan.disk_latency_factor = 1;
        plan.service_time = Duration::from_millis(100);
    };
    let mut sim = Sim::with_plan(seed, std::env::var_os("SHOW").is_some(), edit);
    sim.schedule_plan();
    sim.run();
    if let Some(violation) = &sim.violation {
        panic!("seed {seed}, {nodes} nodes: {violation}");
    }
    sim
}

#[test]
fn poisonous_inputs_get_error_rows_after_few_deaths() {
    let jobs =
        [Operation::Infer("set.png".into(), 4, 1), Operation::Infer(shares::ROOT.into(), 4, 1)];
    for nodes in [1, 3, 5] {
        for job in &jobs {
            // Nodes return at once, and after 4.9 s.
            let runs = [3, 31].map(|seed| run_job(seed, nodes, job.clone()));
            let deaths = runs.map(|sim| sim.poison.deaths.values().sum::<u32>());
            assert!(deaths.iter().all(|count| (1..=4).contains(count)), "{job:?}: {deaths:?}");
        }
    }
}
