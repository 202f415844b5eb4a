//! Tests of a worker that gets orders which no correct leader would give it in a script.

use std::time::Duration;

use dlc_messages::client::{Refusal, Reply};
use dlc_messages::model::ModelFiles;
use dlc_messages::scheduler::ModelPlacement;
use dlc_messages::scheduler::held::{HoldOrder, PartFailure, PartOrder, PartTarget, RowHead};
use dlc_messages::scheduler::leases::{Input, InputRef, LeaseUpdate, LeaseVersion};
use dlc_messages::scheduler::task::TaskResult;
use dlc_messages::scheduler::{Assignment, AssignmentId};
use dlc_messages::sdfs::Placement;
use dlc_messages::{FRAME_MAX, frame_size};
use dlc_types::input_result::{InputFailure, InputResult, limit_size};
use dlc_types::job::OutputSpec;
use dlc_types::outcome::{RESULT_BYTES_MAX, TEXT_MAX};
use dlc_types::{InputSet, JobId, LocatedBlob, Term, Time, View, WallTime};
use test_fixtures::{blob, inputs, model, node, row, upload};

use super::machine::part_order;
use super::{OrderAction, PartRequest, Worker, one_job, poll_report, prediction};

const JOB: JobId = JobId(0);
const INPUT: u32 = 4;
const MIB: usize = 1 << 20;

/// Returns a task with the input [`INPUT`], together with its lease.
fn assignment(term: u64, token: u64) -> Assignment {
    let file = inputs(1).remove(0);
    let head = RowHead {
        index: INPUT,
        file: file.name.to_string(),
        truth: None,
        kept: None,
        identity: None,
        upload_error: None,
    };
    let input = Input { head, content: InputRef::Stored(file), holders: Vec::new() };
    let lease = LeaseUpdate {
        job: JOB,
        version: LeaseVersion { term: Term(term), counter: 1 },
        inputs: InputSet::from(INPUT),
        described: vec![input.into()],
        reads: Vec::new(),
    };
    Assignment {
        id: AssignmentId { term: Term(term), counter: 1 },
        token,
        job: JOB,
        model: model("lenet").key(),
        output: OutputSpec::default(),
        parameters: None,
        lease: Some(lease),
        inputs: InputSet::from(INPUT),
        canary: None,
        canaries_wanted: 0,
        hold: None,
        upcoming: Vec::new(),
        isolates_decoder: false,
        is_closing: false,
    }
}

/// Returns a worker that has loaded the model `lenet`.
fn ready_worker() -> Worker {
    let mut worker = Worker::new(1, Vec::new());
    worker.models.handle_loaded(Time(0), model("lenet").key(), Ok(ModelPlacement::on("the CPU")));
    worker
}

/// Returns a worker that holds `result` for the input [`INPUT`].
fn worker_holding(result: InputResult) -> Worker {
    let mut worker = ready_worker();
    let hold = Some(HoldOrder { submitted: WallTime(0), drop_count: 0 });
    let assignment = Assignment { hold, ..assignment(1, 0) };
    let task = worker
        .accept(Time(0), &node("leader"), assignment, &View::default())
        .expect("the worker is idle");
    worker.handle_result(Time(0), TaskResult::new(task.id, vec![(INPUT, result)], Duration::ZERO));
    worker
}

/// Returns the order with this `number` to write a successful row of the input [`INPUT`].
fn order(number: u64) -> PartOrder {
    let inputs = InputSet::from(INPUT).into();
    let request =
        PartRequest { job: JOB, node: node("a"), inputs, errors: Vec::new(), staging: None };
    let format = one_job(1, 1).job(JOB).expect("the job was submitted").part_format();
    part_order(&request, &upload("part", blob(9, number), &[]), format)
}

/// Returns the failure with which `worker` answers `order` after this many `seconds`, if any.
fn failure(worker: &mut Worker, order: &PartOrder, seconds: u64) -> Option<PartFailure> {
    match worker.rows.handle_order(Time(0) + Duration::from_secs(seconds), order) {
        OrderAction::Reply(report) => report.result?.err(),
        OrderAction::Write(_) => None,
    }
}

