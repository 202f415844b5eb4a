//! Drives a simulated cluster step by step, as a user would.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use dlc_messages::client::{JobSummary, ReadRequest, Reply, Straggler};
use dlc_messages::scheduler::JobControl;
use dlc_types::job::JobSpec;

use crate::clients::model_key;
use crate::event_loop::Sim;
use crate::model_loads::{LoadScript, ModelLoads};
use crate::workload::Operation;

pub const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// A cluster without random faults or clients.
pub struct Scenario(Sim);

impl Scenario {
    /// Returns a cluster at second 12, with a dataset of 1,000 images.
    pub fn with_nodes(seed: u64, start_times: &[Duration], resnet_load: LoadScript) -> Scenario {
        let mut sim = Sim::with_plan(seed, std::env::var_os("SHOW").is_some(), |plan| {
            plan.node_count = start_times.len();
            plan.start_times = start_times.into();
            plan.operations = vec![(seconds(8), Operation::PutMatching("set.png".into(), 1_000))];
            plan.faults.clear();
            plan.disk_latency_factor = 1;
            plan.service_time = Duration::from_millis(80);
        });
        sim.model_loads = ModelLoads::Scripted(resnet_load);
        sim.schedule_operations();
        let mut scenario = Scenario(sim);
        scenario.run_for(seconds(12));
        scenario
    }

    pub fn sim(&mut self) -> &mut Sim {
        &mut self.0
    }

    fn run_until_finished(&mut self) {
        self.0.finished = false;
        // The budget of events suits a minute, so each step of a longer scenario gets its own.
        self.0.handled = 0;
        self.0.run();
        if let Some(violation) = &self.0.violation {
            panic!("{violation}");
        }
    }

    pub fn run_for(&mut self, time: Duration) {
        self.0.after(time, |sim| sim.finished = true);
        self.run_until_finished();
    }

    pub fn submit_with_batch_size(&mut self, model: &str, batch_size: u32) {
        let spec = JobSpec::new(model_key(model), "set.png");
        self.0.submit_job(0, JobSpec { batch_size: Some(batch_size), ..spec });
        self.run_for(Duration::from_millis(500));
    }

    pub fn control(&mut self, job: u64, control: JobControl) {
        self.0.control_random_job(0, job, control);
        self.run_for(Duration::from_millis(500));
    }

    /// Lets `time` pass, and returns the jobs as `job_stats` then shows them.
    pub fn jobs_after(&mut self, time: Duration) -> Vec<JobSummary> {
        self.run_for(time);
        let Some(Reply::Jobs(jobs)) = self.read(ReadRequest::Jobs) else {
            panic!("job_stats has failed")
        };
        jobs
    }

    /// Lets `time` pass, and returns the nodes of which `status` then warns.
    pub fn stragglers_after(&mut self, time: Duration) -> Vec<Straggler> {
        self.run_for(time);
        let Some(Reply::Stragglers(stragglers)) = self.read(ReadRequest::Stragglers) else {
            panic!("status has failed")
        };
        stragglers
    }

    fn read(&mut self, request: ReadRequest) -> Option<Reply> {
        let received = Rc::new(RefCell::new(None));
        let sender = received.clone();
        let host = self.0.random_member().expect("a node is up");
        self.0.send_request(host, request, move |sim, reply| {
            sender.replace(reply);
            sim.finished = true;
        });
        self.run_until_finished();
        received.take()
    }
}
