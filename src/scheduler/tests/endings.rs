//! Tests that every job ends, or says why not (P19 in `guarantees.md`). They cover failed reads,
//! lost files, and the reasons that a waiting job reports.

use dlc_protocol::client::Refusal;
use dlc_protocol::job::OutputSpec;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::scheduler::held::PartFailure;
use dlc_protocol::scheduler::task::TaskResult;
use dlc_protocol::scheduler::{JobControl, WorkerStatus};
use dlc_protocol::source::listing::Access;
use dlc_protocol::types::{Digest, JobId, Rng, Time};
use test_fixtures::{blob, inputs};

use super::sealing::{leader, page};
use super::{Leader, finish, node_id, prediction};
use crate::SchedulerOutput;
use crate::jobs::Inputs;

const JOB: JobId = JobId(0);
const NODES: &str = "abcd";
const INPUTS: u32 = 400;

/// Returns the leader of a job over a shared directory with the files `names`. The only page of its
/// listing is committed, but the leader has not loaded it yet.
fn listed(names: &[&str]) -> Leader {
    let mut leader = leader(Inputs::below("/data"), OutputSpec::default(), NODES, 4);
    leader.report_access('a', Access::Listable(Digest::of(b"")));
    let (_, request) = leader.take_list_request();
    leader.send_page(&request, &page(names, true));
    leader.commit_file();
    assert_eq!(leader.file_outputs.pop(), Some(SchedulerOutput::LoadPage(JOB, 0)));
    NODES.chars().for_each(|name| leader.report_access(name, Access::Ready));
    leader
}

fn running() -> Leader {
    let names = ["x"; INPUTS as usize];
    let mut leader = listed(&names);
    let files = page(&names, true).files.into();
    leader.scheduler.handle_page(leader.now, &leader.jobs, JOB, 0, Some(files));
    leader
}

impl Leader {
    fn seconds(&self) -> u64 {
        self.now.since(Time(0)).as_secs()
    }

    /// Lets each node finish a task every 100 ms, until the job has all rows or `seconds` have
    /// passed. `can_read` gets the node, the input and the time in seconds. Returns the number of
    /// reads.
    fn read_for(&mut self, seconds: u64, mut can_read: impl FnMut(char, u32, u64) -> bool) -> u32 {
        let end = self.seconds() + seconds;
        let mut reads = 0;
        while !self.job().is_final() && self.seconds() < end {
            self.wait(100);
            for name in NODES.chars() {
                let task = self.tasks.remove(&node_id(name));
                let Some(task) = task else { continue };
                let mut read = |input| match can_read(name, input, self.seconds()) {
                    true => (input, prediction("7")),
                    false => (input, Outcome::Unavailable("denied".into())),
                };
                let rows = Vec::from_iter(task.inputs.iter().map(|input| read(input.index)));
                reads += rows.len() as u32;
                let sources = [(JOB, Access::Ready)].into();
                let status = WorkerStatus { sources, ..self.next_status(name) };
                self.report(name, status, Some(TaskResult::new(task.id, rows, self.waited)));
            }
            for task in std::mem::take(&mut self.proposals).concat() {
                finish(&mut self.jobs, &task, self.now.millis());
            }
            // In a cluster, the nodes' periodic reports do this.
            self.scheduler.wake();
            self.drain();
        }
        reads
    }

    /// Returns the inputs with an error row, once the job has all rows.
    #[track_caller]
    fn error_rows(&self) -> Vec<u32> {
        assert!(self.job().is_final(), "{:?}", self.info().problem);
        let errors = self.job().rows.iter().filter(|(_, outcome)| outcome.is_error());
        errors.map(|(input, _)| *input).collect()
    }

    #[track_caller]
    pub(super) fn assert_problem(&self, text: &str) {
        let problem = self.info().problem;
        assert!(problem.as_ref().is_some_and(|problem| problem.contains(text)), "{problem:?}");
    }

    pub(super) fn apply_logged(&mut self) {
        let Some(SchedulerOutput::Log(command)) = self.file_outputs.pop() else {
            panic!("nothing to log");
        };
        self.file_outputs.clear();
        self.apply(command);
        self.drain();
    }
}

#[test]
fn dead_inputs_hold_up_no_other_and_cost_few_reads() {
    let mut leader = running();
    let is_alive = |_, input: u32, _| !input.is_multiple_of(10);
    let mut reads = leader.read_for(4, is_alive);
    assert_eq!(leader.job().row_count, 360);
    reads += leader.read_for(16, is_alive);
    assert_eq!(leader.error_rows(), Vec::from_iter((0..INPUTS).step_by(10)));
    assert!(reads < 2 * INPUTS, "{reads} reads");
}

#[test]
fn an_outage_costs_no_row_however_long_it_lasts() {
    let mut leader = running();
    let can_read = |_, input, second| input != 5 && !(1..600).contains(&second);
    let reads = leader.read_for(599, can_read);
    leader.assert_problem("cannot even read the inputs that job 0 has read before: denied");
    assert!(reads < 600 * 4 * 2 + INPUTS, "one recheck per node and second: {reads} reads");
    leader.read_for(30, can_read);
    assert_eq!(leader.error_rows(), [5]);
}

