//! Every wait for the destination ends (guarantee P19): at once if no repair can help, and
//! otherwise after an hour. The table keeps its parts, and gets no pile of lease files.

use std::time::Duration;

use dlc_scheduler::state::Job;
use dlc_types::parts::{RunId, WriterActivity};
use dlc_types::{JobId, Time};

use super::Night;
use super::dataset::members;
use super::lone_writer::{Coordinator, Run};
use super::storage::{Defect, MemoryStorage};
use crate::event_loop::Sim;
use crate::workload::Operation;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(60 * 60);
/// When the second night is submitted. The first night has completed by then.
const SECOND_NIGHT: Duration = Duration::from_secs(34);
const SECOND_JOB: JobId = JobId(1);

fn find_job(sim: &Sim, job: JobId) -> Option<&Job> {
    sim.hosts[sim.leader()?].process()?.node.state().jobs.job(job)
}

/// Returns why `job` has failed, if it has.
pub(super) fn failure_of(sim: &Sim, job: JobId) -> Option<&str> {
    find_job(sim, job)?.failure()
}

/// Gives the destination `defect` as soon as the second job has opened its table.
fn break_open_table(sim: &mut Sim, defect: Defect) {
    let writing = find_job(sim, SECOND_JOB).and_then(|job| job.writing.as_ref());
    if writing.is_some_and(|writing| writing.first_epoch.is_some()) {
        return sim.parts.storage.set_defect(Some(defect));
    }
    sim.after(Duration::from_millis(5), move |sim| break_open_table(sim, defect));
}

/// Ends the simulation with the second job, or after two hours.
fn watch(sim: &mut Sim) {
    let has_ended = find_job(sim, SECOND_JOB).is_some_and(|job| job.has_ended());
    sim.finished = has_ended || sim.now > Time(0) + 2 * HOUR;
    // The limit on events is meant for a run of about a minute, so it applies to each minute.
    if sim.now.since(Time(0)).as_secs().is_multiple_of(MINUTE.as_secs()) {
        sim.handled = 0;
    }
    assert!(sim.parts.storage.count_table_leases() <= 2, "lease files pile up at {}", sim.now);
    sim.after(Duration::from_secs(1), watch);
}

/// Runs two nights on three nodes, of which two may write. `cause` is called shortly before the
/// second night. Returns how long that night has taken, and why it has failed.
fn fail_second_night(cause: impl FnOnce(&mut Sim) + 'static) -> (Duration, String) {
    let mut sim = Sim::with_plan(0, std::env::var_os("SHOW").is_some(), |plan| {
        plan.node_count = 3;
        plan.worker_count = 0;
        plan.start_times = vec![Duration::ZERO; 3];
        plan.service_time = Duration::from_millis(100);
        plan.disk_latency_factor = 1;
        plan.faults.clear();
        plan.operations = vec![
            (Duration::from_secs(10), Operation::Night(Night::new(0, 0))),
            (SECOND_NIGHT, Operation::Night(Night::new(0, 1))),
        ];
    });
    sim.parts.crash_point = Some(super::crash_points::NEVER);
    sim.schedule_operations();
    sim.after(Duration::ZERO, watch);
    sim.after(SECOND_NIGHT - Duration::from_secs(1), cause);
    // The simulator checks at each change of the destination that no result is lost.
    sim.run();
    if let Some(violation) = &sim.violation {
        panic!("{violation}");
    }
    assert_eq!(sim.parts.history.completed_count(), 1);
    let failure = failure_of(&sim, SECOND_JOB).expect("the job has failed").to_string();
    (sim.now.since(Time(0) + SECOND_NIGHT), failure)
}

#[test]
fn a_job_fails_at_once_if_no_node_can_rename() {
    let before_start = |sim: &mut Sim| sim.parts.storage.set_defect(Some(Defect::CannotRename));
    let after_start = |sim: &mut Sim| break_open_table(sim, Defect::CannotRename);
    for (time, failure) in [fail_second_night(before_start), fail_second_night(after_start)] {
        assert!(time < MINUTE / 3 && failure.contains("renaming"), "{time:?}: {failure}");
    }
}

