//! Runs the schedule against servers in virtual time.

use super::*;

const TICK: Duration = Duration::from_millis(200);
const JOB: JobId = JobId(0);

/// A request, as its server sees it.
#[derive(Clone, Copy)]
struct Visit {
    index: u32,
    second: u64,
    /// The number of other running requests.
    others: usize,
}

#[derive(Default)]
struct Run {
    visits: Vec<Visit>,
    /// The second in which each image has arrived.
    images: BTreeMap<u32, u64>,
    seconds: u64,
}

fn order(job: JobId, count: u32, hosts: u32) -> DownloadOrder {
    let url = |index| (index, format!("http://host-{}/{index}", index % hosts).into());
    DownloadOrder { job, inputs: (0..count).collect(), urls: (0..count).map(url).collect() }
}

/// Starts the next request, and answers all look-ups before it at once.
fn start_request(schedule: &mut Schedule, now: Instant) -> Option<Request> {
    loop {
        match schedule.start(now)? {
            Work::Lookup(lookup) => schedule.finish_lookup(now, lookup, Ok(())),
            Work::Request(request) => return Some(request),
        }
    }
}

/// Runs the schedule until each of `count` URLs, which alternate between `hosts` hosts, has
/// succeeded or failed for good. `serve` returns the error of a request, or `None` for success. A
/// response takes one tick, or times out.
fn run(count: u32, hosts: u32, mut serve: impl FnMut(Visit) -> Option<WebError>) -> Run {
    let order = order(JOB, count, hosts);
    let mut schedule = Schedule::new(512);
    let mut running = Vec::new();
    let mut run = Run::default();
    let start = Instant::now();
    let mut now = start;
    while schedule.follow(now, &order).states.contains(&DownloadState::Pending) {
        while let Some(request) = start_request(&mut schedule, now) {
            let index = request.download.index;
            let visit = Visit { index, second: run.seconds, others: running.len() };
            run.visits.push(visit);
            let error = serve(visit);
            let is_late = matches!(error, Some(WebError::TimedOut | WebError::TooSlow));
            running.push((if is_late { request.deadline() } else { now }, request, error));
        }
        now += TICK;
        run.seconds = (now - start).as_secs();
        assert!(run.seconds < 300, "it does not end");
        for (_, request, error) in running.extract_if(.., |(end, ..)| *end <= now) {
            run.images.extend(error.is_none().then_some((request.download.index, run.seconds)));
            schedule.finish(now, request, error.map_or(Ok(Reply::Body(Body::default())), Err));
        }
    }
    run
}

fn throttled(seconds: u64) -> WebError {
    WebError::Throttled { status: 429, pause: Some(Duration::from_secs(seconds)) }
}

fn refused() -> WebError {
    WebError::Unreachable("refused".into())
}

#[test]
fn only_transient_failures_are_retried_and_bad_urls_do_not_slow_their_host() {
    for (status, requests) in [(404, 1), (403, 1), (500, 3)] {
        let run = run(100, 1, |visit| (visit.index % 10 < 3).then_some(WebError::Status(status)));
        assert_eq!((run.images.len(), run.visits.len()), (70, 70 + 30 * requests));
        assert_eq!(run.visits.iter().map(|visit| visit.others + 1).max(), Some(16));
        assert!(run.seconds < 8);
    }
}

#[test]
fn silent_urls_do_not_use_up_the_connections_to_their_host() {
    let run = run(1_000, 1, |visit| (visit.index % 25 == 0).then_some(WebError::TimedOut));
    assert_eq!((run.images.len(), run.visits.len()), (960, 1_000));
    assert!(run.images.values().all(|second| *second < 30));
}

#[test]
fn a_host_gets_no_request_during_its_pause() {
    let run = run(200, 1, |visit| (visit.second < 40).then(|| throttled(40)));
    assert_eq!((run.images.len(), run.visits.len()), (200, 216));
}

#[test]
fn a_url_that_is_always_throttled_costs_no_other() {
    for seconds in [1, 86_400] {
        let run = run(100, 1, |visit| (visit.index == 3).then(|| throttled(seconds)));
        assert_eq!(run.images.len(), 99);
    }
}

#[test]
fn a_rate_limit_costs_no_image() {
    let mut served = BTreeMap::new();
    let run = run(300, 1, |visit| {
        let count = served.entry(visit.second).or_insert(0);
        *count += 1;
        (*count > 10).then_some(WebError::Throttled { status: 429, pause: None })
    });
    assert_eq!(run.images.len(), 300);
    // Allow 1.5 times the least possible time and number of requests.
    assert!(run.seconds <= 45 && run.visits.len() <= 450);
}

#[test]
fn a_brief_outage_costs_no_image_and_few_requests() {
    for error in [WebError::Status(503), refused()] {
        let run = run(200, 1, |visit| (1..35).contains(&visit.second).then(|| error.clone()));
        assert_eq!(run.images.len(), 200, "{error}");
        assert!(run.visits.len() < 230, "{error}");
    }
}

#[test]
fn a_run_of_bad_urls_does_not_cost_the_others_of_their_host() {
    for error in [WebError::Status(500), WebError::TimedOut] {
        let run = run(90, 1, |visit| (visit.index < 60).then(|| error.clone()));
        assert_eq!(run.images.len(), 30, "{error}");
    }
}

