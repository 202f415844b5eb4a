//! The calls of one job, and who is to blame when one of them fails.
//!
//! A failed call is a *suspect* until the server has answered for the test image, with the same
//! prompt. While the server gives no answer at all, it gets only that image.
//!
//! | the test image | the suspect |
//! |---|---|
//! | is rejected too | The server refuses the job, for example because of its model or its prompt. |
//! | passes at once | It was rejected or has timed out: it gets an error. After any other failure it is sent again, and gets an error if that keeps happening. |
//! | passes after an outage | It is sent again. After two outages it runs alone, and gets an error if there is a third. |
//!
//! A call that is only refused as too many waits for its next turn. It becomes a suspect if that
//! keeps happening. A wrong key or an empty quota refuses the job without a test.
//!
//! The coordinator has each input with an error tried once more, so all of this happens twice
//! before there is an error row.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlc_model::postprocess::answer;
use dlc_types::InputSet;
use dlc_types::calls::Usage;
use dlc_types::failure::LoadFailure;
use dlc_types::outcome::Outcome;

use super::{Attempt, Collected, FinishedCall, Ticket};
use crate::image::Image;
use crate::prompt::Request;
use crate::reply::{Answer, BadAnswer, Failure, FailureKind, Reply};

/// How often a call may fail on a server that passes the test image. Some servers fail at random.
const FAILURES_MAX: u32 = 5;
/// A call that was in flight at the start of this many outages may be their cause.
const OUTAGES_MAX: u32 = 2;
/// A call is a suspect each time that a busy server has refused it this often. Tests must be rarer
/// than attempts, or they would use up a low rate limit.
const REFUSALS_PER_TEST: u32 = 4;
/// If this many answers are unusable before any is usable, the request or the server may be wrong.
const BAD_ANSWERS_MAX: u32 = 8;
const EXAMPLE_CHARS_MAX: usize = 500;
/// The interval between the tests of a server that gives no answer.
const TEST_INTERVAL: Duration = Duration::from_millis(500);
/// The tests end if no task and no load has concerned the job for this long, as after its end.
const TESTING_TIME_MAX: Duration = Duration::from_secs(12);
/// How long a server may give no answer before the node gives up its calls, so that other nodes can
/// take them. A short restart thus costs no more than its own time.
const PATIENCE: Duration = Duration::from_secs(15);
/// Replaces [`PATIENCE`] for a server that has never answered. Its URL may be wrong, which the user
/// must learn.
const FIRST_PATIENCE: Duration = Duration::from_secs(1);

/// How long the job waits for a server that has never answered, which may be loading its model.
const FIRST_ANSWER_TIME_MAX: Duration = Duration::from_secs(30 * 60);

enum State {
    Waiting,
    /// The attempt with this number is in flight.
    Sent(u64),
    Suspect {
        failure: Failure,
        since: Instant,
        /// Whether the test image has failed since.
        has_seen_outage: bool,
    },
    Finished {
        outcome: Outcome,
        latency: Duration,
    },
}

struct Call {
    image: Image,
    /// The call's place in the order of all calls to the server.
    position: u64,
    state: State,
    failures: u32,
    refusals: u32,
}

