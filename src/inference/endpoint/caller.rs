//! The threads that send the calls, and the interface through which a node's tasks reach them.
//!
//! Each endpoint has a thread `endpoint`, which starts one thread `call` for each request. No
//! method here waits for a server.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use dlc_types::InputSet;
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::failure::LoadFailure;
use dlc_types::model::ModelKey;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::image::Image;
use crate::prompt::{Prompt, Request};
use crate::queue::{Attempt, Collected, Queue};
use crate::reply::Reply;
use crate::server::Server;

struct Endpoint {
    server: Server,
    queue: Mutex<Queue>,
    /// Wakes the thread `endpoint` when a request may have become due.
    has_changed: Condvar,
}

impl Endpoint {
    /// Applies `change` to the queue at the current time.
    fn update<T>(&self, change: impl FnOnce(&mut Queue, Instant) -> T) -> T {
        let mut queue = self.queue.lock();
        let result = change(&mut queue, Instant::now());
        self.has_changed.notify_one();
        result
    }

    /// Starts the requests as they become due. It runs until the process ends.
    fn dispatch(self: Arc<Self>) {
        let mut queue = self.queue.lock();
        loop {
            let now = Instant::now();
            if let Some(attempt) = queue.poll_attempt(now) {
                MutexGuard::unlocked(&mut queue, || self.start(attempt));
            } else if let Some(time) = queue.poll_timeout(now) {
                self.has_changed.wait_until(&mut queue, time);
            } else {
                self.has_changed.wait(&mut queue);
            }
        }
    }

    fn start(self: &Arc<Self>, attempt: Attempt) {
        let ticket = attempt.ticket.clone();
        let endpoint = self.clone();
        let started = thread::Builder::new().name("call".into()).spawn(move || {
            let reply = endpoint.server.call(&attempt.request, &attempt.image);
            endpoint.update(|queue, now| queue.handle_reply(now, &attempt.ticket, reply));
        });
        // Fewer requests at once are the remedy for a lack of threads too.
        if let Err(error) = started {
            let reason =
                format!("gets no request, because this node cannot start a thread ({error})");
            self.update(|queue, now| {
                queue.handle_reply(now, &ticket, Reply::Busy { reason, pause: None })
            });
        }
    }
}

/// The endpoints of one node, by name. Clones share them.
#[derive(Clone, Default)]
pub struct Endpoints(BTreeMap<String, Arc<Endpoint>>);

impl Endpoints {
    /// Starts the thread of each endpoint. Sends nothing.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn start(servers: BTreeMap<String, Server>) -> io::Result<Endpoints> {
        let mut endpoints = BTreeMap::new();
        for (name, server) in servers {
            let phrase = format!("the server at {}", server.url());
            let queue = Mutex::new(Queue::new(phrase, server.limit(), Instant::now()));
            let endpoint = Arc::new(Endpoint { server, queue, has_changed: Condvar::new() });
            endpoints.insert(name, endpoint.clone());
            thread::Builder::new().name("endpoint".into()).spawn(move || endpoint.dispatch())?;
        }
        Ok(Endpoints(endpoints))
    }

    /// Loads the `model` of a job, whose `weights` are a [`Prompt`].
    ///
    /// # Errors
    /// This node lacks the prompt's endpoint, or earlier calls have shown that its server is away
    /// or refuses the job.
    pub fn open(&self, model: &ModelKey, weights: &[u8]) -> Result<Caller, LoadFailure> {
        let prompt: Prompt = json::parse(weights, JsonKind::Message)
            .map_err(|error| LoadFailure::Refused(format!("its prompt is malformed: {error}")))?;
        let Some(endpoint) = self.0.get(&prompt.endpoint) else {
            let name = prompt.endpoint;
            return Err(LoadFailure::NoEndpoint(format!(
                "no endpoint is called `{name}`: start a node with `--endpoint {name}=URL`"
            )));
        };
        let request =
            Request::new(prompt).map_err(|error| LoadFailure::Refused(error.to_string()))?;
        let request = Arc::new(request);
        endpoint.update(|queue, now| queue.open(now, model, &request))?;
        Ok(Caller { endpoint: endpoint.clone(), model: model.clone(), request })
    }

    /// Gives up the calls of `inputs`, in the job that has this `model`.
    pub fn drop_calls(&self, model: &ModelKey, inputs: &InputSet) {
        for endpoint in self.0.values() {
            endpoint.update(|queue, _| queue.drop_calls(model, inputs));
        }
    }
}

/// Makes the calls of one job on this node.
pub struct Caller {
    endpoint: Arc<Endpoint>,
    model: ModelKey,
    request: Arc<Request>,
}

impl Caller {
    /// Describes the server, as a phrase that completes "MODEL runs on".
    pub fn device(&self) -> String {
        format!("the server at {}", self.endpoint.server.url())
    }

    /// Returns whether `input` has a call already, so that its image need not be read.
    pub fn has_call(&self, input: u32) -> bool {
        self.endpoint.queue.lock().has_call(&self.model, input)
    }

    /// Queues the call for `input`.
    pub fn queue(&self, input: u32, image: Image) {
        self.endpoint.update(|queue, now| queue.add(now, &self.model, &self.request, input, image));
    }

    /// Takes the answers that have arrived for the `inputs` of a task. If the task `is_closing`,
    /// the calls that are not in flight are given up.
    pub fn collect(&self, inputs: &[u32], is_closing: bool) -> Collected {
        let Caller { endpoint, model, request } = self;
        endpoint.update(|queue, now| queue.collect(now, model, request, inputs, is_closing))
    }
}
