//! Measures how long running jobs stand still after a failure, as a client sees them.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use dlc_client::Client;
use dlc_messages::client::{ReadRequest, Reply};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// How long the jobs run before the failure.
const WARM_UP: Duration = Duration::from_secs(2);
/// Results that were in flight when the node failed can still arrive during this time.
const GRACE: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Calls `fail`, and returns the seconds until the node at `observer` reports new rows.
pub fn time_outage(observer: SocketAddr, fail: impl FnOnce()) -> f64 {
    let mut client = Client::new(observer, test_support::keyring());
    let mut count_rows = || match client.request(ReadRequest::Jobs) {
        Ok(Reply::Jobs(jobs)) => Some(jobs.iter().map(|job| job.stats.count).sum::<u64>()),
        _ => None,
    };
    std::thread::sleep(WARM_UP);
    let failed = Instant::now();
    fail();
    std::thread::sleep(GRACE);
    // Without a coordinator, the first count waits for the next one.
    let mut first = None;
    loop {
        assert!(failed.elapsed() < TIMEOUT, "the jobs have not resumed");
        if let Some(count) = count_rows()
            && count > *first.get_or_insert(count)
        {
            let seconds = failed.elapsed().as_secs_f64();
            println!("  resumed after {seconds:.2} s");
            return seconds;
        }
        std::thread::sleep(SAMPLE_INTERVAL);
    }
}