impl Call {
    /// Decides about a suspect, now that the server has passed a test that was `sent` at that time.
    /// `count_outage` adds an outage to the call's record, and returns their number.
    fn judge(&mut self, sent: Instant, count_outage: impl FnOnce() -> u32) {
        let State::Suspect { failure, since, has_seen_outage } = &self.state else { return };
        if sent < *since {
            return;
        }
        let is_at_fault = if *has_seen_outage {
            count_outage() > OUTAGES_MAX
        } else {
            self.failures += 1;
            let would_recur = matches!(failure.kind, FailureKind::Rejected | FailureKind::TimedOut);
            would_recur || self.failures >= FAILURES_MAX
        };
        if !is_at_fault {
            self.state = State::Waiting;
            return;
        }
        let reason = format!("the server works, but for this image it {}", failure.reason);
        self.state = State::Finished { outcome: Outcome::Error(reason), latency: Duration::ZERO };
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Test {
    Needless,
    Due(Instant),
    Sent,
}

/// The time since the server's last answer, if a call has failed in it.
struct Trouble {
    since: Instant,
    /// The [reason](Failure::reason) of the latest failure.
    reason: String,
}

pub(super) struct JobCalls {
    request: Arc<Request>,
    calls: BTreeMap<u32, Call>,
    /// The number of outages that began while the call of an input was in flight. It outlasts the
    /// call, which the node gives up if the server is slow to restart.
    outages: BTreeMap<u32, u32>,
    test: Test,
    trouble: Option<Trouble>,
    /// Why the server refuses the whole job, as the predicate of a sentence about the server.
    refusal: Option<String>,
    has_answered: bool,
    /// When the first call has failed.
    silent_since: Option<Instant>,
    /// The number of answers that were no results. `None` once the server has given a result.
    bad_answers: Option<u32>,
    /// What the calls have used since the last task.
    usage: Usage,
    touched: Instant,
}

/// The interface for tasks.
impl JobCalls {
    pub(super) fn new(request: Arc<Request>, now: Instant) -> JobCalls {
        JobCalls {
            request,
            calls: BTreeMap::new(),
            outages: BTreeMap::new(),
            test: Test::Needless,
            trouble: None,
            refusal: None,
            has_answered: false,
            silent_since: None,
            bad_answers: Some(0),
            usage: Usage::default(),
            touched: now,
        }
    }

    pub(super) fn touch(&mut self, now: Instant) {
        self.touched = now;
    }

    pub(super) fn touched(&self) -> Instant {
        self.touched
    }

    pub(super) fn len(&self) -> usize {
        self.calls.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub(super) fn contains(&self, input: u32) -> bool {
        self.calls.contains_key(&input)
    }

    pub(super) fn waiting_bytes(&self) -> usize {
        let waiting = self.calls.values().filter(|call| matches!(call.state, State::Waiting));
        waiting.map(|call| call.image.encoded.len()).sum()
    }

    pub(super) fn add(&mut self, input: u32, position: u64, image: Image) {
        let mut state = State::Waiting;
        if self.outages_of(input) > OUTAGES_MAX {
            let reason = "the server works, but has stopped each time that it got this image";
            state =
                State::Finished { outcome: Outcome::Error(reason.into()), latency: Duration::ZERO };
        }
        let call = Call { image, position, state, failures: 0, refusals: 0 };
        self.calls.entry(input).or_insert(call);
    }

    fn outages_of(&self, input: u32) -> u32 {
        self.outages.get(&input).copied().unwrap_or(0)
    }

    pub(super) fn remove(&mut self, inputs: &InputSet) {
        self.calls.retain(|input, _| !inputs.contains(input));
    }

    /// Says whether the node may take inputs again. `server` names the server for the user.
    pub(super) fn reopen(&mut self, server: &str, is_paused: bool) -> Result<(), LoadFailure> {
        if let Some(reason) = &self.refusal {
            return Err(LoadFailure::Refused(format!("{server} {reason}")));
        }
        // A server that is only busy gets no test image, which would use up its rate limit.
        if let Some(Trouble { reason, .. }) = &self.trouble
            && (is_paused || self.test != Test::Needless)
        {
            let mut wait = String::from("The job goes on when that server answers");
            if !self.has_answered {
                wait += &format!(" within {} minutes", FIRST_ANSWER_TIME_MAX.as_secs() / 60);
            }
            return Err(LoadFailure::Unavailable(format!("{server} {reason}. {wait}")));
        }
        self.trouble = None;
        Ok(())
    }

    pub(super) fn collect(&mut self, now: Instant, inputs: &[u32], is_closing: bool) -> Collected {
        let mut collected = Collected { must_unload: self.must_unload(now), ..Default::default() };
        if collected.must_unload {
            for (input, call) in &self.calls {
                if let State::Suspect { failure, has_seen_outage, .. } = &call.state
                    && (*has_seen_outage || failure.kind == FailureKind::TimedOut)
                {
                    *self.outages.entry(*input).or_default() += 1;
                }
            }
        }
        if is_closing || collected.must_unload {
            self.calls
                .retain(|_, call| matches!(call.state, State::Sent(_) | State::Finished { .. }));
        }
        let mut total_latency = Duration::ZERO;
        for input in inputs {
            match self.calls.remove(input) {
                Some(Call { state: State::Finished { outcome, latency }, .. }) => {
                    total_latency += latency;
                    collected.finished.push(FinishedCall { input: *input, outcome });
                }
                Some(call) => {
                    self.calls.insert(*input, call);
                    collected.unfinished.push(*input);
                }
                None => {}
            }
        }
        collected.report.usage = std::mem::take(&mut self.usage);
        collected.report.latency = total_latency / collected.finished.len().max(1) as u32;
        collected
    }

    fn must_unload(&self, now: Instant) -> bool {
        // A call in flight may be paid already, however long it takes.
        if self.calls.values().any(|call| matches!(call.state, State::Sent(_))) {
            return false;
        }
        let patience = if self.has_answered { PATIENCE } else { FIRST_PATIENCE };
        // The test image may take as long as any answer, and its result may well be a refusal.
        let is_away = self.trouble.as_ref().is_some_and(|trouble| trouble.since + patience <= now);
        self.refusal.is_some() || is_away && !self.awaits_first_test()
    }

    /// Returns whether the server has promptly failed a call, and now works on the first test
    /// since.
    fn awaits_first_test(&self) -> bool {
        let is_fresh = |call: &Call| {
            matches!(&call.state, State::Suspect { failure, has_seen_outage: false, .. }
                if failure.kind != FailureKind::TimedOut)
        };
        self.test == Test::Sent && self.calls.values().any(is_fresh)
    }
}

/// The interface for the server.
impl JobCalls {
    /// Returns when the test image should be sent, if it should.
    pub(super) fn test_due(&self, now: Instant) -> Option<Instant> {
        let Test::Due(due) = self.test else { return None };
        (self.refusal.is_none() && now < self.touched + TESTING_TIME_MAX).then_some(due)
    }

    /// Returns the position and the input of the next call to send.
    pub(super) fn next_waiting(&self) -> Option<(u64, u32)> {
        let is_in_doubt = self.trouble.is_some() || self.doubts_request();
        if self.refusal.is_some() || is_in_doubt && self.test != Test::Needless {
            return None;
        }
        let waiting = self.calls.iter().filter(|(_, call)| matches!(call.state, State::Waiting));
        waiting.map(|(input, call)| (call.position, *input)).min()
    }

    fn doubts_request(&self) -> bool {
        self.bad_answers.is_some_and(|count| count >= BAD_ANSWERS_MAX)
    }

    pub(super) fn must_run_alone(&self, input: u32) -> bool {
        self.outages_of(input) >= OUTAGES_MAX
    }

    pub(super) fn begin(&mut self, ticket: Ticket) -> Attempt {
        let request = self.request.clone();
        let Some(input) = ticket.input else {
            self.test = Test::Sent;
            return Attempt { ticket, image: request.test_image(), request };
        };
        let call = self.calls.get_mut(&input).expect("only a waiting call is sent");
        call.state = State::Sent(ticket.number);
        Attempt { ticket, request, image: call.image.encoded.clone() }
    }

    pub(super) fn handle_reply(&mut self, now: Instant, ticket: &Ticket, mut reply: Reply) {
        if let Reply::Failed(Failure { kind, reason }) = &mut reply {
            match kind {
                FailureKind::Denied => self.refusal = Some(reason.clone()),
                // A server that has answered has the right URL and the model.
                FailureKind::NotFound if !self.has_answered => *kind = FailureKind::Rejected,
                _ => {}
            }
        }
        match &reply {
            Reply::Answer(answer) => {
                self.usage.add(answer.usage());
                self.has_answered = true;
                self.trouble = None;
            }
            Reply::Busy { reason, .. } | Reply::Failed(Failure { reason, .. }) => {
                let since = self.trouble.as_ref().map_or(now, |trouble| trouble.since);
                self.trouble = Some(Trouble { since, reason: reason.clone() });
                let is_overdue =
                    *self.silent_since.get_or_insert(now) + FIRST_ANSWER_TIME_MAX <= now;
                if is_overdue && !self.has_answered {
                    let minutes = FIRST_ANSWER_TIME_MAX.as_secs() / 60;
                    self.refusal = Some(format!(
                        "{reason}. It has given no answer in {minutes} minutes: check its URL and \
                         its log"
                    ));
                }
            }
        }
        match ticket.input {
            Some(input) => self.handle_call(now, input, ticket, reply),
            None => self.handle_test(now, ticket.sent, reply),
        }
    }

    fn handle_call(&mut self, now: Instant, input: u32, ticket: &Ticket, reply: Reply) {
        // The input may have left the node's lease, and may even have come back.
        let call = self.calls.get_mut(&input);
        let is_awaited =
            |state: &State| matches!(state, State::Sent(sent) if *sent == ticket.number);
        let Some(call) = call.filter(|call| is_awaited(&call.state)) else { return };
        let mut needs_test = false;
        call.state = match reply {
            Reply::Busy { reason, .. } => {
                // The other calls go first, in case the server refuses only this one.
                call.position = ticket.number;
                call.refusals += 1;
                needs_test = call.refusals % REFUSALS_PER_TEST == 0;
                let failure = Failure { kind: FailureKind::Overloaded, reason };
                let suspect = State::Suspect { failure, since: now, has_seen_outage: false };
                if needs_test { suspect } else { State::Waiting }
            }
            Reply::Failed(failure) => {
                needs_test = true;
                let is_lost =
                    matches!(failure.kind, FailureKind::Disconnected | FailureKind::TimedOut);
                self.usage.lost_calls += u64::from(is_lost);
                match failure.kind {
                    FailureKind::Unreachable | FailureKind::Denied => State::Waiting,
                    _ => State::Suspect { failure, since: now, has_seen_outage: false },
                }
            }
            Reply::Answer(answer) => {
                let so_far = self.bad_answers.filter(|_| answer.values.is_err());
                self.bad_answers = so_far.map(|count| count + 1);
                let outcome = outcome_of(answer, &mut call.image, &self.request);
                State::Finished { outcome, latency: now - ticket.sent }
            }
        };
        if (needs_test || self.doubts_request()) && self.test == Test::Needless {
            self.test = Test::Due(now);
        }
    }

    fn handle_test(&mut self, now: Instant, sent: Instant, reply: Reply) {
        self.test = Test::Due(now + TEST_INTERVAL);
        match reply {
            Reply::Busy { .. } => self.clear_refused_calls(),
            Reply::Failed(Failure { kind: FailureKind::Rejected, reason }) => {
                self.refusal = Some(reason)
            }
            Reply::Failed(_) => {
                for call in self.calls.values_mut() {
                    if let State::Suspect { has_seen_outage, .. } = &mut call.state {
                        *has_seen_outage = true;
                    }
                }
            }
            Reply::Answer(Answer { values: Err(problem), .. }) if self.doubts_request() => {
                let summary = match problem {
                    BadAnswer::Misfit { .. } => {
                        "seems to ignore --schema, because none of its first answers fits. Use a \
                         server with structured outputs, or describe the fields in --prompt"
                    }
                    _ => "has given no result among its first answers",
                };
                let example = problem.to_string().replace(char::is_control, " ");
                self.refusal =
                    Some(format!("{summary}. For a test image, {example:.EXAMPLE_CHARS_MAX$}"));
            }
            Reply::Answer(_) => {
                if self.doubts_request() {
                    self.bad_answers = None;
                }
                for (input, call) in &mut self.calls {
                    let outages = self.outages.entry(*input);
                    call.judge(sent, || *outages.and_modify(|count| *count += 1).or_insert(1));
                }
                // A call that has failed during the test needs a later test.
                self.test = if self.has_suspect() { Test::Due(now) } else { Test::Needless };
            }
        }
    }

    fn has_suspect(&self) -> bool {
        self.calls.values().any(|call| matches!(call.state, State::Suspect { .. }))
    }

    /// Clears the suspects that a busy server has refused, now that it has refused the test image
    /// too.
    fn clear_refused_calls(&mut self) {
        for call in self.calls.values_mut() {
            if let State::Suspect { failure, .. } = &call.state
                && failure.kind == FailureKind::Overloaded
            {
                call.state = State::Waiting;
                call.failures = 0;
            }
        }
        // Further tests would take the few requests that the server admits.
        if !self.has_suspect() && !self.doubts_request() {
            self.test = Test::Needless;
        }
    }
}

fn outcome_of(
    Answer { values, input_tokens, output_tokens }: Answer,
    image: &mut Image,
    request: &Request,
) -> Outcome {
    let [width, height] = image.size.map(|side| Some(side.into()));
    let counts = [input_tokens, output_tokens, width, height];
    match values {
        Ok(values) => answer::row(values, counts, image.metadata.take()),
        Err(problem) => answer::error_row(problem.to_string(), request.column_count(), counts),
    }
}
