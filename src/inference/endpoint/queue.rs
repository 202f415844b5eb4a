//! Decides which call a server gets next. It does no I/O, and the time is an argument.
//!
//! The calls of all jobs leave in the order of their arrival, as far as the [`Window`] allows. Each
//! job has its own [`JobCalls`], which find out whether a failure is an image's or the server's.

mod job_calls;
#[cfg(test)]
mod tests;
mod window;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlc_types::InputSet;
use dlc_types::calls::CallReport;
use dlc_types::failure::LoadFailure;
use dlc_types::model::ModelKey;
use dlc_types::outcome::Outcome;

use self::job_calls::JobCalls;
use self::window::Window;
use crate::image::Image;
use crate::prompt::Request;
use crate::reply::Reply;

/// The node wants no further input while the images that wait to be sent have this many bytes.
const WAITING_BYTES_MAX: usize = 64 << 20;
/// A job without calls is forgotten once no task and no load has concerned it for this long.
const IDLE_TIME_MAX: Duration = Duration::from_secs(600);

/// A call that has ended for good.
pub struct FinishedCall {
    /// The index of the call's input in its job.
    pub input: u32,
    /// The row, or the reason why there is none.
    pub outcome: Outcome,
}

/// What one task collects.
#[derive(Default)]
pub struct Collected {
    /// The calls that have ended.
    pub finished: Vec<FinishedCall>,
    /// The task's inputs that still await their answers.
    pub unfinished: Vec<u32>,
    /// The node's room for more inputs, and the tokens.
    pub report: CallReport,
    /// Whether the server is away, or refuses the job. The node has then given up its calls, and
    /// must unload the model. The next load says why.
    pub must_unload: bool,
}

/// Identifies one attempt of a call. Its number rises with each attempt, in any job.
#[derive(Clone)]
pub(crate) struct Ticket {
    job: ModelKey,
    /// The call's input, or `None` for the test image.
    input: Option<u32>,
    number: u64,
    sent: Instant,
}

/// A request to send. Its reply must go to [`Queue::handle_reply`].
pub(crate) struct Attempt {
    pub(crate) ticket: Ticket,
    pub(crate) request: Arc<Request>,
    /// The JPEG in Base64.
    pub(crate) image: Arc<str>,
}

/// All calls of one node to one server. A job is known by its model, which no other job has.
pub(crate) struct Queue {
    /// How messages name the server.
    server: String,
    window: Window,
    jobs: BTreeMap<ModelKey, JobCalls>,
    /// Numbers the calls and their attempts.
    counter: u64,
    /// Whether the only call in flight must stay the only one.
    is_exclusive: bool,
}

impl Queue {
    pub(crate) fn new(server: String, limit: usize, now: Instant) -> Queue {
        let window = Window::new(limit, now);
        Queue { server, window, jobs: BTreeMap::new(), counter: 0, is_exclusive: false }
    }

    fn touch(&mut self, now: Instant, job: &ModelKey, request: &Arc<Request>) -> &mut JobCalls {
        self.jobs.retain(|_, calls| !calls.is_empty() || now < calls.touched() + IDLE_TIME_MAX);
        let new = || JobCalls::new(request.clone(), now);
        let calls = self.jobs.entry(job.clone()).or_insert_with(new);
        calls.touch(now);
        calls
    }

    /// Says whether the node may take inputs of `job`. A server counts as working until it fails.
    pub(crate) fn open(
        &mut self,
        now: Instant,
        job: &ModelKey,
        request: &Arc<Request>,
    ) -> Result<(), LoadFailure> {
        let is_paused = self.window.pause_end(now).is_some();
        let server = self.server.clone();
        self.touch(now, job, request).reopen(&server, is_paused)
    }

    /// Returns whether `input` has a call, which may have ended.
    pub(crate) fn has_call(&self, job: &ModelKey, input: u32) -> bool {
        self.jobs.get(job).is_some_and(|calls| calls.contains(input))
    }

    pub(crate) fn add(
        &mut self,
        now: Instant,
        job: &ModelKey,
        request: &Arc<Request>,
        input: u32,
        image: Image,
    ) {
        self.counter += 1;
        let position = self.counter;
        self.touch(now, job, request).add(input, position, image);
    }

    /// Forgets the calls of `inputs`. A call in flight still counts toward the limit until it ends.
    pub(crate) fn drop_calls(&mut self, job: &ModelKey, inputs: &InputSet) {
        if let Some(calls) = self.jobs.get_mut(job) {
            calls.remove(inputs);
        }
    }

    /// Takes the answers for the `inputs` of a task. If the task `is_closing`, the calls that are
    /// not in flight are given up.
    pub(crate) fn collect(
        &mut self,
        now: Instant,
        job: &ModelKey,
        request: &Arc<Request>,
        inputs: &[u32],
        is_closing: bool,
    ) -> Collected {
        let mut collected = self.touch(now, job, request).collect(now, inputs, is_closing);
        // With twice the limit, each slot that becomes free has a call waiting for it.
        let others = self.jobs.iter().filter(|(other, calls)| *other != job && !calls.is_empty());
        let share = (2 * self.window.limit() / (1 + others.count())).max(1);
        let calls = &self.jobs[job];
        if calls.waiting_bytes() < WAITING_BYTES_MAX {
            collected.report.room = share.saturating_sub(calls.len()) as u32;
        }
        collected
    }

    /// Returns the next request to send, if one is due.
    pub(crate) fn poll_attempt(&mut self, now: Instant) -> Option<Attempt> {
        if self.is_exclusive || !self.window.has_room(now) {
            return None;
        }
        let (job, input) = self.choose(now)?;
        let calls = self.jobs.get_mut(&job).expect("the job was just chosen");
        if input.is_some_and(|input| calls.must_run_alone(input)) {
            // The later calls wait too, or this one would never be alone.
            if !self.window.is_empty() {
                return None;
            }
            self.is_exclusive = true;
        }
        self.counter += 1;
        self.window.begin_call();
        Some(calls.begin(Ticket { job, input, number: self.counter, sent: now }))
    }

    /// Returns the job and the input of the next call. Test images go first.
    fn choose(&self, now: Instant) -> Option<(ModelKey, Option<u32>)> {
        let mut oldest: Option<(u64, &ModelKey, u32)> = None;
        for (job, calls) in &self.jobs {
            if calls.test_due(now).is_some_and(|due| due <= now) {
                return Some((job.clone(), None));
            }
            if let Some((position, input)) = calls.next_waiting()
                && oldest.is_none_or(|(earliest, ..)| position < earliest)
            {
                oldest = Some((position, job, input));
            }
        }
        oldest.map(|(_, job, input)| (job.clone(), Some(input)))
    }

    pub(crate) fn handle_reply(&mut self, now: Instant, ticket: &Ticket, reply: Reply) {
        self.is_exclusive = false;
        self.window.end_call(now, ticket.sent, &reply);
        if let Some(calls) = self.jobs.get_mut(&ticket.job) {
            calls.handle_reply(now, ticket, reply);
        }
    }

    /// Returns when a request may become due without any other event.
    pub(crate) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let tests = self.jobs.values().filter_map(|calls| calls.test_due(now));
        tests.chain(self.window.pause_end(now)).filter(|time| now < *time).min()
    }
}