fn assert_fails_after_an_hour(defect: Defect, last_error: &str) {
    let (time, failure) = fail_second_night(move |sim| break_open_table(sim, defect));
    assert!((HOUR..HOUR + 2 * MINUTE).contains(&time), "{time:?}: {failure}");
    assert!(failure.contains("for an hour") && failure.contains(last_error), "{failure}");
}

#[test]
fn a_job_fails_after_an_hour_without_an_answer() {
    assert_fails_after_an_hour(Defect::Down, "no route");
}

/// The two nodes take turns as the writer, and each of them can open the table.
#[test]
fn a_job_fails_after_an_hour_on_a_disk_that_has_room_only_for_leases() {
    assert_fails_after_an_hour(Defect::NearlyFull, "no space left");
}

fn start_run(number: u64) -> Run {
    Run::new(Coordinator::of_files(RunId(number), members(24, number as i64)))
}

/// Returns a run that has put its first part into `storage`.
fn run_with_part(storage: &MemoryStorage) -> Run {
    let mut run = start_run(1);
    while storage.part_names().is_empty() {
        run.step_unchecked(storage);
    }
    run
}

fn wait(run: &mut Run, storage: &MemoryStorage, time: Duration) {
    let end = run.now + time;
    while run.now < end && !run.has_ended() {
        run.step_writer(storage);
    }
}

#[test]
fn a_deleted_table_ends_its_job_at_once() {
    let storage = MemoryStorage::default();
    let mut run = run_with_part(&storage);
    storage.files.write().clear();
    wait(&mut run, &storage, Duration::from_secs(15));
    let WriterActivity::Refused(reason) = &run.activity else { panic!("{:?}", run.activity) };
    assert!(reason.contains("was deleted"), "{reason}");
    assert!(storage.files.read().is_empty());
}

#[test]
fn a_job_outlasts_the_loss_of_its_mount() {
    let storage = MemoryStorage::default();
    let mut run = run_with_part(&storage);
    let mount_point = MemoryStorage::default();
    mount_point.set_mount(1);
    wait(&mut run, &mount_point, 10 * MINUTE);
    assert!(matches!(run.activity, WriterActivity::Failing(_)), "{:?}", run.activity);
    assert!(mount_point.files.read().is_empty());
    assert!(matches!(run.finish(&storage), WriterActivity::Closed(Some(_))));
    assert_eq!(storage.rows().len(), 24);
}

#[test]
fn a_writer_that_waits_for_a_permission_keeps_its_lease() {
    let storage = MemoryStorage::default();
    run_with_part(&storage).finish(&storage);
    let mut run = start_run(2);
    while run.coordinator.orders.first_epoch.is_none() {
        run.step_unchecked(&storage);
    }
    storage.set_defect(Some(Defect::MayNotDelete));
    for _ in 0..1_000 {
        run.step_unchecked(&storage);
    }
    assert!(matches!(run.activity, WriterActivity::Failing(_)), "{:?}", run.activity);
    assert_eq!(storage.count_table_leases(), 1);
    storage.set_defect(None);
    assert!(matches!(run.finish(&storage), WriterActivity::Closed(Some(_))));
    assert_eq!(storage.rows().len(), 24);
}

#[test]
fn a_writer_recognizes_a_lease_whose_creation_has_seemed_to_fail() {
    let storage = MemoryStorage::default();
    storage.set_defect(Some(Defect::LosesLeaseResponses));
    let mut run = start_run(1);
    wait(&mut run, &storage, MINUTE);
    assert_eq!(storage.count_table_leases(), 1);
    assert!(matches!(run.finish(&storage), WriterActivity::Closed(Some(_))));
}
