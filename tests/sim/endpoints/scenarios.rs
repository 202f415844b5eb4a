//! What a job with an endpoint costs, in time and in paid calls, when one thing goes wrong.

use std::time::Duration;

use dlc_messages::client::{JobStatus, JobSummary};
use dlc_messages::scheduler::JobControl;
use dlc_types::Time;
use dlc_types::job::JobSpec;

use super::{LIMIT, LOST_CALLS, PAID_CALLS, REPEATED_CALLS, Server, ServerScript};
use crate::clients::model_key;
use crate::faults::Fault;
use crate::model_loads::Load;
use crate::runners::check_rows;
use crate::user_scenario::{Scenario, seconds};

const INPUTS: u64 = 1_000;
const NODES: usize = 3;
/// With its slow calls, this server takes 0.6 s for a call on average.
const WORKING: Server = Server::Answers(Duration::from_millis(500));
/// How long the job takes if all slots of all servers are always busy.
const IDEAL_SECONDS: f64 = 0.6 * INPUTS as f64 / (NODES * LIMIT) as f64;
/// The time of a scripted fault. The job has run for some seconds by then.
const FAULT_AT: Time = Time(seconds(20).as_nanos() as u64);

/// Returns a cluster at second 13, whose nodes have these `servers`.
fn cluster(servers: ServerScript) -> Scenario {
    let load = |_, _| Load::Succeeds(Duration::from_millis(50));
    let mut scenario = Scenario::with_nodes(0, &[Duration::ZERO; NODES], load);
    scenario.sim().endpoints.script = Some(servers);
    scenario.sim().publish_prompts();
    scenario.run_for(seconds(1));
    scenario
}

fn submit(scenario: &mut Scenario) {
    let spec = scenario.sim().with_endpoint(JobSpec::new(model_key("lenet"), "set.png"));
    scenario.sim().submit_job(0, spec);
}

fn start_job(servers: ServerScript) -> Scenario {
    let mut scenario = cluster(servers);
    submit(&mut scenario);
    scenario
}

fn job_after(scenario: &mut Scenario, time: Duration) -> JobSummary {
    scenario.jobs_after(time).pop().expect("there is a job")
}

/// Waits for the last job to end, checks its rows, and returns it.
fn finish(scenario: &mut Scenario, status: JobStatus) -> JobSummary {
    for _ in 0..100 {
        let job = job_after(scenario, seconds(3));
        if job.info.ended.is_some() {
            assert_eq!(job.info.status, status, "{:?}", job.info.problem);
            assert_eq!(job.stats.errors, 0);
            check_rows(scenario, job.info.job);
            return job;
        }
    }
    panic!("the job does not end");
}

#[test]
fn the_servers_stay_full_and_each_input_is_paid_once() {
    let mut scenario = start_job(|_, _| WORKING);
    let job = finish(&mut scenario, JobStatus::Completed);
    assert_eq!(scenario.sim().counter(PAID_CALLS), INPUTS);
    assert_eq!(job.usage.input_tokens, INPUTS);
    // The last slow call takes up to 3.75 s.
    assert!(job.stats.seconds < IDEAL_SECONDS / 0.95 + 4.0, "{:?}", job.stats);
    let rate = INPUTS as f64 / job.stats.seconds;
    assert!((0.9 * rate..1.2 * rate).contains(&job.stages.rate()), "{}", job.stages.rate());
}

#[test]
fn a_server_that_stops_for_good_costs_only_its_calls_in_flight() {
    let mut scenario =
        start_job(|host, now| if host == 1 && FAULT_AT <= now { Server::Away } else { WORKING });
    finish(&mut scenario, JobStatus::Completed);
    assert_eq!(scenario.sim().counter(LOST_CALLS), LIMIT as u64);
    assert_eq!(scenario.sim().counter(REPEATED_CALLS), 0);
}

#[test]
fn a_job_without_a_server_waits_and_names_the_cause() {
    let mut scenario = start_job(|host, now| match host {
        0 => Server::Absent,
        _ if FAULT_AT <= now && now < FAULT_AT + seconds(200) => Server::Away,
        _ => WORKING,
    });
    for time in [15, 180] {
        let problem = job_after(&mut scenario, seconds(time)).info.problem;
        assert!(problem.as_ref().is_some_and(|text| text.ends_with("is away")), "{problem:?}");
    }
    finish(&mut scenario, JobStatus::Completed);
    assert_eq!(scenario.sim().counter(REPEATED_CALLS), 0);
}

