//! Message-level unit tests of the scheduler, the worker and the fairness bound.
//!
//! `Leader::new(8, 2, "ab")` runs a job of 8 inputs with a batch size of 2 on the nodes `a` and
//! `b`. `succeed` finishes a node's task, and returns the inputs of its next task. `status` takes
//! the worker's *token*, a count of its results whose upper 32 bits rise when the node restarts. A
//! node *isolates* when it decodes in subprocesses, because an input may have crashed a node.

mod cluster;
mod endings;
mod estimates;
mod harness;
mod held_rows;
mod jobs;
mod leader;
mod lockstep;
mod scripts;
mod sealing;
mod shards;
mod sizes;
mod transcript;
mod writers;

use std::time::Duration;

use dlc_protocol::job::{JobSpec, OutputSpec};
use dlc_protocol::outcome::Outcome;
use dlc_protocol::scheduler::input_set::InputSet;
use dlc_protocol::scheduler::leases::{LeaseUpdate, LeaseVersion};
use dlc_protocol::scheduler::task::TaskResult;
use dlc_protocol::scheduler::{
    Assignment, AssignmentId, FinishedTask, HeldByTask, JobControl, LoadFailure, LoggedRow,
    SchedulerMessage, WorkerReport,
};
use dlc_protocol::types::{JobId, NodeId, Rng, Term, Time, WallTime};
use test_fixtures::{inputs, model, node, row};

use self::leader::Leader;
use super::fairness::StrideState;
use super::jobs::Jobs;
use super::worker::Worker;
use crate::jobs::Inputs;
use crate::pages::Pages;
use crate::worker::WorkerOutput;

pub(crate) fn prediction(label: &str) -> Outcome {
    row(format!("{label} 0.25"))
}

pub(crate) fn finished(job: u64, elapsed: Duration, rows: Vec<(u32, Outcome)>) -> FinishedTask {
    FinishedTask {
        choice: None,
        job: JobId(job),
        node: node("n0"),
        elapsed: elapsed.as_nanos() as u64,
        stages: Default::default(),
        warnings: Default::default(),
        rows: rows.into_iter().map(|(input, outcome)| (input, LoggedRow::Small(outcome))).collect(),
        canaries: Vec::new(),
        held: HeldByTask::default(),
    }
}

/// Records the rows of `task` at an uptime of `millis` milliseconds.
pub(crate) fn finish(jobs: &mut Jobs, task: &FinishedTask, millis: u64) -> u64 {
    jobs.uptime = Duration::from_millis(millis);
    jobs.record_rows(task)
}

pub(crate) fn one_job(count: u32, batch: u32) -> Jobs {
    let mut jobs = Jobs::default();
    jobs.publish(model("lenet"));
    submit(&mut jobs, count, batch);
    jobs
}

fn submit(jobs: &mut Jobs, count: u32, batch: u32) -> JobId {
    start(jobs, JobSpec { batch_size: Some(batch), ..spec("lenet") }, inputs(count).into())
}

/// Describes an ordinary job of the model `name`.
pub(crate) fn spec(name: &str) -> JobSpec {
    JobSpec::new(model(name).key(), "")
}

/// Starts a job of the model that `spec` names.
pub(crate) fn start(jobs: &mut Jobs, spec: JobSpec, inputs: Inputs) -> JobId {
    let model = model(spec.model.name.as_str());
    jobs.submit(spec, model, inputs, WallTime(0))
}

// Fairness.

#[test]
fn passes_are_compared_by_weight_and_exactly() {
    // The arguments are the batch size, the weight and the queries served so far. A job's pass is
    // its virtual time in stride scheduling.
    let mut light = StrideState::new(3, 1, 0);
    let mut heavy = StrideState::new(3, 3, 0);
    light.record_dispatch(1);
    heavy.record_dispatch(2);
    assert!(heavy.pass < light.pass, "2/3 is less than 1");
    heavy.record_dispatch(1);
    assert_eq!(heavy.pass, light.pass);
    // Floats with 53 bits cannot distinguish these two.
    let mut large = StrideState::new(1, 7, 0);
    large.record_dispatch((1 << 60) + 1);
    let mut larger = StrideState::new(1, 7, 0);
    larger.record_dispatch((1 << 60) + 2);
    assert!(large.pass < larger.pass);
}

