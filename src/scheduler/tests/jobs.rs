//! Tests of the job state machine: rows, result files, statistics, published models and history.

use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::client::{JobStats, JobStatus, Refusal};
use dlc_protocol::scheduler::{JobControl, Outcome};
use dlc_protocol::types::{FileName, JobId, WallTime};
use test_fixtures::{inputs, model, node};

use super::{answer, finish, finished, one_job};
use crate::jobs::{Jobs, MODELS_MAX, UNFINISHED_INPUTS_MAX};

/// Returns the statistics of the first job at an uptime of `now` milliseconds.
fn stats(jobs: &Jobs, now: u64) -> JobStats {
    jobs.job(JobId(0)).unwrap().stats(Duration::from_millis(now), vec![])
}

/// Allows an error of half a histogram bin, which is 0.8 % wide.
fn is_percentile(found: f64, exact: f64) {
    assert!((found / exact - 1.0).abs() < 0.004, "{found} is not {exact}");
}

#[test]
fn an_input_has_the_first_row_that_is_applied_and_counts_once() {
    let mut jobs = one_job(3, 2);
    let second = Duration::from_secs(1);
    let first = finished(0, second, vec![(0, answer("a")), (1, answer("b"))]);
    assert_eq!(finish(&mut jobs, &first, 1_000), 2);
    let again = finished(0, second, vec![(1, answer("c")), (2, answer("d")), (9, answer("x"))]);
    assert_eq!(finish(&mut jobs, &again, 2_000), 1);
    assert_eq!(finish(&mut jobs, &again, 3_000), 0);
    assert_eq!(finish(&mut jobs, &finished(7, second, vec![(0, answer("a"))]), 0), 0);
    let labels: Vec<Outcome> =
        jobs.rows(JobId(0), 0, 9).unwrap().into_iter().map(|r| r.outcome).collect();
    assert_eq!(labels, [answer("a"), answer("b"), answer("d")]);
    assert!(jobs.job(JobId(0)).unwrap().rows_complete());
    assert_eq!(stats(&jobs, 9_000).count, 3);
}

#[test]
fn the_result_file_is_quoted_ordered_and_holds_the_rows_so_far() {
    let mut jobs = Jobs::default();
    let mut list = inputs(4);
    list[0].name = FileName::new("a,\"b\".png").unwrap();
    jobs.submit(&model("lenet"), "x", 1, 1, WallTime(0), list.into());
    let rows = vec![
        (3, Outcome::Error("line 1\nline 2".into())),
        (0, answer("cat, tabby")),
        (2, answer("7")),
    ];
    finish(&mut jobs, &finished(0, Duration::ZERO, rows), 0);
    let expected = "file,label,confidence,error\n\
        \"a,\"\"b\"\".png\",\"cat, tabby\",0.250000,\n\
        digit2.png,7,0.250000,\n\
        digit3.png,,,\"line 1\nline 2\"\n";
    assert_eq!(String::from_utf8(jobs.job(JobId(0)).unwrap().csv()).unwrap(), expected);
    let names = |rows: Vec<dlc_protocol::client::Row>| -> Vec<String> {
        rows.iter().map(|row| row.file.to_string()).collect()
    };
    assert_eq!(names(jobs.tail(JobId(0), 2).unwrap()), ["a,\"b\".png", "digit2.png"]);
    assert_eq!(
        names(jobs.rows(JobId(0), 1, 2).unwrap()),
        ["digit2.png"],
        "inputs without a row are left out"
    );
    assert_eq!(stats(&jobs, 0).errors, 1);
}

#[test]
fn a_query_takes_as_long_as_its_task_as_in_the_seeds_table() {
    let mut jobs = one_job(10, 2);
    for (number, millis) in [13_404u64, 1_182, 1_182, 1_812, 1_180].iter().enumerate() {
        let first = number as u32 * 2;
        let rows = vec![(first, answer("0")), (first + 1, answer("0"))];
        let task = finished(0, Duration::from_millis(*millis), rows);
        finish(&mut jobs, &task, 4_000 * (number as u64 + 1));
    }
    let job = jobs.job(JobId(0)).unwrap();
    let second = Duration::from_secs;
    let stats = job.stats(second(999), vec![node("n0")]);
    let near = |a: f64, b: f64| assert!((a - b).abs() < 1e-6, "{a} is not {b}");
    near(stats.mean, 3.752);
    is_percentile(stats.p25, 1.182);
    is_percentile(stats.p75, 1.812);
    is_percentile(stats.p99, 13.404);
    near(
        stats.std,
        ((9.652f64.powi(2) + 2.0 * 2.57f64.powi(2) + 1.94f64.powi(2) + 2.572f64.powi(2)) / 5.0)
            .sqrt(),
    );
    near(stats.rate_total, 10.0 / 20.0);
    near(stats.rate_10s, 0.0);
    assert!(stats.assigned_nodes.is_empty(), "it has all its rows");
    near(job.stats(second(20), vec![]).rate_10s, 0.6);
    let mut jobs = one_job(10, 2);
    let rows = vec![(0, answer("0")), (1, answer("0"))];
    finish(&mut jobs, &finished(0, Duration::ZERO, rows), 1_000);
    let young = jobs.job(JobId(0)).unwrap();
    near(young.stats(second(4), vec![]).rate_10s, 2.0 / 4.0);
}

