//! Jobs that call an endpoint, whose servers are slow, fail and return. Each paid call is counted.
//!
//! The tests of `dlc-endpoint` check whom the real driver blames for a failed call. This module
//! gives the state machines what that driver reports. `job_results` checks all rows.

mod scenarios;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use dlc_messages::scheduler::task::{Task, TaskResult};
use dlc_node::io::NodeEvent;
use dlc_types::failure::LoadFailure;
use dlc_types::input_result::InputResult;
use dlc_types::job::{JobSpec, OutputSpec};
use dlc_types::model::{ModelKey, OutputKind};
use dlc_types::{InputSet, JobId, Time};

use crate::clients::model_key;
use crate::event_loop::Sim;
use crate::network::HostId;
use crate::user_scenario::seconds;

/// The models of the jobs with an endpoint. Each job uses up one of them.
const MODELS: [&str; 4] = ["prompt-0", "prompt-1", "prompt-2", "prompt-3"];
/// The maximum number of calls that a node has in flight.
const LIMIT: usize = 8;
/// How long a server is away before its node gives up its calls.
const PATIENCE: Duration = seconds(2);
const PAID_CALLS: &str = "paid calls";
const REPEATED_CALLS: &str = "calls that were paid again";
/// The calls that were in flight when their server went away.
const LOST_CALLS: &str = "calls without a response";

pub fn is_endpoint(model: &ModelKey) -> bool {
    MODELS.contains(&model.name.as_str())
}

/// The state of one node's server.
#[derive(Clone, Copy, PartialEq)]
pub enum Server {
    /// Each call takes from half to one and a half of this time, and some take five times as long.
    Answers(Duration),
    Away,
    /// The quota is empty. The calls in flight still get their answers.
    Refuses,
    /// The node lacks the endpoint.
    Absent,
}

/// Decides the state of a node's server at a time.
pub type ServerScript = fn(HostId, Time) -> Server;

/// The servers of a run.
#[derive(Default)]
pub struct Endpoints {
    /// `None` if no job of the run has an endpoint.
    script: Option<ServerScript>,
    used_models: usize,
    has_refused: Cell<bool>,
    /// How often each input was paid for, not counting the calls that a server has lost.
    payments: BTreeMap<(JobId, u32), u64>,
}

impl Endpoints {
    /// Configures the servers of a run. In every fourth seed, each node's server has its own speed,
    /// and is away once briefly, and once for long.
    pub fn for_seed(seed: u64) -> Endpoints {
        let script: ServerScript = |host, now| {
            let second = now.since(Time(0)).as_secs();
            let start = 13 + 2 * host as u64;
            if second == start || (start + 4..start + 10).contains(&second) {
                return Server::Away;
            }
            Server::Answers(Duration::from_millis(50 << (host % 5)))
        };
        Endpoints { script: (seed % 4 == 3).then_some(script), ..Endpoints::default() }
    }

    /// Returns whether any server has had an empty quota, which may fail a job.
    pub fn has_refused(&self) -> bool {
        self.has_refused.get()
    }
}

/// One call of a process.
pub struct Call {
    job: JobId,
    answer: InputResult,
    state: CallState,
}

#[derive(Clone, Copy, PartialEq)]
enum CallState {
    Waiting,
    /// The call was sent at this time.
    Sent(Time),
    Answered,
}

/// The calls of a process, by model and input.
#[derive(Default)]
pub struct Calls {
    calls: BTreeMap<(ModelKey, u32), Call>,
    /// This includes the calls that the node has dropped.
    in_flight: usize,
}

impl Sim {
    fn server(&self, id: HostId, time: Time) -> Server {
        let server = self.endpoints.script.expect("the run has endpoints")(id, time);
        self.endpoints.has_refused.update(|has_refused| has_refused || server == Server::Refuses);
        server
    }

    fn calls_of(&mut self, id: HostId) -> &mut Calls {
        &mut self.hosts[id].process_mut().expect("node is running").calls
    }

    pub fn publish_prompts(&mut self) {
        if self.endpoints.script.is_some() {
            MODELS.into_iter().for_each(|model| self.publish_model(model));
        }
    }

    /// Makes `spec` call an endpoint, if the run has endpoints and an unused model.
    pub fn with_endpoint(&mut self, spec: JobSpec) -> JobSpec {
        let unused = MODELS.get(self.endpoints.used_models);
        let Some(model) = unused.filter(|_| self.endpoints.script.is_some()) else { return spec };
        self.endpoints.used_models += 1;
        self.count("jobs with an endpoint");
        let output = OutputSpec { kind: OutputKind::Answer, ..OutputSpec::default() };
        JobSpec { model: model_key(model), output, ..spec }
    }

    /// Returns why node `id` cannot load `model`, if that is an endpoint without a working server.
    pub fn check_server(&self, id: HostId, model: &ModelKey) -> Result<(), LoadFailure> {
        if !is_endpoint(model) {
            return Ok(());
        }
        match self.server(id, self.now) {
            Server::Answers(_) => Ok(()),
            Server::Away => Err(LoadFailure::Unavailable("the server is away".into())),
            Server::Refuses => Err(LoadFailure::Refused("the quota is empty".into())),
            Server::Absent => Err(LoadFailure::NoEndpoint("there is no such endpoint".into())),
        }
    }