#[test]
fn an_empty_quota_ends_the_job_with_every_paid_answer_unless_another_server_works() {
    let mut scenario = start_job(|host, now| match host {
        0 => Server::Absent,
        _ if FAULT_AT <= now => Server::Refuses,
        _ => WORKING,
    });
    let job = finish(&mut scenario, JobStatus::Failed);
    assert_eq!(job.info.problem.as_deref(), Some("the quota is empty"));
    assert_eq!(job.stats.count, scenario.sim().counter(PAID_CALLS));

    let mut scenario =
        start_job(|host, now| if host > 0 && FAULT_AT <= now { Server::Refuses } else { WORKING });
    finish(&mut scenario, JobStatus::Completed);
    assert_eq!(scenario.sim().counter(PAID_CALLS), INPUTS);
}

#[test]
fn a_pause_sends_no_further_call_and_stores_all_answers() {
    let mut scenario = start_job(|_, _| WORKING);
    scenario.run_for(seconds(5));
    scenario.control(0, JobControl::Pause);
    let paid = scenario.sim().counter(PAID_CALLS);
    let job = job_after(&mut scenario, seconds(5));
    assert_eq!([scenario.sim().counter(PAID_CALLS), job.stats.count], [paid; 2]);
    assert!(!job.has_unstored_rows);
    scenario.control(0, JobControl::Resume);
    finish(&mut scenario, JobStatus::Completed);
    assert_eq!(scenario.sim().counter(PAID_CALLS), INPUTS);
}

#[test]
fn a_cancelled_job_drops_its_queued_calls() {
    let mut scenario = start_job(|_, _| Server::Answers(seconds(10)));
    scenario.run_for(seconds(2));
    scenario.control(0, JobControl::Cancel);
    scenario.run_for(seconds(60));
    assert_eq!(scenario.sim().counter(PAID_CALLS), (NODES * LIMIT) as u64);
}

#[test]
fn a_node_that_stops_or_leaves_repeats_no_call_and_a_crash_repeats_few() {
    // A crash loses the node's calls, and the answers of at most 5 s, which it has not written yet.
    let one_node = (2 * LIMIT) as u64 + (5.0 * LIMIT as f64 / 0.6) as u64;
    for (fault, repeats_max) in [
        (Fault::Shutdown(1, seconds(30)), 0),
        (Fault::Leave(1, seconds(30)), 0),
        (Fault::CrashLeader(seconds(30)), one_node),
    ] {
        let mut scenario = start_job(|_, _| WORKING);
        scenario.run_for(seconds(8));
        scenario.sim().inject(fault.clone());
        finish(&mut scenario, JobStatus::Completed);
        let repeats = scenario.sim().counter(REPEATED_CALLS);
        assert!(repeats <= repeats_max, "{fault:?}: {repeats}");
    }
}

#[test]
fn a_local_job_keeps_half_of_its_rate_beside_the_fastest_server() {
    let rows_of_local_job = |has_neighbor| {
        let mut scenario = cluster(|_, _| Server::Answers(Duration::from_millis(2)));
        // Decoding is then so slow that the job with the endpoint could keep all nodes busy.
        scenario.sim().plan.service_time = Duration::from_millis(200);
        scenario.submit_with_batch_size("resnet50", 1);
        if has_neighbor {
            submit(&mut scenario);
        }
        let jobs = scenario.jobs_after(seconds(15));
        assert!(jobs.iter().all(|job| (1..INPUTS).contains(&job.stats.count)));
        assert!(jobs.iter().all(|job| job.held_back_by.is_none()));
        jobs[0].stats.count
    };
    let [alone, beside] = [false, true].map(rows_of_local_job);
    assert!(2 * beside >= alone, "{beside} rows instead of {alone}");
}

#[test]
fn a_job_says_that_it_awaits_a_slow_server() {
    let mut scenario = start_job(|_, _| Server::Answers(seconds(100)));
    let problem = job_after(&mut scenario, seconds(30)).info.problem.expect("a problem");
    assert!(problem.contains("awaits answers from its server"), "{problem}");
}
