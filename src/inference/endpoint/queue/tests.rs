//! Runs the queue against scripted servers, in virtual time.

use dlc_image::{InputImage, Layout, Samples};
use dlc_rows::Value;
use dlc_types::Digest;

use super::*;
use crate::Prompt;
use crate::reply::{Answer, BadAnswer, FailureKind};

const LIMIT: usize = 8;
const STEP: Duration = Duration::from_millis(100);
/// How long a run goes on after the node has first unloaded the model.
const RETURN_TIME_MAX: Duration = Duration::from_secs(2_000);

/// What a scripted server sees of a request.
struct Seen {
    /// `None` for the test image.
    input: Option<u32>,
    elapsed: Duration,
}

#[derive(Default)]
struct Run {
    results: Vec<u32>,
    errors: Vec<u32>,
    /// The inputs of all requests, in their order.
    requests: Vec<Option<u32>>,
    /// When the node has unloaded the model, and what the next load has said.
    unloaded: Option<(Duration, LoadFailure)>,
    /// Why the job has ended for good.
    refusal: Option<String>,
}

impl Run {
    fn record_refusal(&mut self, failure: &LoadFailure) {
        if let LoadFailure::Refused(reason) = failure {
            self.refusal = Some(reason.clone());
        }
    }
}

fn answer(values: Result<Vec<Value>, BadAnswer>) -> Reply {
    Reply::Answer(Answer { values, input_tokens: None, output_tokens: None })
}

fn good() -> Reply {
    answer(Ok(vec![Value::Text("a cat".into())]))
}

fn misfit() -> Reply {
    answer(Err(BadAnswer::Misfit { cause: "it is prose".into(), answer: "a cat".into() }))
}

fn failed(kind: FailureKind) -> Reply {
    Reply::failed(kind, "fails".into())
}

/// Queues `count` inputs. In each step, `server` gets all requests in flight, and replies to each.
fn run_batches(count: u32, mut server: impl FnMut(&[Seen]) -> Vec<Reply>) -> Run {
    let start = Instant::now();
    let job = ModelKey::new("model".parse().unwrap(), Digest([0; 32]));
    let prompt = r#"{"endpoint": "e", "model": "m", "text": "?", "max_side": 8, "fields": {}}"#;
    let request = Arc::new(Request::new(serde_json::from_str::<Prompt>(prompt).unwrap()).unwrap());
    let pixel = InputImage { layout: Layout::new(1, 1, Samples::Pixels(1)), bytes: vec![0].into() };
    let mut queue = Queue::new("it".into(), LIMIT, start);
    let mut open = Vec::from_iter(0..count);
    for input in &open {
        queue.add(start, &job, &request, *input, Image::new(&pixel, None));
    }
    let mut run = Run::default();
    for step in 0..100_000 {
        let elapsed = STEP * step;
        let now = start + elapsed;
        let attempts = Vec::from_iter(std::iter::from_fn(|| queue.poll_attempt(now)));
        assert!(attempts.len() <= LIMIT);
        let seen = attempts.iter().map(|attempt| Seen { input: attempt.ticket.input, elapsed });
        for (attempt, reply) in attempts.iter().zip(server(&Vec::from_iter(seen))) {
            run.requests.push(attempt.ticket.input);
            queue.handle_reply(now + STEP / 2, &attempt.ticket, reply);
        }
        let collected = queue.collect(now + STEP / 2, &job, &request, &open, false);
        for FinishedCall { input, outcome } in collected.finished {
            if outcome.is_error() { run.errors.push(input) } else { run.results.push(input) }
        }
        open = collected.unfinished;
        if collected.must_unload
            && let Err(failure) = queue.open(now + STEP, &job, &request)
        {
            run.record_refusal(&failure);
            run.unloaded.get_or_insert((elapsed, failure));
        }
        let is_late = |(since, _): &(Duration, _)| *since + RETURN_TIME_MAX < elapsed;
        let has_given_up = run.refusal.is_some() || run.unloaded.as_ref().is_some_and(is_late);
        if has_given_up || run.results.len() + run.errors.len() == count as usize {
            return run;
        }
        // The node has given up its calls, and gets their inputs again once it has loaded the
        // model.
        let mut reload = || queue.open(now + STEP, &job, &request);
        if open.is_empty() && reload().inspect_err(|failure| run.record_refusal(failure)).is_ok() {
            open.extend(
                (0..count)
                    .filter(|input| !run.results.contains(input) && !run.errors.contains(input)),
            );
            for input in &open {
                queue.add(now + STEP, &job, &request, *input, Image::new(&pixel, None));
            }
        }
    }
    panic!("the calls do not end");
}

fn run(count: u32, mut server: impl FnMut(&Seen) -> Reply) -> Run {
    run_batches(count, |requests| requests.iter().map(&mut server).collect())
}

#[test]
fn a_working_server_gets_each_image_once_and_no_test_image() {
    assert_eq!(run(20, |_| good()).requests, Vec::from_iter((0..20).map(Some)));
}

#[test]
fn an_image_that_always_fails_gets_an_error_and_no_other_image_does() {
    use FailureKind::{Disconnected, Internal, Overloaded, Rejected, TimedOut};
    for (kind, attempts) in
        [(Rejected, 1), (TimedOut, 1), (Internal, 5), (Overloaded, 5), (Disconnected, 5)]
    {
        let run = run(40, |seen| if seen.input == Some(3) { failed(kind) } else { good() });
        assert_eq!((run.errors, run.results.len()), (vec![3], 39), "{kind:?}");
        assert_eq!(run.requests.iter().filter(|input| **input == Some(3)).count(), attempts);
    }
}

