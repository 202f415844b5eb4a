//! Runners that die, and runners that fail every batch without exiting, for a while or for good.
//!
//! The real `infer` thread tells a broken runner from a bad image, and the tests of
//! `dlc-predictor` check that. This module gives the state machines the result of that thread: a
//! task that has only some of its rows, and a [`Failure`]. `job_results` checks all rows.

use std::time::Duration;

use dlc_messages::client::{JobStatus, JobSummary};
use dlc_messages::scheduler::JobControl;
use dlc_types::failure::{Failure, Fault, RECOVERY_TIME_MAX};
use dlc_types::input_result::InputResult;
use dlc_types::{JobId, Time};

use crate::event_loop::Sim;
use crate::faults;
use crate::model_loads::{Load, LoadScript};
use crate::network::HostId;
use crate::user_scenario::{Scenario, seconds};
use crate::workload::HEAL_AT;

/// Decides from a node and a time whether the node's device is faulty.
pub type DeviceScript = fn(HostId, Time) -> bool;

/// The counter of the tasks that have met a faulty device.
pub const FAULTY_TASKS: &str = "tasks on faulty devices";
/// The error of a faulty device.
const DEVICE_ERROR: &str = "model m: the launch has failed";

/// Returns the faulty devices of a run. In every fifth seed, all devices are faulty for a while.
pub fn devices_for_seed(seed: u64) -> DeviceScript {
    if seed % 5 != 1 {
        return |_, _| false;
    }
    |host, now| {
        let start = Time(0) + seconds(10 + 2 * host as u64);
        start <= now && now < (start + seconds(12)).min(Time(0) + HEAL_AT)
    }
}

impl Sim {
    /// Decides whether the runner of node `id` breaks during a task, and if so removes the `rows`
    /// that it has not computed.
    pub fn break_runner(
        &mut self,
        id: HostId,
        rows: &mut Vec<(u32, InputResult)>,
    ) -> Option<Failure> {
        if (self.faulty_devices)(id, self.now) {
            self.count(FAULTY_TASKS);
            // An input that cannot be read fails before it gets to the model.
            rows.retain(|(_, result)| result.is_err());
            return Some(Failure { fault: Fault::Device, reason: DEVICE_ERROR.into() });
        }
        if self.streams.devices.below(50) != 0 || self.model_loads.is_scripted() {
            return None;
        }
        rows.truncate(self.streams.devices.below(rows.len() as u64 + 1) as usize);
        Some(Failure { fault: Fault::Transient, reason: "model m: the runner was killed".into() })
    }
}

/// The time from which the scripted devices are faulty. The job has begun by then.
const FAULT_AT: Time = Time(seconds(15).as_nanos() as u64);
const QUICK_LOAD: LoadScript = |_, _| Load::Succeeds(Duration::from_millis(50));
/// The loads on a faulty device that does not even pass the warm-up, until second 75.
const FAILING_LOAD: LoadScript = |_, now| {
    let time = Duration::from_millis(50);
    let is_faulty = FAULT_AT <= now && now < FAULT_AT + seconds(60);
    if is_faulty { Load::Fails(time) } else { Load::Succeeds(time) }
};

/// Starts one job on three nodes.
fn start_job(devices: DeviceScript, load: LoadScript) -> Scenario {
    let mut scenario = Scenario::with_nodes(0, &[Duration::ZERO; 3], load);
    scenario.sim().faulty_devices = devices;
    scenario.submit_with_batch_size("resnet50", 16);
    scenario
}

fn job_after(scenario: &mut Scenario, time: Duration) -> JobSummary {
    scenario.jobs_after(time).pop().expect("there is a job")
}

/// Waits for the job to complete, checks its rows, and returns the number of its tasks.
fn complete_job(scenario: &mut Scenario) -> u64 {
    for _ in 0..200 {
        let JobSummary { info, .. } = job_after(scenario, seconds(5));
        if info.status.has_ended() {
            assert_eq!(info.status, JobStatus::Completed, "{:?}", info.problem);
            check_rows(scenario, info.job);
            return scenario.sim().counter("tasks");
        }
    }
    panic!("the job does not end");
}