#[test]
fn a_percentile_lies_between_two_queries_and_one_query_is_every_percentile() {
    let mut jobs = one_job(3, 1);
    let ms = Duration::from_millis;
    finish(&mut jobs, &finished(0, ms(100), vec![(0, answer("0"))]), 5);
    let one = stats(&jobs, 5);
    assert_eq!((one.mean, one.std, one.p25, one.p99), (0.1, 0.0, 0.1, 0.1));
    finish(&mut jobs, &finished(0, ms(200), vec![(1, answer("0"))]), 6);
    let two = stats(&jobs, 6);
    is_percentile(two.p75, 0.175);
    is_percentile(two.p99, 0.199);
}

#[test]
fn times_of_very_many_tasks_stay_bounded_and_right() {
    let mut timing = crate::timing::Timing::default();
    for number in 0..250_000u64 {
        timing.add((number * 7_919 % 250_000) * 1_000_000, 1);
    }
    assert!((timing.mean() - 124.9995).abs() < 1e-6);
    for percent in [25, 75, 99] {
        is_percentile(timing.percentile(percent), 250.0 * percent as f64 / 100.0);
    }
    let bytes = dlc_protocol::encode(&timing).len();
    assert!(bytes < 30_000, "{bytes} bytes");
}

#[test]
fn a_job_is_queued_then_in_progress_then_completed() {
    let mut jobs = one_job(1, 1);
    let status = |jobs: &Jobs, started: bool| jobs.infos(&|_| started)[0].status;
    assert_eq!(status(&jobs, false), JobStatus::Queued);
    assert_eq!(status(&jobs, true), JobStatus::InProgress);
    assert!(!jobs.complete(JobId(0), WallTime(1), None), "a row is missing");
    finish(&mut jobs, &finished(0, Duration::ZERO, vec![(0, answer("0"))]), 1);
    assert_eq!(status(&jobs, false), JobStatus::InProgress);
    assert_eq!(jobs.pinned_blobs(JobId(0)).count(), 1);
    assert_eq!(jobs.tail(JobId(0), 5).unwrap().len(), 1);
    assert!(jobs.complete(JobId(0), WallTime(2), None));
    assert!(!jobs.complete(JobId(0), WallTime(3), None));
    let ended = jobs.job(JobId(0)).unwrap();
    assert_eq!((ended.counted, ended.total), (1, 1));
    assert!(ended.inputs.is_empty() && !ended.has_row(0), "bounded history");
    let late = finished(0, Duration::ZERO, vec![(0, answer("1"))]);
    assert_eq!(finish(&mut jobs, &late, 3), 0, "a late result");
    assert_eq!(status(&jobs, false), JobStatus::Completed);
    assert_eq!(jobs.pinned_blobs(JobId(0)).count(), 0);
    assert_eq!(jobs.unfinished().count(), 0);
}

#[test]
fn a_job_is_paused_resumed_and_cancelled() {
    use JobControl::{Cancel, Pause, Resume, Weight};
    let (mut jobs, job) = (one_job(9, 1), JobId(0));
    assert_eq!(jobs.control(JobId(9), Pause), Err(Refusal::UnknownJob(JobId(9))));
    // The last column says whether the row of a task that was running counts.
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
        let task = finished(0, Duration::ZERO, vec![(input, answer("0"))]);
        assert_eq!(finish(&mut jobs, &task, 1), rows, "after {control:?}");
    }
    assert!(jobs.complete(job, WallTime(3), None));
    assert_eq!(jobs.job(job).unwrap().status(true), JobStatus::Cancelled);
}