#[test]
fn a_new_leader_waits_for_the_end_of_an_outage_too() {
    let mut old = running();
    old.read_for(5, |_, input, _| input < 390);
    let mut leader = Leader::elected(old.jobs, NODES);
    let files = page(&["x"; INPUTS as usize], true).files.into();
    leader.scheduler.handle_page(leader.now, &leader.jobs, JOB, 0, Some(files));
    NODES.chars().for_each(|name| leader.report_access(name, Access::Ready));
    leader.read_for(300, |_, input, second| second >= 200 && input != 395);
    assert_eq!(leader.error_rows(), [395]);
}

#[test]
fn inputs_that_one_node_can_read_get_their_rows() {
    for reader in NODES.chars() {
        let mut leader = running();
        leader.read_for(60, |node, input, _| input < 100 || node == reader);
        assert_eq!(leader.error_rows(), [0_u32; 0]);
    }
}

#[test]
fn random_failures_and_a_short_partial_outage_cost_no_row() {
    let mut rng = Rng::new(0);
    let mut leader = running();
    leader.read_for(120, |_, _, _| !rng.chance(30));
    assert_eq!(leader.error_rows(), [0_u32; 0]);
    let mut leader = running();
    leader.read_for(60, |_, input, second| input < 200 || second > 11);
    assert_eq!(leader.error_rows(), [0_u32; 0]);
}

/// A control is an input that the job has read before. Nodes read it again to tell an unreadable
/// input from an outage.
#[test]
fn a_job_goes_on_if_all_its_controls_are_deleted() {
    let mut leader = running();
    leader.read_for(1, |_, _, _| true);
    let done = leader.job().next_without_row(0);
    leader.read_for(60, |_, input, second| second > 5 && input >= done && input != 399);
    assert_eq!(leader.error_rows(), [399]);
}

#[test]
fn a_job_that_has_never_read_an_input_ends_within_a_minute() {
    let mut leader = running();
    leader.read_for(30, |_, _, _| false);
    leader.assert_problem("some inputs cannot be read, and are tried again");
    leader.read_for(25, |_, _, _| false);
    assert_eq!(leader.error_rows().len(), INPUTS as usize);
}

#[test]
fn a_job_that_reads_nothing_leaves_other_jobs_their_share() {
    let mut leader = Leader::new(1_000, 1, "a");
    let failing = super::submit(&mut leader.jobs, 1_000, 1);
    let mut healthy_tasks = 0;
    for _ in 0..100 {
        leader.wait(100);
        if leader.tasks[&node_id('a')].job == failing {
            leader.finish_task('a', Outcome::Unavailable("overloaded".into()));
        } else {
            leader.succeed('a');
            healthy_tasks += 1;
        }
    }
    assert!(healthy_tasks >= 45, "{healthy_tasks} of 100");
}

#[test]
fn failures_are_batched_before_any_task_is_timed() {
    let mut leader = Leader::elected(super::one_job(100, 50), "a");
    leader.parallelism = 1;
    leader.report('a', leader.status(0), None);
    assert_eq!(leader.inputs('a').len(), 1);
    assert_eq!(leader.finish_task('a', Outcome::Unavailable("overloaded".into())).len(), 16);
}

#[test]
fn a_lost_page_is_listed_again_and_must_be_the_same() {
    for names in [["x", "y"], ["x", "z"]] {
        let mut leader = listed(&["x", "y"]);
        leader.lost.push(blob(9, 1));
        leader.scheduler.handle_page(leader.now, &leader.jobs, JOB, 0, None);
        leader.drain();
        let (_, request) = leader.take_list_request();
        assert_eq!((request.cursor.position.len(), &request.lost_inputs), (0, &Some(0..2)));
        leader.send_page(&request, &page(&names, false));
        if names == ["x", "y"] {
            assert_eq!(leader.inputs('a'), [0, 1]);
            continue;
        }
        leader.wait(30_000);
        leader.assert_problem("no live node has a replica of its list of inputs");
        leader.wait(40_000);
        leader.file_outputs.retain(|output| matches!(output, SchedulerOutput::Log(_)));
        assert!(leader.fail().contains("did not give the same files"));
    }
}

#[test]
fn a_job_fails_if_its_model_stays_lost() {
    let mut leader = Leader::elected(super::one_job(2, 1), "a");
    leader.lost.push(leader.job().model.weights.blob);
    leader.wait(50_000);
    leader.assert_problem("no live node has a replica of model `lenet`");
    assert_eq!(leader.file_outputs, []);
    leader.wait(20_000);
    assert!(leader.fail().contains("publish the model again"));
}

#[test]
fn a_job_without_progress_has_a_problem_unless_it_is_paused() {
    let mut leader = leader(inputs(1).into(), OutputSpec::embedding(), "a", 1);
    leader.wait(19_000);
    assert_eq!(leader.info().problem, None);
    leader.wait(1_000);
    leader.assert_problem("a task takes long");
    leader.succeed('a');
    for task in leader.proposals.concat() {
        super::finish(&mut leader.jobs, &task, leader.now.millis());
    }
    assert_eq!(leader.info().problem, None, "a row has just arrived");
    leader.wait(20_000);
    leader.assert_problem("no progress for over 20 s: a is still writing its rows");
    let failure = Err(PartFailure::Placement(Refusal::Rebuilding.to_string()));
    leader.scheduler.handle_part(leader.now, &leader.jobs, JOB, &super::node_id('a'), failure);
    leader.assert_problem(&Refusal::Rebuilding.to_string());
    leader.jobs.control(JOB, JobControl::Pause).unwrap();
    assert_eq!(leader.info().problem, None);
}
