//! `fsck`: makes all nodes verify their replicas in parallel, and sums up the results.
//!
//! The daemon's scrubber does the verification, and the SDFS planner schedules the repairs.

use dlc_client::{Client, ClientError, ask};
use dlc_protocol::client::{
    BLOB_SHARDS, ConnectionRequest, NodeRequest, ReadRequest, Reply, Verified,
};
use dlc_util::progress;
use indicatif::{DecimalBytes, ProgressBar};
use serde_json::json;

use crate::{CommandError, CommandOutput, command_output};

/// Runs `fsck`. A node that fails is reported as unchecked rather than failing the command.
pub(crate) fn fsck(client: &mut Client) -> Result<CommandOutput, CommandError> {
    let members = ask!(client.request(NodeRequest::Members), Reply::Members)?;
    let addresses = members.iter().map(|member| member.addr).collect();
    let shards = u64::from(BLOB_SHARDS) * members.len() as u64;
    let bar = progress::steps(shards, "check");
    // Read every node's counter before any verification starts. Verification triggers repairs, and
    // a repair that reads a corrupt replica on another node increments that node's counter.
    let keyring = client.keyring().clone();
    let baselines = in_parallel(addresses, |addr| {
        let mut client = Client::new(addr, keyring.clone());
        let request = NodeRequest::ShardReplicas(0);
        let shard = ask!(client.request(request), Reply::ShardReplicas)?;
        Ok::<_, ClientError>((client, shard.lost))
    });
    let results = in_parallel(baselines, |baselines| {
        let (mut client, lost_before) = baselines?;
        let mut verified = verify(&mut client, &bar)?;
        verified.lost = verified.lost.saturating_sub(lost_before);
        Ok::<_, ClientError>(verified)
    });
    bar.finish_and_clear();
    let request = ReadRequest::UnderReplicated;
    let under = ask!(client.request(request), Reply::UnderReplicated)?;
    let sum = |field: fn(&Verified) -> u64| results.iter().flatten().map(field).sum::<u64>();
    let checked = sum(|it| it.replicas);
    let bytes = sum(|it| it.bytes);
    let corrupt = sum(|it| it.lost);
    let orphaned = sum(|it| it.orphaned);
    let under = under.total;
    let size = DecimalBytes(bytes);
    let mut text = format!(
        "{checked} replicas checked, {size}\nunder-replicated versions: {under}\ncorrupt \
         replicas: {corrupt}\norphaned replicas: {orphaned}"
    );
    let mut unchecked = Vec::new();
    for (member, result) in members.iter().zip(&results) {
        if let Err(error) = result {
            text += &format!("\n{} was not checked: {error}", member.name);
            unchecked.push(&member.name);
        }
    }
    let json = json!({
        "under": under, "corrupt": corrupt, "orphaned": orphaned, "checked": checked, "bytes": bytes, "unchecked": unchecked,
    });
    command_output(text, json)
}

/// Runs `check` on each item in its own thread, and returns the results in order.
fn in_parallel<I: Send, T: Send>(items: Vec<I>, check: impl Fn(I) -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let start = |item| scope.spawn(|| check(item));
        // Collect, so that all threads start before the first is joined.
        let threads: Vec<_> = items.into_iter().map(start).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results.map(|it| it.expect("a verification thread panicked")).collect()
    })
}

fn verify(client: &mut Client, bar: &ProgressBar) -> Result<Verified, ClientError> {
    let mut done = 0;
    let mut reply = client.request(ConnectionRequest::Verify)?;
    while let Reply::Verifying(shards) = reply {
        bar.inc(shards.saturating_sub(done));
        done = shards;
        reply = client.next_reply()?;
    }
    bar.inc(u64::from(BLOB_SHARDS).saturating_sub(done));
    match reply {
        Reply::Verified(verified) => Ok(verified),
        _ => Err(client.unexpected()),
    }
}