#[test]
fn jobs_over_the_same_files_share_a_list_and_the_last_one_gives_up_their_bytes() {
    let mut jobs = Jobs::default();
    let submit = |jobs: &mut Jobs, count| {
        let inputs = inputs(count);
        let blobs: Vec<_> = inputs.iter().map(|input| input.id).collect();
        let inputs = jobs.shared_inputs(&blobs).unwrap_or(inputs.into());
        jobs.submit(&model("lenet"), "x", 1, 1, WallTime(0), inputs)
    };
    let ids = [300, 2, 300].map(|count| submit(&mut jobs, count));
    let list = |jobs: &Jobs, id: JobId| Arc::clone(&jobs.job(id).unwrap().inputs);
    assert!(Arc::ptr_eq(&list(&jobs, ids[0]), &list(&jobs, ids[2])));
    assert!(!Arc::ptr_eq(&list(&jobs, ids[0]), &list(&jobs, ids[1])));
    let snapshot = dlc_protocol::encode(&jobs);
    let mut restored: Jobs = dlc_protocol::decode_large(&snapshot).expect("the snapshot decodes");
    assert_eq!(restored, jobs);
    assert!(Arc::ptr_eq(&list(&restored, ids[0]), &list(&restored, ids[2])));
    let pinned = |jobs: &Jobs, id| jobs.pinned_blobs(id).count();
    assert_eq!(ids.map(|id| pinned(&restored, id)), [0, 2, 0]);
    restored.control(ids[0], JobControl::Cancel).unwrap();
    assert!(restored.complete(ids[0], WallTime(0), None));
    assert_eq!(ids.map(|id| pinned(&restored, id)), [0, 2, 300]);
    let without = dlc_protocol::encode(&restored).len();
    submit(&mut restored, 300);
    let more = dlc_protocol::encode(&restored).len() - without;
    assert!(more < 500, "a second job over the same files takes {more} bytes");
}

#[test]
fn all_jobs_together_have_a_bounded_number_of_inputs() {
    let mut jobs = one_job(1_000, 1);
    assert!(jobs.has_room(false, UNFINISHED_INPUTS_MAX - 1_000));
    assert!(!jobs.has_room(false, UNFINISHED_INPUTS_MAX - 999));
    jobs.control(JobId(0), JobControl::Cancel).unwrap();
    jobs.complete(JobId(0), WallTime(0), None);
    assert!(jobs.has_room(false, UNFINISHED_INPUTS_MAX));
}

#[test]
fn a_removed_name_is_remembered_until_it_is_published_again() {
    let mut jobs = Jobs::default();
    jobs.publish(model("pets"));
    assert!(jobs.remove("pets") && !jobs.remove("unknown"));
    let mut jobs: Jobs = dlc_protocol::decode(&dlc_protocol::encode(&jobs)).unwrap();
    assert_eq!(jobs.removed_models(), ["pets"]);
    jobs.publish(model("pets"));
    assert!(jobs.removed_models().is_empty());
}

#[test]
fn the_newest_publication_holds_and_old_ones_stay_while_jobs_use_them() {
    let mut jobs = Jobs::default();
    assert_eq!(jobs.publish(model("resnet50")), Some(0));
    let old = jobs.model("resnet50").unwrap().model.clone();
    jobs.submit(&old, "x", 1, 1, WallTime(0), inputs(1).into());
    let mut newer = model("resnet50");
    newer.digest = model("other").digest;
    assert_eq!(jobs.publish(newer.clone()), Some(1));
    assert_eq!(jobs.model("resnet50").unwrap().model, newer);
    assert_eq!(jobs.unfinished().next().unwrap().model, old);
    finish(&mut jobs, &finished(0, Duration::ZERO, vec![(0, answer("0"))]), 0);
    jobs.complete(JobId(0), WallTime(0), None);
    assert_eq!(jobs.unfinished().count(), 0);
    assert!(jobs.model("alexnet").is_none());
    for number in 1..MODELS_MAX {
        assert!(jobs.publish(model(&format!("m{number}"))).is_some());
    }
    assert_eq!(jobs.publish(model("one-more")), None);
    assert!(jobs.remove("m1") && !jobs.remove("m1"));
    assert_eq!(jobs.publish(model("one-more")), Some(0));
}

#[test]
fn history_is_bounded() {
    let mut jobs = Jobs::default();
    for _ in 0..crate::jobs::HISTORY_MAX + 2 {
        let id = jobs.submit(&model("lenet"), "x", 1, 1, WallTime(0), Arc::default());
        assert!(jobs.complete(id, WallTime(0), None));
    }
    assert_eq!(jobs.jobs().next().unwrap().id, JobId(2));
    assert_eq!(jobs.jobs().count(), crate::jobs::HISTORY_MAX);
}