#[test]
fn a_worker_offers_its_lease_to_a_new_leader_unless_the_log_was_rebuilt() {
    for (term, leases) in [(2, 1), (1 + Term::REBUILD_SKIP, 0)] {
        let mut worker = ready_worker();
        worker.handle_lease(&node("old"), assignment(1, 0).lease.unwrap());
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
        worker.accept(now, &leader, assignment(term, token), &View::default()).is_some()
    };
    assert!(!accepts(&mut worker, 5, 0), "the model is not loaded");
    let key = model("lenet").key();
    let result = Ok(ModelPlacement::on("the CPU"));
    worker.models.handle_loaded(now, key, result);
    assert!(!accepts(&mut worker, 5, 3), "wrong token");
    assert!(!accepts(&mut worker, 4, 0), "deposed");
    assert!(accepts(&mut worker, 5, 0));
    assert!(!accepts(&mut worker, 5, 0), "busy");
    let id = assignment(5, 0).id;
    let rows = vec![(INPUT, prediction("4").into())];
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

#[test]
fn a_failure_after_a_restart_does_not_stand_in_for_the_lost_result() {
    let mut worker = worker_holding(Err(InputFailure::Error("the mount is gone".into())));
    assert_eq!(failure(&mut worker, &order(1), 0), Some(PartFailure::RowsLost(order(1).inputs)));
}

#[test]
fn a_destination_that_hangs_fails_its_order_and_gets_no_second_thread() {
    let mut worker = worker_holding(prediction("4").into());
    assert_eq!(failure(&mut worker, &order(1), 0), None);
    assert_eq!(failure(&mut worker, &order(1), 44), None);
    for order in [order(1), order(2)] {
        assert!(matches!(failure(&mut worker, &order, 45), Some(PartFailure::Destination(_))));
    }
}

#[test]
fn nothing_is_cut_without_a_trace() {
    let mut results =
        [row(vec![1; RESULT_BYTES_MAX + 1]).into(), Err(InputFailure::Error("é".repeat(MIB)))];
    results.iter_mut().for_each(limit_size);
    let [Err(too_large), Err(too_long)] = &results else { panic!("{results:?}") };
    let (too_large, too_long) = (too_large.reason(), too_long.reason());
    assert!(too_large.contains("4194305 bytes"), "{too_large}");
    assert!(too_long.len() <= TEXT_MAX && too_long.ends_with("[...]"), "{too_long}");
}

#[test]
fn an_upload_gets_more_time_than_a_destination_unless_its_job_is_aborted() {
    let placement = Placement { blob: blob(9, 1), targets: Vec::new(), replicas: 1 };
    let upload = PartOrder { target: PartTarget::Sdfs(placement), ..order(1) };
    let mut worker = worker_holding(prediction("4").into());
    assert_eq!(failure(&mut worker, &upload, 0), None);
    assert_eq!(failure(&mut worker, &upload, 500), None);
    let aborted = PartOrder { is_aborted: true, ..upload.clone() };
    assert!(matches!(failure(&mut worker, &aborted, 500), Some(PartFailure::Upload(_))));
    assert!(matches!(failure(&mut worker, &upload, 600), Some(PartFailure::Upload(_))));
}

/// After a `rebuild`, another job may get the same id.
#[test]
fn the_rows_of_an_earlier_job_with_the_same_id_are_never_written() {
    let mut worker = worker_holding(prediction("4").into());
    worker.rows.begin_task(JOB, &HoldOrder { submitted: WallTime(1), drop_count: 0 });
    assert_eq!(failure(&mut worker, &order(1), 0), Some(PartFailure::RowsLost(order(1).inputs)));
}

#[test]
fn a_worker_shows_only_the_rows_that_the_log_has_accepted() {
    let worker = worker_holding(prediction("4").into());
    let jobs = one_job(9, 1);
    assert_eq!(worker.rows.last_rows(jobs.job(JOB).unwrap(), &node("a"), u32::MAX, 9), []);
}

#[test]
fn a_repeated_result_does_not_allow_another_task() {
    let mut worker = worker_holding(prediction("4").into());
    worker.handle_result(Time(0), TaskResult::new(assignment(1, 0).id, Vec::new(), Duration::ZERO));
    assert_eq!(poll_report(&mut worker, Time(0)).unwrap().1.status.token, 1);
}

#[test]
fn a_report_fits_into_a_frame_however_large_its_failed_inputs_are() {
    let mut assignment = Assignment { inputs: (0..20).into(), ..assignment(1, 0) };
    let lease = assignment.lease.as_mut().unwrap();
    let template = lease.described.remove(0);
    lease.inputs = assignment.inputs.clone();
    for index in 0..20 {
        let head = RowHead { index, file: "x".repeat(MIB), ..template.head.clone() };
        lease.described.push(Input { head, ..Input::clone(&template) }.into());
    }
    let mut worker = ready_worker();
    let task = worker.accept(Time(0), &node("leader"), assignment, &View::default()).unwrap();
    let rows = (0..20).map(|index| (index, Err(InputFailure::Error("bad".into())))).collect();
    let mut result = TaskResult::new(task.id, rows, Duration::ZERO);
    // Only a canary is not among the task's inputs, and its row does not count.
    result.warnings.insert(99, "the canary is odd".into());
    worker.handle_result(Time(0), result);
    let (_, report) = poll_report(&mut worker, Time(0)).unwrap();
    assert!(frame_size(&report) < FRAME_MAX);
    let result = report.result.unwrap();
    assert!(result.failures.len() == 4 && result.warnings.is_empty());
}

#[test]
fn a_job_whose_model_has_left_sdfs_reports_that() {
    let mut worker = Worker::new(1, Vec::new());
    worker.handle_leader(Term(1), Some(node("leader")));
    assert!(worker.models.next_load(Time(0), &one_job(1, 1), |_| None).is_none());
    let status = poll_report(&mut worker, Time(0)).unwrap().1.status;
    assert!(status.failed_models[&model("lenet").key()].reason().contains("no longer in SDFS"));
}

#[test]
fn the_trials_of_models_are_bounded() {
    let mut worker = Worker::new(1, Vec::new());
    let file = LocatedBlob { blob: inputs(1).remove(0), holders: Vec::new() };
    let mut replies = (0..17).map(|number| {
        let key = model(&format!("m{number}")).key();
        let weights = file.clone();
        let files =
            ModelFiles { key, manifest: file.clone(), weights, further_weights: Vec::new() };
        worker.models.try_model(Time(0), files)
    });
    assert_eq!(replies.position(|reply| reply == Reply::Refused(Refusal::Busy)), Some(16));
}