#[test]
fn fairness_bound_holds_for_random_histories() {
    for seed in 0..300 {
        let mut rng = Rng::new(seed);
        let mut states: Vec<StrideState> = Vec::new();
        for _ in 0..400 {
            let smallest = |states: &[StrideState]| {
                let best = states.iter().enumerate().min_by_key(|(_, state)| state.pass);
                best.map(|(number, _)| number)
            };
            match (rng.below(20), smallest(&states)) {
                (0, found) if states.len() < 5 => {
                    let batch = 1 + rng.below(64) as u32;
                    let weight = 1 + rng.below(7) as u32;
                    let mut state = StrideState::new(batch, weight, rng.below(1_000));
                    state.enter(found.map(|number| &states[number]));
                    states.push(state);
                }
                (1 | 2, Some(_)) => {
                    let number = rng.below(states.len() as u64) as usize;
                    let served = states[number].served + rng.below(50);
                    states[number].set_served(served.saturating_sub(25));
                }
                (_, Some(number)) => {
                    let queries = 1 + rng.below(states[number].batch.into());
                    states[number].record_dispatch(queries);
                }
                _ => {}
            }
            for ahead in &states {
                for behind in &states {
                    assert!(ahead.is_within_bound(behind), "seed {seed}: {states:?}");
                }
            }
        }
    }
}

#[test]
fn the_bound_is_one_batch_without_failures() {
    let mut ahead = StrideState::new(4, 2, 0);
    let behind = StrideState::new(4, 2, 0);
    ahead.record_dispatch(4);
    assert!(ahead.is_within_bound(&behind));
    ahead.record_dispatch(1);
    assert!(!ahead.is_within_bound(&behind));
}

// The worker.

/// Returns a task of job 0, together with the lease of its `indexes`.
fn assignment(term: u64, token: u64, indexes: &[u32]) -> Assignment {
    let inputs = InputSet::from_iter(indexes.iter().copied());
    let jobs = one_job(10, 1);
    let job = jobs.job(JobId(0)).expect("submitted");
    let lease = LeaseUpdate {
        job: job.id,
        version: LeaseVersion { term: Term(term), counter: 1 },
        inputs: inputs.clone(),
        described: Pages::default().describe(job, &inputs),
        reads: Vec::new(),
    };
    Assignment {
        id: AssignmentId { term: Term(term), counter: 1 },
        token,
        job: job.id,
        model: job.model.key(),
        output: OutputSpec::default(),
        parameters: None,
        lease: Some(lease),
        inputs,
        canary: None,
        canaries_wanted: 0,
        hold: None,
        upcoming: Vec::new(),
        isolates_decoder: false,
    }
}

/// Returns a worker that has loaded the model `lenet`.
fn ready_worker(parallelism: u16) -> Worker {
    let mut worker = Worker::new(parallelism, vec!["/data".into()]);
    worker.models.handle_loaded(Time(0), model("lenet").key(), Ok("the CPU".into()));
    worker
}