#[test]
fn a_short_outage_of_any_kind_makes_no_error() {
    use FailureKind::{Disconnected, Internal, NotFound, Overloaded, Unreachable};
    for kind in [Internal, Overloaded, Disconnected, NotFound, Unreachable] {
        let outage = STEP..STEP + Duration::from_secs(10);
        let run =
            run(40, |seen| if outage.contains(&seen.elapsed) { failed(kind) } else { good() });
        assert_eq!(run.results.len(), 40, "{kind:?}");
        // During the outage, the server gets only the test image.
        assert_eq!(run.requests.iter().flatten().count(), 40 + LIMIT);
    }
}

#[test]
fn an_image_that_crashes_the_server_is_told_from_its_neighbors() {
    // The node gives up its calls during the slower restart.
    for restart in [3, 60].map(Duration::from_secs) {
        let mut down_until = Duration::ZERO;
        let mut crashes = 0;
        let run = run_batches(40, |requests| {
            let now = requests.first().map_or(Duration::ZERO, |seen| seen.elapsed);
            if down_until <= now && requests.iter().any(|seen| seen.input == Some(11)) {
                down_until = now + restart;
                crashes += 1;
            }
            let reply =
                |_| if now < down_until { failed(FailureKind::Disconnected) } else { good() };
            requests.iter().map(reply).collect()
        });
        assert_eq!((run.errors, run.results.len(), crashes), (vec![11], 39, 3), "{restart:?}");
    }
}

#[test]
fn an_image_that_a_server_always_refuses_as_too_much_gets_an_error() {
    let busy = || Reply::Busy { reason: "is busy".into(), pause: None };
    let one = run(40, |seen| if seen.input == Some(3) { busy() } else { good() });
    assert_eq!((one.errors, one.results.len()), (vec![3], 39));
    // This server takes one request in 20 s, whichever comes first.
    let mut next = Duration::ZERO;
    let slow = run(10, |seen| {
        if seen.elapsed < next {
            return Reply::Busy { reason: "is busy".into(), pause: Some(Duration::from_secs(1)) };
        }
        next = seen.elapsed + Duration::from_secs(20);
        good()
    });
    assert_eq!(slow.errors, [0; 0]);
    assert_eq!(slow.results.len(), 10);
}

#[test]
fn an_empty_quota_is_no_fault_of_an_image_even_if_the_test_image_is_affordable() {
    let run =
        run(40, |seen| if seen.input.is_some() { failed(FailureKind::Denied) } else { good() });
    assert_eq!((run.requests.len(), run.errors), (LIMIT, vec![]));
    assert_eq!(run.unloaded.unwrap().1, LoadFailure::Refused("it fails".into()));
}

#[test]
fn a_long_outage_returns_the_inputs_and_a_wrong_url_does_so_at_once() {
    let unreachable = || failed(FailureKind::Unreachable);
    let stopped = run(40, |seen| if seen.elapsed.is_zero() { good() } else { unreachable() });
    let never_there = run(40, |_| unreachable());
    for (run, seconds) in [(stopped, 15), (never_there, 1)] {
        let (after, failure) = run.unloaded.unwrap();
        assert!(matches!(failure, LoadFailure::Unavailable(_)) && run.errors.is_empty());
        assert_eq!(after.as_secs(), seconds);
    }
}

#[test]
fn a_server_that_rejects_everything_refuses_the_job_after_one_round() {
    let run = run(100, |_| failed(FailureKind::Rejected));
    assert_eq!((run.requests.len(), run.errors), (LIMIT + 1, vec![]));
    assert_eq!(run.unloaded.unwrap().1, LoadFailure::Refused("it fails".into()));
}

#[test]
fn a_rate_limit_narrows_the_window_and_blames_no_image() {
    let run = run_batches(200, |requests| {
        let busy = || Reply::Busy { reason: "is busy".into(), pause: Some(Duration::from_secs(1)) };
        (0..requests.len()).map(|index| if index < 2 { good() } else { busy() }).collect()
    });
    assert_eq!(run.results.len(), 200);
    // A full window would have six of eight requests refused.
    assert!(run.requests.len() < 260, "{} requests", run.requests.len());
    assert!(!run.requests.contains(&None));
}

#[test]
fn a_job_ends_if_its_first_answers_and_the_test_are_unusable() {
    let problems: [fn() -> BadAnswer; 4] = [
        || BadAnswer::Empty,
        || BadAnswer::OnlyReasoning,
        || BadAnswer::Truncated("It is".into()),
        || BadAnswer::Declined("no".into()),
    ];
    for problem in problems {
        let run = run(100, |_| answer(Err(problem())));
        assert_eq!(run.requests.len(), LIMIT + 1);
        assert!(run.unloaded.unwrap().1.reason().ends_with(&problem().to_string()));
    }
}

#[test]
fn only_a_server_that_has_answered_is_awaited_without_end() {
    let unreachable = || failed(FailureKind::Unreachable);
    let never_there = run(40, |_| unreachable());
    assert!(never_there.unloaded.unwrap().1.reason().ends_with("within 30 minutes"));
    assert!(never_there.refusal.unwrap().contains("no answer in 30 minutes"));
    let stopped = run(40, |seen| if seen.elapsed.is_zero() { good() } else { unreachable() });
    assert_eq!(stopped.refusal, None);
}

#[test]
fn a_server_that_ignores_the_schema_ends_the_job_but_hard_images_do_not() {
    let ignored = run(100, |_| misfit());
    assert_eq!(ignored.requests.len(), LIMIT + 1);
    assert!(ignored.unloaded.unwrap().1.reason().contains("ignore --schema"));
    // A rerun begins with the images that have failed before.
    let hard = run(100, |seen| if matches!(seen.input, Some(0..30)) { misfit() } else { good() });
    assert_eq!((hard.errors.len(), hard.results.len()), (30, 70));
}