pub fn check_rows(scenario: &mut Scenario, job: JobId) {
    let sim = scenario.sim();
    let leader = sim.leader().expect("there is a leader");
    assert_eq!(sim.find_result_error(leader, job), Ok(()));
}

#[test]
fn faulty_devices_cost_no_row_and_few_tasks() {
    let healthy = complete_job(&mut start_job(|_, _| false, QUICK_LOAD));
    let one_for_good: DeviceScript = |host, now| host == 1 && FAULT_AT <= now;
    let two_for_good: DeviceScript = |host, now| host != 1 && FAULT_AT <= now;
    let all_for_a_minute: DeviceScript = |_, now| FAULT_AT <= now && now < FAULT_AT + seconds(60);
    for (devices, load) in [
        (one_for_good, QUICK_LOAD),
        (two_for_good, QUICK_LOAD),
        (all_for_a_minute, QUICK_LOAD),
        (all_for_a_minute, FAILING_LOAD),
    ] {
        let mut scenario = start_job(devices, load);
        let tasks = complete_job(&mut scenario);
        assert!(scenario.sim().counter(FAULTY_TASKS) > 0);
        assert!(tasks <= 2 * healthy, "{tasks} tasks, and a healthy job has {healthy}");
    }
}

#[test]
fn status_names_a_faulty_node_and_its_growing_delay_until_it_recovers() {
    let devices: DeviceScript = |host, now| host == 1 && now < FAULT_AT + seconds(20);
    let mut scenario = start_job(devices, QUICK_LOAD);
    // The other nodes must not finish the job meanwhile.
    scenario.sim().plan.service_time = Duration::from_millis(400);
    let mut reasons = Vec::new();
    for _ in 0..60 {
        let stragglers = scenario.stragglers_after(seconds(1));
        assert!(stragglers.iter().all(|node| node.name == scenario.sim().hosts[1].name));
        reasons.push(stragglers.first().map(|node| node.reason.clone()));
    }
    assert_eq!(reasons.last(), Some(&None), "the node has recovered");
    let mut reasons = Vec::from_iter(reasons.into_iter().flatten());
    reasons.dedup();
    assert!(reasons.len() >= 3, "{reasons:?}");
    for (reason, delay) in reasons.iter().zip([2, 4, 8]) {
        let expected = format!("takes no tasks of the model for {delay} s ({DEVICE_ERROR})");
        assert!(reason.ends_with(&expected), "{reason}");
    }
}

#[test]
fn a_job_fails_with_its_rows_if_no_node_recovers_and_the_next_job_tries_at_once() {
    let devices: DeviceScript = |_, now| FAULT_AT <= now && now < FAULT_AT + seconds(130);
    let mut scenario = start_job(devices, QUICK_LOAD);
    let waiting = job_after(&mut scenario, RECOVERY_TIME_MAX - seconds(5)).info;
    assert_eq!(waiting.status, JobStatus::InProgress);
    assert!(waiting.problem.is_some_and(|text| text.contains("fails unless a node recovers")));

    let JobSummary { info, stats, .. } = job_after(&mut scenario, seconds(18));
    assert_eq!(info.status, JobStatus::Failed);
    let reason = info.problem.expect("a failed job says why");
    assert!(reason.contains("within 120 s") && reason.contains(DEVICE_ERROR), "{reason}");
    assert!(stats.count > 0);
    check_rows(&mut scenario, info.job);

    scenario.submit_with_batch_size("resnet50", 16);
    assert!(job_after(&mut scenario, seconds(3)).stats.count > 0);
}

#[test]
fn the_time_for_recovery_does_not_run_during_a_pause_and_survives_a_failover() {
    let mut scenario = start_job(|_, now| FAULT_AT <= now, QUICK_LOAD);
    scenario.run_for(seconds(30));
    scenario.control(0, JobControl::Pause);
    scenario.run_for(RECOVERY_TIME_MAX);
    scenario.control(0, JobControl::Resume);
    assert_eq!(job_after(&mut scenario, seconds(20)).info.status, JobStatus::InProgress);
    scenario.sim().inject(faults::Fault::PauseLeader(seconds(6)));
    let later = job_after(&mut scenario, RECOVERY_TIME_MAX + seconds(45));
    assert_eq!(later.info.status, JobStatus::Failed);
}