/// Returns the next report of `worker` with its receiver, if a report is due.
pub(crate) fn poll_report(worker: &mut Worker, now: Time) -> Option<(NodeId, WorkerReport)> {
    match worker.poll_output(now)? {
        WorkerOutput::Send(to, SchedulerMessage::WorkerReport(report)) => Some((to, *report)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_worker_offers_its_lease_to_a_new_leader_unless_the_log_was_rebuilt() {
    for (term, leases) in [(2, 1), (1 + Term::REBUILD_SKIP, 0)] {
        let mut worker = ready_worker(1);
        worker.handle_lease(&node("old"), assignment(1, 0, &[4]).lease.unwrap());
        worker.handle_leader(Term(term), Some(node("new")));
        assert_eq!(poll_report(&mut worker, Time(0)).unwrap().1.leases.len(), leases);
    }
}

#[test]
fn a_worker_takes_one_task_from_the_newest_leader_and_reports_its_result_once() {
    let mut worker = Worker::new(1, Vec::new());
    let now = Time(1);
    let leader = node("leader");
    worker.handle_leader(Term(5), Some(leader.clone()));
    let accepts = |worker: &mut Worker, term, token| {
        worker.accept(now, &leader, assignment(term, token, &[4])).is_some()
    };
    assert!(!accepts(&mut worker, 5, 0), "the model is not loaded");
    let key = model("lenet").key();
    let result = Ok("the CPU".into());
    worker.models.handle_loaded(now, key, result);
    assert!(!accepts(&mut worker, 5, 3), "wrong token");
    assert!(!accepts(&mut worker, 4, 0), "deposed");
    assert!(accepts(&mut worker, 5, 0));
    assert!(!accepts(&mut worker, 5, 0), "busy");
    let id = assignment(5, 0, &[4]).id;
    let rows = vec![(4, prediction("4"))];
    let waited = Duration::ZERO;
    worker.handle_result(Time(0), TaskResult::new(id, rows, waited));
    assert!(!accepts(&mut worker, 5, 0), "finished");
    let report = |worker: &mut Worker, now| {
        let (to, report) = poll_report(worker, now)?;
        Some((to, report.status.token, report.result.is_some()))
    };
    assert_eq!(report(&mut worker, now), Some((leader.clone(), 1, true)));
    assert_eq!(report(&mut worker, now), None);
    let due = worker.poll_timeout().unwrap();
    assert_eq!(report(&mut worker, due), Some((leader.clone(), 1, false)));
    worker.handle_leader(Term(6), Some(node("next")));
    assert_eq!(report(&mut worker, due), Some((node("next"), 1, false)));
}

// The scheduler.

fn node_id(name: char) -> NodeId {
    // Tests of large clusters use non-ASCII characters, which are not valid in a node name.
    node(&if name.is_ascii() { name.to_string() } else { format!("n{}", u32::from(name)) })
}

const NO_INPUTS: [u32; 0] = [];

#[test]
fn new_leader_waits_for_reports_and_skips_running_inputs() {
    let mut leader = Leader::elected(Jobs::default(), "abc");
    leader.report_running('a', &[0, 1]);
    submit(&mut leader.jobs, 6, 2);
    leader.report('b', leader.status(0), None);
    leader.report_running('c', &[2, 3]);
    assert_eq!(leader.inputs('b'), [4, 5]);
}

#[test]
fn silent_node_delays_a_new_leader_only_for_the_grace_period() {
    let mut leader = Leader::elected(one_job(6, 2), "ab");
    leader.report('a', leader.status(0), None);
    leader.wait(200);
    assert_eq!(leader.inputs('a'), [0, 1]);
}

#[test]
fn task_duration_is_bounded_for_large_batches() {
    let mut leader = Leader::elected(one_job(1_000, 500), "a");
    leader.parallelism = 4;
    leader.report('a', leader.status(0), None);
    assert_eq!(leader.inputs('a').len(), 4, "nothing is measured yet");
    assert_eq!(leader.prefetches('a').len(), 8);
    leader.wait(80);
    assert_eq!(leader.succeed('a').len(), 48, "one second of work, in whole rounds");
}

#[test]
fn new_job_is_served_before_a_running_one() {
    let mut leader = Leader::new(100, 2, "a");
    let short = submit(&mut leader.jobs, 1, 1);
    leader.succeed('a');
    assert_eq!(leader.tasks[&node_id('a')].job, short);
}

#[test]
fn assignment_is_resent_until_confirmed() {
    let mut leader = Leader::new(4, 2, "a");
    // A status from before the assignment arrived changes nothing.
    leader.report('a', leader.status(0), None);
    leader.wait(750);
    assert_eq!((leader.sent, leader.inputs('a')), (2, vec![0, 1]));
    leader.report_running('a', &[0, 1]);
    leader.wait(5_000);
    assert_eq!(leader.sent, 2);
}

#[test]
fn results_are_batched_and_the_last_are_proposed_immediately() {
    let mut leader = Leader::new(5, 2, "a");
    leader.wait(3);
    assert_eq!(leader.succeed('a'), [2, 3]);
    leader.wait(4);
    assert_eq!(leader.succeed('a'), [4]);
    leader.wait(6);
    leader.succeed('a');
    let millis =
        |tasks: &Vec<FinishedTask>| tasks.iter().map(|task| task.elapsed / 1_000_000).collect();
    let proposed: Vec<Vec<u64>> = leader.proposals.iter().map(millis).collect();
    assert_eq!(proposed, [vec![3, 4], vec![6]]);
}

#[test]
fn a_node_decodes_the_next_inputs_of_its_lease_ahead_and_each_only_once() {
    let mut leader = Leader::new(100, 2, "ab");
    assert_eq!([leader.inputs('a'), leader.inputs('b')], [[0, 1], [10, 11]]);
    assert_eq!([leader.prefetches('a'), leader.prefetches('b')], [[2, 3, 4, 5], [12, 13, 14, 15]]);
    assert_eq!([leader.succeed('b'), leader.prefetches('b')], [[12, 13], [16, 17]]);
    // The lease of a dead node is granted before any later input.
    leader.set_members("b", true);
    assert_eq!([leader.succeed('b'), leader.succeed('b')], [[14, 15], [0, 1]]);
}

#[test]
fn no_node_prefetches_inputs_that_other_nodes_get_first() {
    for (count, has_prefetches) in [(16, false), (18, true)] {
        let tasks = Leader::new(count, 2, "abcdef").tasks;
        assert_eq!(
            tasks.values().any(|task| task.prefetches.iter().any(|next| !next.inputs.is_empty())),
            has_prefetches
        );
    }
}

#[test]
fn local_inputs_are_preferred_without_starvation() {
    let mut leader = Leader::elected(one_job(1_500, 1), "a");
    leader.held_from = 1;
    leader.report('a', leader.status(0), None);
    assert_eq!(leader.inputs('a'), [1], "input 0 is not local");
    assert!((0..1_024).any(|_| leader.succeed('a') == [0]));
}

#[test]
fn assigned_nodes_are_those_of_the_last_ten_seconds() {
    let scheduler = Leader::new(9, 1, "ab").scheduler;
    let recent =
        |seconds| scheduler.assigned_recently(JobId(0), Time(0) + Duration::from_secs(seconds));
    assert_eq!((recent(9).len(), recent(10).len()), (2, 0));
}

#[test]
fn assigned_nodes_do_not_include_a_removed_node() {
    for died in [false, true] {
        let mut leader = Leader::new(9, 1, "ab");
        leader.set_members("b", died);
        assert_eq!(leader.stats(0).assigned_nodes, [node_id('b')]);
    }
}

#[test]
fn jobs_that_progress_equally_show_equal_rates_just_after_the_second_one_starts() {
    let mut leader = Leader::new(10_000, 5, "ab");
    leader.work_for(Duration::from_secs(12));
    assert_eq!(leader.stats(0).rate_10s.round(), 100.0);
    let before = leader.stats(0).count;
    submit(&mut leader.jobs, 10_000, 5);
    leader.drain();
    for second in 1..=12 {
        leader.work_for(Duration::from_secs(1));
        let old = leader.stats(0);
        let new = leader.stats(1);
        // Both nodes were running a task of the old job when the new one started.
        assert!((old.count - before).abs_diff(new.count) <= 10);
        for rate in [old.rate_10s, new.rate_10s] {
            assert!((rate - 50.0).abs() <= 1.0 + 10.0 / f64::from(second), "{old:?}, {new:?}");
        }
    }
}

#[test]
fn inputs_without_a_result_are_requeued_first_and_isolated_if_their_node_died() {
    for died in [false, true] {
        let mut leader = Leader::new(8, 2, "ab");
        leader.set_members("b", died);
        assert_eq!(leader.succeed('a'), NO_INPUTS, "it is not a member");
        assert_eq!(leader.succeed('b'), [0, 1]);
        assert_eq!(leader.isolates('b'), died);
    }
    let mut leader = Leader::new(4, 2, "a");
    leader.report('a', leader.status(1 << 32), None);
    assert_eq!((leader.sent, leader.inputs('a')), (2, vec![0, 1]));
    assert!(leader.isolates('a'), "the node has restarted");
}

#[test]
fn no_number_of_deaths_gives_an_input_an_error_row() {
    let mut leader = Leader::new(1, 1, "a");
    for incarnation in 1..100 {
        leader.report('a', leader.status(incarnation << 32), None);
    }
    leader.succeed('a');
    assert_eq!(leader.rows(), [(0, LoggedRow::Small(prediction("0")))]);
}

#[test]
fn suspicion_expires_however_many_nodes_have_died() {
    let mut leader = Leader::new(2_000, 5, "ab");
    for incarnation in 1..4 {
        leader.report('b', leader.status(incarnation << 32), None);
        assert_eq!([leader.isolates('a'), leader.isolates('b')], [false, true]);
        leader.work_for(Duration::from_secs(2));
        assert_eq!([leader.isolates('a'), leader.isolates('b')], [false, false]);
    }
}

#[test]
fn only_a_suspect_that_may_have_crashed_its_decoder_prolongs_the_isolation() {
    for (outcome, is_prolonged) in
        [(Outcome::Error("crashes".into()), true), (Outcome::Undecodable("empty".into()), false)]
    {
        let mut leader = Leader::new(2_000, 5, "ab");
        leader.report('b', leader.status(1 << 32), None);
        leader.finish_task('b', outcome);
        leader.work_for(Duration::from_secs(3));
        assert_eq!(leader.isolates('a'), is_prolonged);
    }
}

#[test]
fn after_a_takeover_a_paused_job_does_not_isolate_other_jobs() {
    let mut leader = Leader::elected(one_job(100, 2), "a");
    leader.scheduler.handle_takeover(&leader.jobs);
    leader.report('a', leader.status(0), None);
    assert!(leader.isolates('a'));
    leader.jobs.control(JobId(0), JobControl::Pause).unwrap();
    let other = submit(&mut leader.jobs, 100, 2);
    leader.succeed('a');
    assert_eq!((leader.tasks[&node_id('a')].job, leader.isolates('a')), (other, false));
}

#[test]
fn a_speculative_or_late_task_is_repeated_in_isolation() {
    let mut leader = Leader::new(4, 2, "ab");
    leader.wait(100);
    leader.succeed('b');
    leader.wait(100);
    assert_eq!([leader.isolates('a'), leader.isolates('b')], [false, true]);

    let mut leader = Leader::new(100, 2, "ab");
    while leader.succeed('b') != [0, 1] {
        assert!(!leader.isolates('b'));
        leader.wait(1_000);
    }
    assert!(leader.isolates('b'));
}

#[test]
fn failed_input_is_retried_once_preferably_on_another_node() {
    let error = Outcome::Error("truncated".into());
    for (nodes, second) in [("ab", 'b'), ("a", 'a')] {
        let mut leader = Leader::new(1, 1, nodes);
        leader.finish_task('a', error.clone());
        assert_eq!(leader.rows(), []);
        leader.finish_task(second, error.clone());
        assert_eq!(leader.rows(), [(0, LoggedRow::Small(error.clone()))]);
    }
}

#[test]
fn failed_inputs_are_retried_within_an_ordinary_task() {
    for error in [Outcome::Error("it is NaN".into()), Outcome::Undecodable("it is empty".into())] {
        let mut leader = Leader::new(2, 2, "a");
        assert_eq!(leader.finish_task('a', error.clone()), [0, 1]);
        assert_eq!(leader.rows(), []);
        assert_eq!(leader.finish_task('a', error), NO_INPUTS);
        assert_eq!(leader.rows().len(), 2);
    }
}

#[test]
fn a_stored_input_waits_a_minute_for_a_node_with_a_replica() {
    let mut leader = Leader::new(2, 1, "a");
    let unread = Outcome::Unavailable("no replica".into());
    assert_eq!(leader.finish_task('a', unread.clone()), [1], "the other inputs proceed");
    assert_eq!(leader.succeed('a'), NO_INPUTS);
    leader.wait(100);
    leader.jobs.record_rows(&leader.proposals[0][0]);
    while leader.rows().len() == 1 {
        leader.wait(1_000);
        if let Some(task) = leader.tasks.remove(&node_id('a')) {
            let rows = vec![(0, unread.clone()), (1, prediction("control"))];
            let result = TaskResult::new(task.id, rows, Duration::ZERO);
            leader.report('a', leader.next_status('a'), Some(result));
        }
        assert!(leader.now.millis() < 63_000);
    }
    assert!(leader.now.millis() >= 60_000);
    assert_eq!(leader.rows()[1], (0, LoggedRow::Small(Outcome::Error("no replica".into()))));
}

#[test]
fn late_task_is_reassigned_and_its_node_stays_busy() {
    let mut leader = Leader::new(100, 2, "ab");
    leader.report_running('a', &[0, 1]);
    leader.wait(1_000);
    leader.succeed('b');
    leader.wait(8_999);
    assert_eq!(leader.warnings(), "");
    leader.wait(1);
    assert!(leader.warnings().starts_with("a has made no progress for 10 s"));
    assert_eq!(leader.succeed('b'), [14, 15], "its lease is long enough for this task");
    assert_eq!([leader.succeed('b'), leader.inputs('a')], [[0, 1], [0, 1]]);
}

#[test]
fn status_reports_nodes_that_wait_for_files_or_lack_the_model() {
    let mut leader = Leader::new(100, 2, "a");
    for (waited, is_reported) in [(400, false), (500, false), (900, true), (0, false)] {
        leader.waited = Duration::from_millis(waited);
        leader.wait(1_000);
        leader.succeed('a');
        assert_eq!(leader.warnings().starts_with("a waits for files"), is_reported);
    }
    let mut status = leader.status(9);
    let failure = LoadFailure::Refused("no memory".into());
    status.models = [].into();
    status.failed_models = [(model("lenet").key(), failure)].into();
    leader.report('a', status, None);
    assert_eq!(leader.warnings(), "a cannot load model `lenet`: no memory");
}

#[test]
fn one_free_node_speculatively_runs_a_straggling_task() {
    let mut leader = Leader::new(3, 1, "abc");
    leader.wait(100);
    assert_eq!([leader.succeed('b'), leader.succeed('c')], [NO_INPUTS; 2]);
    leader.wait(99);
    assert_eq!(leader.inputs('b'), NO_INPUTS, "too early to speculate");
    leader.wait(1);
    assert_eq!(leader.inputs('b'), [0]);
    leader.wait(5_000);
    assert_eq!(leader.inputs('c'), NO_INPUTS, "two nodes at most");
    leader.finish_task('b', prediction("first"));
    leader.finish_task('a', prediction("second"));
    leader.wait(10);
    assert_eq!(leader.rows()[2..], [(0, LoggedRow::Small(prediction("first")))]);
}

#[test]
fn a_task_may_be_reported_before_a_new_leader_has_applied_its_inputs() {
    let mut leader = Leader::elected(Jobs::default(), "ab");

    leader.report_running('a', &[0]);
    submit(&mut leader.jobs, 2, 1);
    leader.report('b', leader.status(0), None);
    assert_eq!(leader.inputs('b'), [1]);
}