    /// Removes the inputs that have a call from `task`, so that they are not read, and returns
    /// them.
    pub fn remove_awaited_inputs(&mut self, id: HostId, task: &mut Task) -> Vec<u32> {
        let Calls { calls, .. } = self.calls_of(id);
        let Task { model, canary, inputs, .. } = task;
        let awaited = inputs.extract_if(.., |input| {
            Some(input.index) != *canary && calls.contains_key(&(model.clone(), input.index))
        });
        awaited.map(|input| input.index).collect()
    }

    pub fn drop_calls(&mut self, id: HostId, model: &ModelKey, inputs: &InputSet) {
        self.count("orders to drop calls");
        let Calls { calls, .. } = self.calls_of(id);
        calls.retain(|(own, input), _| own != model || !inputs.contains(input));
    }

    /// Ends a `task` that has read its new inputs, and whose `result` has their future answers. It
    /// queues their calls, and collects the answers for them and for the `awaited` inputs.
    pub fn make_calls(
        &mut self,
        id: HostId,
        task: &Task,
        awaited: Vec<u32>,
        result: &mut TaskResult,
    ) {
        let mut inputs = awaited;
        for (input, answer) in result.rows.extract_if(.., |(_, result)| result.is_ok()) {
            if Some(input) == task.canary {
                result.unfinished.push(input);
                continue;
            }
            let call = Call { job: task.job, answer, state: CallState::Waiting };
            self.calls_of(id).calls.insert((task.model.clone(), input), call);
            inputs.push(input);
        }
        let must_unload = self.must_unload(id, &task.model);
        let Calls { calls, .. } = self.calls_of(id);
        if task.is_closing || must_unload {
            calls.retain(|(own, _), call| *own != task.model || call.state != CallState::Waiting);
        }
        for input in inputs {
            let key = (task.model.clone(), input);
            match calls.get(&key).map(|call| call.state) {
                Some(CallState::Answered) => {
                    result.rows.extend(calls.remove(&key).map(|call| (input, call.answer)));
                    result.calls.usage.input_tokens += 1;
                }
                Some(_) => result.unfinished.push(input),
                None => {}
            }
        }
        result.calls.room = (2 * LIMIT).saturating_sub(calls.len()) as u32;
        self.send_calls(id);
        if must_unload {
            self.count("servers that a node has given up");
            self.hosts[id]
                .process_mut()
                .expect("node is running")
                .loaded_models
                .remove(&task.model);
            self.handle_node(id, NodeEvent::ModelsEvicted(vec![task.model.clone()]));
        }
    }

    fn must_unload(&mut self, id: HostId, model: &ModelKey) -> bool {
        let earlier = Time(self.now.0.saturating_sub(PATIENCE.as_nanos() as u64));
        let is_gone = match self.server(id, self.now) {
            Server::Away => self.server(id, earlier) == Server::Away,
            server => server == Server::Refuses,
        };
        let mut calls = self.calls_of(id).calls.iter();
        is_gone
            && !calls
                .any(|((own, _), call)| own == model && matches!(call.state, CallState::Sent(_)))
    }

    fn send_calls(&mut self, id: HostId) {
        let Server::Answers(usual) = self.server(id, self.now) else { return };
        let now = self.now;
        while self.calls_of(id).in_flight < LIMIT {
            let Calls { calls, in_flight } = self.calls_of(id);
            let waiting = calls.iter_mut().find(|(_, call)| call.state == CallState::Waiting);
            let Some((key, call)) = waiting else { return };
            call.state = CallState::Sent(now);
            *in_flight += 1;
            let key = key.clone();
            let job = call.job;
            self.pay(job, key.1);
            let factor = if self.streams.devices.chance(5) { 5 } else { 1 };
            let latency = factor * self.streams.devices.duration_between(usual / 2, 3 * usual / 2);
            self.after_in_process(latency, self.boot_id(id), move |sim| {
                sim.end_call(id, job, &key, now)
            });
        }
    }

    fn end_call(&mut self, id: HostId, job: JobId, key: &(ModelKey, u32), sent: Time) {
        let mut state = CallState::Answered;
        if self.server(id, self.now) == Server::Away {
            self.count(LOST_CALLS);
            *self.endpoints.payments.get_mut(&(job, key.1)).expect("it was paid") -= 1;
            state = CallState::Waiting;
        }
        let Calls { calls, in_flight } = self.calls_of(id);
        *in_flight -= 1;
        if let Some(call) = calls.get_mut(key).filter(|call| call.state == CallState::Sent(sent)) {
            call.state = state;
        }
        self.send_calls(id);
    }

    /// Counts a call, and checks that its input is paid again at most once for each fault so far.
    fn pay(&mut self, job: JobId, input: u32) {
        self.count(PAID_CALLS);
        let payments = self.endpoints.payments.entry((job, input)).or_default();
        *payments += 1;
        let payments = *payments;
        if payments > 1 {
            self.count(REPEATED_CALLS);
        }
        let faults = self.checker.fault_count;
        if payments > 1 + u64::from(faults) {
            let message =
                format!("input {input} of job {job} is paid {payments} times in {faults} faults");
            self.report_violation("paid calls", message);
        }
    }
}