#[test]
fn a_host_that_never_recovers_is_given_up_and_delays_no_other() {
    let errors = [WebError::TimedOut, throttled(5), throttled(86_400), refused()];
    for error in errors.into_iter().chain([WebError::Status(502)]) {
        let run = run(800, 2, |visit| (visit.index % 2 == 0).then(|| error.clone()));
        assert_eq!(run.images.values().filter(|second| **second < 7).count(), 400, "{error}");
        assert!(run.seconds < 100, "{error}: {} s", run.seconds);
    }
}

#[test]
fn a_slow_link_gets_fewer_requests_at_once() {
    let run = run(200, 50, |visit| (visit.second == 0).then_some(WebError::TooSlow));
    assert_eq!(run.images.len(), 200);
    // After the 200 slow requests, only `WINDOW_MIN` retries start at once. The next retry waits
    // until those have ended.
    assert_eq!(run.visits[200 + WINDOW_MIN].others, 0);
}

#[test]
fn a_cancelled_job_makes_no_request_and_the_next_job_tries_its_hosts_again() {
    let now = Instant::now();
    let mut schedule = Schedule::new(4);
    schedule.follow(now, &order(JOB, 9, 2));
    let request = start_request(&mut schedule, now).unwrap();
    schedule.finish(now, request, Err(throttled(86_400)));
    schedule.follow(now, &order(JOB, 0, 2));
    assert!(schedule.start(now).is_none() && schedule.jobs.is_empty());
    assert_eq!(schedule.follow(now, &order(JobId(1), 2, 2)).states, [DownloadState::Pending; 2]);
}

#[derive(Default)]
struct NameRun {
    lookups: usize,
    most_in_flight: usize,
    /// The second in which each image has arrived.
    images: Vec<u64>,
}

/// Runs the schedule to its end for `hosts` hosts with two URLs each. `answer` gets the number of a
/// host and the elapsed seconds, and returns the result of the DNS look-up, or `None` if that times
/// out.
fn resolve(
    hosts: u32,
    mut answer: impl FnMut(u32, u64) -> Option<Result<(), WebError>>,
) -> NameRun {
    let order = order(JOB, 2 * hosts, hosts);
    let mut schedule = Schedule::new(512);
    let mut in_flight = Vec::new();
    let mut run = NameRun::default();
    let start = Instant::now();
    let mut now = start;
    while schedule.follow(now, &order).states.contains(&DownloadState::Pending) {
        let second = (now - start).as_secs();
        assert!(second < 300, "it does not end");
        while let Some(work) = schedule.start(now) {
            match work {
                Work::Request(request) => {
                    run.images.push(second);
                    schedule.finish(now, request, Ok(Reply::Body(Body::default())));
                }
                Work::Lookup(lookup) => {
                    let host = lookup.origin.rsplit('-').next().unwrap().parse().unwrap();
                    let result = answer(host, second);
                    let end = now + Duration::from_secs(if result.is_some() { 0 } else { 10 });
                    in_flight.push((end, lookup, result.unwrap_or(Err(refused()))));
                    run.lookups += 1;
                }
            }
        }
        run.most_in_flight = run.most_in_flight.max(in_flight.len());
        now += TICK / 2;
        for (_, lookup, result) in in_flight.extract_if(.., |(end, ..)| *end <= now) {
            schedule.finish_lookup(now, lookup, result);
        }
    }
    run
}

#[test]
fn each_name_is_looked_up_once_and_few_at_a_time() {
    let is_dead = |host: u32| host.is_multiple_of(3);
    let run = resolve(300, |host, _| {
        Some(if is_dead(host) { Err(WebError::UnknownHost) } else { Ok(()) })
    });
    assert_eq!((run.images.len(), run.lookups, run.most_in_flight), (400, 300, 16));
}

#[test]
fn a_lookup_that_times_out_is_retried() {
    let mut asked = BTreeMap::new();
    let run = resolve(50, |host, _| {
        let attempts = asked.entry(host).or_insert(0);
        *attempts += 1;
        (*attempts == 3).then_some(Ok(()))
    });
    assert_eq!(run.images.len(), 100);
}

#[test]
fn silent_names_do_not_starve_the_others() {
    let run = resolve(300, |host, _| (host % 2 == 0).then_some(Ok(())));
    assert_eq!((run.images.len(), run.lookups), (300, 150 + 3 * 150));
    // Sixteen look-ups that each wait for their timeout would take 90 s.
    assert!(run.images.iter().all(|second| *second < 20) && run.most_in_flight < 120);
}

#[test]
fn a_name_server_that_answers_late_gets_no_further_queries() {
    let now = Instant::now();
    let later = now + Duration::from_secs(5);
    // A late answer frees only its own concurrency slot, so one new look-up starts. After a
    // failure, other slow look-ups give up their slots too, so at least two start.
    for (result, started) in [(Ok(()), 1), (Err(refused()), 2)] {
        let mut schedule = Schedule::new(512);
        schedule.follow(now, &order(JOB, 99, 99));
        let mut in_flight = Vec::from_iter(std::iter::from_fn(|| schedule.start(now)));
        let Some(Work::Lookup(lookup)) = in_flight.pop() else { panic!("a request has started") };
        schedule.finish_lookup(later, lookup, result);
        let work = std::iter::from_fn(|| schedule.start(later));
        let lookups = work.filter(|work| matches!(work, Work::Lookup(_))).count();
        assert_eq!(lookups.min(2), started);
    }
}
