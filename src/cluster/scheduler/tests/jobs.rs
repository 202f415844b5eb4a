//! Tests of the job state machine: rows, statistics, published models and history.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use dlc_messages::client::{JobStats, JobStatus, Refusal};
use dlc_messages::results::LoggedPart;
use dlc_messages::scheduler::splits::{LoggedSplit, SplitContent};
use dlc_messages::scheduler::writer::WriterEvent;
use dlc_messages::scheduler::{FinishedTask, HeldByTask, JobControl, LoggedRow};
use dlc_types::job::{JobSpec, OutputSpec};
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::outcome::Outcome;
use dlc_types::part_format::PartKind;
use dlc_types::parts::{Opened, PartsSummary, RunSummary};
use dlc_types::source::listing::{Cursor, CursorId, Findings};
use dlc_types::source::omissions::Tally;
use dlc_types::source::selection::Selection;
use dlc_types::{Digest, JobId, Time, UploadedFile, WallTime};
use test_fixtures::{blob, inputs, model, model_name, node};

use super::cluster::table_job;
use super::{one_job, prediction, spec, start};
use crate::leader::proposals::Proposals;
use crate::state::{Inputs, Jobs, MODELS_MAX, StoredInputs, UNFINISHED_INPUTS_MAX};

fn finished(job: u64, elapsed: Duration, rows: Vec<(u32, Outcome)>) -> FinishedTask {
    FinishedTask {
        choice: None,
        usage: None,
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
fn finish(jobs: &mut Jobs, task: &FinishedTask, millis: u64) -> u64 {
    jobs.uptime = Duration::from_millis(millis);
    jobs.record_rows(task)
}

fn logged_part(range: Range<u32>) -> LoggedPart {
    LoggedPart {
        job: JobId(0),
        file: UploadedFile { blob: inputs(1).remove(0), replicas: Vec::new() },
        inputs: vec![range],
        errors: Tally::default(),
        accuracy: Accuracy::default(),
        kind: PartKind::Stored,
    }
}

/// Returns the statistics of the first job at an uptime of `now` milliseconds.
fn stats(jobs: &Jobs, now: u64) -> JobStats {
    jobs.job(JobId(0)).unwrap().stats(Duration::from_millis(now), Default::default())
}

/// Returns the rows of the first job that the Raft log has recorded and no Parquet part has yet.
fn outcomes(jobs: &Jobs) -> Vec<Outcome> {
    jobs.job(JobId(0)).unwrap().rows.values().cloned().collect()
}

/// Allows an error of half a histogram bin, which is 0.8 % wide.
fn assert_percentile(actual: f64, exact: f64) {
    assert!((actual / exact - 1.0).abs() < 0.004, "{actual} is not {exact}");
}

#[test]
fn first_applied_row_of_an_input_wins() {
    let mut jobs = one_job(3, 2);
    let second = Duration::from_secs(1);
    let first = finished(0, second, vec![(0, prediction("a")), (1, prediction("b"))]);
    assert_eq!(finish(&mut jobs, &first, 1_000), 2);
    let again =
        finished(0, second, vec![(1, prediction("c")), (2, prediction("d")), (9, prediction("x"))]);
    assert_eq!(finish(&mut jobs, &again, 2_000), 1);
    assert_eq!(finish(&mut jobs, &again, 3_000), 0);
    assert_eq!(finish(&mut jobs, &finished(7, second, vec![(0, prediction("a"))]), 0), 0);
    assert_eq!(outcomes(&jobs), [prediction("a"), prediction("b"), prediction("d")]);
    assert!(jobs.job(JobId(0)).unwrap().is_done_computing());
    assert_eq!(stats(&jobs, 9_000).count, 3);
}

#[test]
fn the_beginning_of_a_row_is_logged_only_until_the_job_knows_it() {
    let mut jobs = one_job(3, 1);
    let long = prediction(&"tench, Tinca tinca".repeat(9));
    let mut sizes = Vec::new();
    for (input, outcome) in (0..).zip([prediction("other"), long.clone(), long.clone()]) {
        let row = jobs.job(JobId(0)).unwrap().prefixes.compress(&outcome);
        sizes.push(dlc_types::encode(&row).len());
        jobs.record_rows(&FinishedTask {
            rows: vec![(input, row)],
            ..finished(0, Duration::ZERO, Vec::new())
        });
    }
    // The second time, an index into the job's dictionary of prefixes replaces the long label.
    assert!(sizes[1] > 100 && sizes[2] == 12, "{sizes:?}");
    assert_eq!(outcomes(&jobs)[2], long);
}

#[test]
fn a_standby_knows_the_nodes_of_a_job_from_the_log() {
    let mut jobs = one_job(9, 1);
    for (input, name, millis) in [(0, "old", 1_000), (1, "a", 8_000), (2, "b", 9_000)] {
        let task = finished(0, Duration::from_secs(1), vec![(input, prediction("0"))]);
        finish(&mut jobs, &FinishedTask { node: node(name), ..task }, millis);
    }
    let restored: Jobs = dlc_types::decode(&dlc_types::encode(&jobs)).unwrap();
    assert_eq!(stats(&restored, 12_000).assigned_nodes, [node("a"), node("b")]);
}

#[test]
fn query_latency_is_the_latency_of_its_task() {
    let mut jobs = one_job(10, 2);
    for (number, millis) in [13_404u64, 1_182, 1_182, 1_812, 1_180].iter().enumerate() {
        let first = number as u32 * 2;
        let rows = vec![(first, prediction("0")), (first + 1, prediction("0"))];
        let task = finished(0, Duration::from_millis(*millis), rows);
        finish(&mut jobs, &task, 4_000 * (number as u64 + 1));
    }
    let job = jobs.job(JobId(0)).unwrap();
    let second = Duration::from_secs;
    let stats = job.stats(second(999), [node("n0")].into());
    let assert_near = |a: f64, b: f64| assert!((a - b).abs() < 1e-6, "{a} is not {b}");
    assert_near(stats.mean, 3.752);
    assert_percentile(stats.p25, 1.182);
    assert_percentile(stats.p75, 1.812);
    assert_percentile(stats.p99, 13.404);
    assert_near(
        stats.std,
        ((9.652f64.powi(2) + 2.0 * 2.57f64.powi(2) + 1.94f64.powi(2) + 2.572f64.powi(2)) / 5.0)
            .sqrt(),
    );
    assert_near(stats.rate_total, 10.0 / 20.0);
    assert_near(stats.rate_10s, 0.0);
    assert!(stats.assigned_nodes.is_empty(), "it has all its rows");
    assert_near(job.stats(second(20), Default::default()).rate_10s, 0.6);
    let mut jobs = one_job(10, 2);
    let rows = vec![(0, prediction("0")), (1, prediction("0"))];
    finish(&mut jobs, &finished(0, Duration::ZERO, rows), 1_000);
    let young = jobs.job(JobId(0)).unwrap();
    // The window begins with the first task, and not with the submission.
    assert_near(young.stats(second(4), Default::default()).rate_10s, 2.0 / 3.0);
}

#[test]
fn percentiles_interpolate_between_samples() {
    let mut jobs = one_job(3, 1);
    let ms = Duration::from_millis;
    finish(&mut jobs, &finished(0, ms(100), vec![(0, prediction("0"))]), 5);
    let one = stats(&jobs, 5);
    assert_eq!((one.mean, one.std, one.p25, one.p99), (0.1, 0.0, 0.1, 0.1));
    finish(&mut jobs, &finished(0, ms(200), vec![(1, prediction("0"))]), 6);
    let two = stats(&jobs, 6);
    assert_percentile(two.p75, 0.175);
    assert_percentile(two.p99, 0.199);
}

#[test]
fn latency_histogram_stays_small_and_accurate() {
    let mut latency = crate::state::latency::LatencyHistogram::default();
    for number in 0..250_000u64 {
        latency.add((number * 7_919 % 250_000) * 1_000_000, 1);
    }
    assert!((latency.mean() - 124.9995).abs() < 1e-6);
    for percent in [25, 75, 99] {
        assert_percentile(latency.percentile(percent), 250.0 * percent as f64 / 100.0);
    }
    let bytes = dlc_types::encode(&latency).len();
    assert!(bytes < 30_000, "{bytes} bytes");
}

#[test]
fn a_job_is_queued_then_in_progress_then_completed() {
    let mut jobs = one_job(1, 1);
    let status = |jobs: &Jobs, started: bool| jobs.job(JobId(0)).unwrap().status(started);
    assert_eq!(status(&jobs, false), JobStatus::Queued);
    assert_eq!(status(&jobs, true), JobStatus::InProgress);
    assert!(!jobs.complete(JobId(0), WallTime(1)), "a row is missing");
    finish(&mut jobs, &finished(0, Duration::ZERO, vec![(0, prediction("0"))]), 1);
    assert_eq!(status(&jobs, false), JobStatus::InProgress);
    assert_eq!(jobs.pinned_blobs(JobId(0)).count(), 1);
    assert!(!jobs.complete(JobId(0), WallTime(1)), "the row is not sealed");
    assert!(jobs.commit_part(&logged_part(0..1)));
    assert_eq!(outcomes(&jobs), [], "sealed rows leave the state");
    assert!(jobs.complete(JobId(0), WallTime(2)));
    assert!(!jobs.complete(JobId(0), WallTime(3)));
    let ended = jobs.job(JobId(0)).unwrap();
    assert_eq!((ended.row_count, ended.total), (1, 1));
    // An ended job keeps its counts, but forgets its inputs and which of them have rows.
    assert!(ended.inputs == Vec::new().into() && !ended.has_row(0), "bounded history");
    let late = finished(0, Duration::ZERO, vec![(0, prediction("1"))]);
    assert_eq!(finish(&mut jobs, &late, 3), 0, "a late result");
    assert_eq!(status(&jobs, false), JobStatus::Completed);
    assert_eq!(jobs.pinned_blobs(JobId(0)).count(), 0);
    assert_eq!(jobs.unfinished().count(), 0);
}

#[test]
fn a_job_is_paused_resumed_and_cancelled() {
    use JobControl::{Cancel, Pause, Resume, Weight};
    let mut jobs = one_job(9, 1);
    let job = JobId(0);
    assert_eq!(jobs.control(JobId(9), Pause), Err(Refusal::UnknownJob(JobId(9))));
    // Each step has a command, its reply, and the number of rows that the job accepts from a task
    // that finishes after the command.
    let steps = [
        (Pause, Ok(JobStatus::Paused), 1),
        (Pause, Ok(JobStatus::Paused), 1),
        (Resume, Ok(JobStatus::InProgress), 1),
        (Weight(7), Ok(JobStatus::InProgress), 1),
        (Cancel, Ok(JobStatus::Cancelled), 0),
        (Cancel, Ok(JobStatus::Cancelled), 0),
        (Resume, Err(Refusal::JobEnded(job)), 0),
    ];
    for (input, (control, reply, rows)) in (0..).zip(steps) {
        assert_eq!(jobs.control(job, control), reply);
        let task = finished(0, Duration::ZERO, vec![(input, prediction("0"))]);
        assert_eq!(finish(&mut jobs, &task, 1), rows, "after {control:?}");
    }
    assert!(jobs.commit_part(&logged_part(0..4)));
    assert!(jobs.complete(job, WallTime(3)));
    assert_eq!(jobs.job(job).unwrap().status(true), JobStatus::Cancelled);
}

#[test]
fn an_overlapping_part_is_refused_whole_and_a_cancelled_job_takes_no_new_rows() {
    let mut jobs = Jobs::default();
    let spec = JobSpec { output: OutputSpec::embedding(), ..spec("lenet") };
    let job = start(&mut jobs, spec, inputs(9).into());
    assert!(jobs.commit_part(&logged_part(0..3)));
    assert!(!jobs.commit_part(&logged_part(2..5)) && !jobs.commit_part(&logged_part(8..10)));
    jobs.control(job, JobControl::Cancel).unwrap();
    assert!(!jobs.commit_part(&logged_part(3..5)));
    assert_eq!(jobs.job(job).unwrap().row_count, 3);
}

#[test]
fn jobs_over_the_same_files_share_inputs_and_the_last_unpins_them() {
    let mut jobs = Jobs::default();
    let submit = |jobs: &mut Jobs, count| {
        let list = StoredInputs { files: inputs(count), ..StoredInputs::default() };
        let list = jobs.shared_inputs(&list).unwrap_or(list.into());
        start(jobs, spec("lenet"), Inputs::Stored(list))
    };
    let ids = [300, 2, 300].map(|count| submit(&mut jobs, count));
    let list = |jobs: &Jobs, id: JobId| Arc::clone(jobs.job(id).unwrap().inputs.stored().unwrap());
    assert!(Arc::ptr_eq(&list(&jobs, ids[0]), &list(&jobs, ids[2])));
    assert!(!Arc::ptr_eq(&list(&jobs, ids[0]), &list(&jobs, ids[1])));
    let snapshot = dlc_types::encode(&jobs);
    let mut restored: Jobs = dlc_types::decode_large(&snapshot).expect("the snapshot decodes");
    assert_eq!(restored, jobs);
    assert!(Arc::ptr_eq(&list(&restored, ids[0]), &list(&restored, ids[2])));
    let pinned = |jobs: &Jobs, id| jobs.pinned_blobs(id).count();
    // `pinned_blobs` yields only the pins that a job does not share with another unfinished job.
    assert_eq!(ids.map(|id| pinned(&restored, id)), [0, 2, 0]);
    restored.control(ids[0], JobControl::Cancel).unwrap();
    assert!(restored.complete(ids[0], WallTime(0)));
    assert_eq!(ids.map(|id| pinned(&restored, id)), [0, 2, 300]);
    let without = dlc_types::encode(&restored).len();
    submit(&mut restored, 300);
    let more = dlc_types::encode(&restored).len() - without;
    let list_bytes = dlc_types::encode(&inputs(300)).len();
    assert!(more < list_bytes / 10, "a second job takes {more} bytes, and its list {list_bytes}");
}

#[test]
fn total_inputs_of_unfinished_jobs_are_bounded() {
    let mut jobs = Jobs::default();
    let list: Inputs = inputs(UNFINISHED_INPUTS_MAX as u32 / 500).into();
    for _ in 0..500 {
        assert!(jobs.has_room(&list));
        start(&mut jobs, spec("lenet"), list.clone());
    }
    assert!(!jobs.has_room(&inputs(1).into()));
    assert!(jobs.has_room(&Inputs::below("/data")), "its list is not in memory");
    jobs.control(JobId(0), JobControl::Cancel).unwrap();
    jobs.complete(JobId(0), WallTime(0));
    assert!(jobs.has_room(&list));
}

#[test]
fn a_removed_name_is_remembered_until_it_is_published_again() {
    let mut jobs = Jobs::default();
    jobs.publish(model("pets"));
    assert!(jobs.remove_model(&model_name("pets")) && !jobs.remove_model(&model_name("unknown")));
    let mut jobs: Jobs = dlc_types::decode(&dlc_types::encode(&jobs)).unwrap();
    assert_eq!(jobs.removed_models(), [model_name("pets")]);
    jobs.publish(model("pets"));
    assert!(jobs.removed_models().is_empty());
}

#[test]
fn republishing_a_model_does_not_affect_running_jobs() {
    let mut jobs = Jobs::default();
    assert_eq!(jobs.publish(model("resnet50")), Some(0));
    let old = jobs.model(&model_name("resnet50")).unwrap().model.clone();
    jobs.submit(JobSpec::new(old.key(), ""), old.clone(), inputs(1).into(), WallTime(0));
    let mut newer = model("resnet50");
    newer.digest = model("other").digest;
    assert_eq!(jobs.publish(newer.clone()), Some(1));
    assert_eq!(jobs.model(&model_name("resnet50")).unwrap().model, newer);
    assert_eq!(jobs.unfinished().next().unwrap().model, old);
    finish(&mut jobs, &finished(0, Duration::ZERO, vec![(0, prediction("0"))]), 0);
    jobs.commit_part(&logged_part(0..1));
    jobs.complete(JobId(0), WallTime(0));
    assert_eq!(jobs.unfinished().count(), 0);
    assert!(jobs.model(&model_name("alexnet")).is_none());
    for number in 1..MODELS_MAX {
        assert!(jobs.publish(model(&format!("m{number}"))).is_some());
    }
    assert_eq!(jobs.publish(model("one-more")), None);
    assert!(jobs.remove_model(&model_name("m1")) && !jobs.remove_model(&model_name("m1")));
    assert_eq!(jobs.publish(model("one-more")), Some(0));
}

#[test]
fn history_is_bounded() {
    let mut jobs = Jobs::default();
    for _ in 0..crate::state::HISTORY_MAX + 2 {
        let id = start(&mut jobs, spec("lenet"), Vec::new().into());
        assert!(jobs.complete(id, WallTime(0)));
    }
    assert_eq!(jobs.jobs().next().unwrap().id, JobId(2));
    assert_eq!(jobs.jobs().count(), crate::state::HISTORY_MAX);
}

/// Returns the last page of the root, which has `count` inputs.
fn last_page(count: u32) -> LoggedSplit {
    LoggedSplit {
        job: JobId(0),
        id: CursorId::ROOT,
        cursor: Cursor::default(),
        count,
        content: SplitContent::Page { number: 0, file: None },
        findings: Findings::default(),
        lister: None,
    }
}

fn listed_job(spec: JobSpec) -> Jobs {
    let mut jobs = Jobs::default();
    start(&mut jobs, spec, Inputs::selected("/data", Selection::default()));
    jobs
}

fn failure(jobs: &Jobs) -> &str {
    jobs.job(JobId(0)).unwrap().failure().expect("the job has failed")
}

#[test]
fn the_first_cause_of_a_failure_stays() {
    let mut jobs = one_job(3, 1);
    jobs.fail(JobId(0), "first".into());
    jobs.fail(JobId(0), "second".into());
    assert_eq!(failure(&jobs), "first");
}

#[test]
fn a_command_for_another_kind_of_job_changes_nothing() {
    let mut jobs = one_job(3, 1);
    let before = jobs.job(JobId(0)).cloned();
    assert!(!jobs.add_split(&last_page(5)));
    assert!(!jobs.drop_rows(JobId(0), blob(9, 9)));
    for job in [JobId(0), JobId(9)] {
        jobs.apply_writer_event(job, 0, &WriterEvent::Closed(None));
    }
    assert_eq!(jobs.job(JobId(0)).cloned(), before);
}

#[test]
fn a_dataset_without_images_names_a_file_that_was_skipped() {
    let mut jobs = listed_job(spec("lenet"));
    let mut page = last_page(0);
    page.findings.skipped.files.add(".dcm", "scan.dcm");
    jobs.add_split(&page);
    assert!(failure(&jobs).ends_with("Other files were skipped, such as scan.dcm"));
}

#[test]
fn a_job_fails_before_the_indexes_of_its_inputs_overflow() {
    let mut jobs = listed_job(spec("lenet"));
    let next = Cursor::at([1].into());
    let mut first = last_page(u32::MAX);
    first.findings.next = Some(next.clone());
    assert!(jobs.add_split(&first));
    let content = SplitContent::Page { number: 1, file: None };
    assert!(!jobs.add_split(&LoggedSplit { cursor: next, content, ..last_page(1) }));
    assert!(failure(&jobs).ends_with("split it into several jobs"), "{}", failure(&jobs));
}

/// Returns a job whose table is open.
fn open_table_job() -> Jobs {
    let mut jobs = listed_job(table_job(None, None));
    jobs.apply_writer_event(JobId(0), 0, &WriterEvent::Assigned(node("n0")));
    jobs.apply_writer_event(JobId(0), 1, &WriterEvent::Opened(Opened::default()));
    jobs
}

#[test]
fn a_closed_table_gets_no_more_rows_so_that_its_job_can_end() {
    let mut jobs = open_table_job();
    jobs.add_split(&last_page(2));
    let held = HeldByTask { inputs: (0..2).into(), errors: 1.into(), bytes: 10 };
    jobs.record_rows(&FinishedTask { held, ..finished(0, Duration::ZERO, Vec::new()) });
    jobs.fail(JobId(0), "the disk is gone".into());
    jobs.apply_writer_event(JobId(0), 1, &WriterEvent::Closed(None));
    assert_eq!((stats(&jobs, 0).count, stats(&jobs, 0).errors), (0, 0));
    assert!(jobs.complete(JobId(0), WallTime(0)));
}

#[test]
fn a_run_fails_if_its_table_shows_that_the_dataset_has_no_images() {
    let mut jobs = open_table_job();
    // The listing has found only an empty directory, which the writer does not count.
    let mut page = last_page(0);
    page.findings.unchanged = 1;
    jobs.add_split(&page);
    let run = Some(RunSummary::default().into());
    let table = PartsSummary {
        rows: 5,
        errors: 0,
        fingerprint: Digest::of(b""),
        run,
        bytes: 9,
        models: Vec::new(),
    };
    jobs.apply_writer_event(JobId(0), 1, &WriterEvent::Closed(Some(table)));
    assert!(failure(&jobs).starts_with("the dataset has no images"), "{}", failure(&jobs));
}

#[test]
fn only_the_last_removed_models_are_remembered() {
    let mut jobs = Jobs::default();
    for number in 0..=MODELS_MAX {
        let model = model(&format!("m{number}"));
        jobs.publish(model.clone());
        jobs.remove_model(&model.name);
    }
    assert_eq!(jobs.removed_models().len(), MODELS_MAX);
    assert_eq!(jobs.removed_models()[0], model_name("m1"));
}

#[test]
fn a_log_entry_has_a_bounded_number_of_rows() {
    let mut proposals = Proposals::default();
    for _ in 0..10 {
        let rows = (0..1_024).map(|input| (input, prediction("a"))).collect();
        proposals.add_task(Time(0), finished(0, Duration::ZERO, rows));
    }
    let entries = std::iter::from_fn(|| proposals.take_tasks());
    assert_eq!(Vec::from_iter(entries.map(|tasks| tasks.len())), [8, 2]);
}

#[test]
fn a_snapshot_without_the_inputs_of_a_job_is_refused() {
    let mut bytes = dlc_types::encode(&one_job(3, 1));
    // The index of the job's list is followed by the history, the next id and the revision.
    let index = bytes.len() - 3 * 8 - 4;
    bytes[index] = 1;
    let error = dlc_types::decode::<Jobs>(&bytes).unwrap_err().to_string();
    assert!(error.contains("lacks the input list of job 0"), "{error}");
}
