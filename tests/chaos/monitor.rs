//! Records which node is the coordinator, which nodes have compacted their log, and the progress
//! of the jobs.

use std::time::Duration;

use dlc_client::{Client, ClientError, ask};
use dlc_messages::Counter;
use dlc_messages::client::{ConnectionRequest, NodeRequest, ReadRequest, Reply, Role};

use crate::run::{ChaosRun, client};

pub const POLL_PERIOD: Duration = Duration::from_millis(500);

/// Polls one node until the run ends. Each node has its own thread, because a paused node blocks
/// its poller.
pub fn watch(run: &ChaosRun, node: usize) {
    let mut client = client(node);
    while !run.is_stopped() {
        // Errors are expected, and leave a gap in the timeline.
        let _ = poll(run, node, &mut client);
        std::thread::sleep(POLL_PERIOD);
    }
}

fn poll(run: &ChaosRun, node: usize, client: &mut Client) -> Result<(), ClientError> {
    let stats = ask!(client.request(ConnectionRequest::Stats), Reply::Stats)?;
    if stats.get(&Counter::LogSnapshots).is_some_and(|snapshots| *snapshots > 0) {
        run.events().compacted.insert(node);
    }
    let members = ask!(client.request(NodeRequest::Members), Reply::Members)?;
    if !members
        .iter()
        .any(|member| member.role == Role::Coordinator && member.addr == client.addr())
    {
        return Ok(());
    }
    let now = run.now();
    run.events().coordinators.push((now, node));
    let jobs = ask!(client.request(ReadRequest::Jobs), Reply::Jobs)?;
    let now = run.now();
    let mut events = run.events();
    for job in jobs {
        // A new coordinator may redo rows that were not yet stored. They count once.
        let known = events.job_rows.entry(job.info.job).or_default();
        let new = job.stats.count.saturating_sub(*known);
        *known += new;
        events.rows.extend((new > 0).then_some((now, new)));
    }
    Ok(())
}
