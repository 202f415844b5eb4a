//! `fsck`: makes all nodes verify their replicas in parallel, and names the damaged files.
//!
//! Each node checks its replicas against their digests, and the coordinator schedules the repairs.
//! A node spreads its blobs over `BLOB_SHARDS` directories, called *shards*, and reports its
//! progress in shards.

use std::collections::{BTreeMap, BTreeSet};

use dlc_client::{Client, ClientError, ErrorKind, ask};
use dlc_messages::client::{
    BLOB_SHARDS, ConnectionRequest, LostReplicas, MemberInfo, NodeRequest, ReadRequest, Reply,
    Role, StoredVersion, UnderReplicated, Verified,
};
use dlc_os::progress;
use dlc_types::{BlobId, FileName, NodeId, Version};
use indicatif::{DecimalBytes, ProgressBar};
use serde_json::json;

use crate::error::Failure;
use crate::output::tables;
use crate::{Caller, CommandError, CommandOutput};

/// The result of verifying the replicas of one node.
struct NodeCheck {
    node: NodeId,
    client: Client,
    verified: Verified,
    /// The number of replicas that were found corrupt or missing during the verification.
    corrupt: u64,
    /// The file versions of the corrupt or missing replicas. The list may be shorter than
    /// `corrupt`: see [`LostReplicas::versions`].
    damaged: Vec<StoredVersion>,
}

/// The state of one damaged version.
#[derive(Default)]
struct Damage {
    /// The nodes whose replicas were corrupt or missing.
    nodes: BTreeSet<NodeId>,
    has_intact_replica: bool,
}

impl Damage {
    fn state(&self) -> &'static str {
        if self.has_intact_replica { "repairing" } else { "lost" }
    }
}

type DamagedVersions = BTreeMap<(FileName, Version), Damage>;

/// Runs `fsck`. A node that fails is reported as unchecked rather than failing the command.
///
/// # Errors
/// After it has printed the report, fails if a replica was corrupt or a version is lost.
pub(crate) fn fsck(
    client: &mut Client,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let mut members = ask!(client.request(NodeRequest::Members), Reply::Members)?;
    // Nodes with `--worker` store no replicas.
    members.retain(|member| member.role != Role::Worker);
    let mut checks = Vec::new();
    let mut unchecked = BTreeMap::new();
    for (member, result) in members.iter().zip(check_members(client, &members)) {
        match result {
            Ok(check) => checks.push(check),
            Err(error) => drop(unchecked.insert(&member.name, error)),
        }
    }
    let under = ask!(client.request(ReadRequest::UnderReplicated), Reply::UnderReplicated)?;
    let damaged = assess_damage(&mut checks, &under)?;
    let output = report(&checks, &unchecked, &damaged, under.total);
    let corrupt = checks.iter().map(|check| check.corrupt).sum();
    let lost = damaged.values().filter(|damage| !damage.has_intact_replica).count();
    let error = match (lost, corrupt) {
        (0, 0) => return Ok(output),
        (0, _) => DamageFound::ReplicasCorrupt(corrupt),
        _ => DamageFound::VersionsLost(lost),
    };
    let text = if caller.wants_json { output.json.to_string() } else { output.text };
    // Ignore a failure to print, so that the command's error reports the damage.
    let _ = (caller.print)(format!("{text}\n").as_bytes());
    Err(error.into())
}

/// Makes each member verify its replicas, and returns the results in order.
fn check_members(client: &Client, members: &[MemberInfo]) -> Vec<Result<NodeCheck, ClientError>> {
    let bar = progress::steps(u64::from(BLOB_SHARDS) * members.len() as u64, "check");
    // Read every node's count of damaged replicas before any verification starts. Verification
    // triggers repairs, and a repair that reads a corrupt replica on another node increments that
    // node's counter.
    let keyring = client.keyring().clone();
    let baselines = in_parallel(members.iter().collect(), |member| {
        let mut client = Client::new(member.addr, keyring.clone());
        let lost_before = lost_replicas(&mut client, u64::MAX)?.total;
        Ok::<_, ClientError>((member.name.clone(), client, lost_before))
    });
    let checks = in_parallel(baselines, |baseline| {
        let (node, mut client, lost_before) = baseline?;
        let verified = verify(&mut client, &bar)?;
        let lost = lost_replicas(&mut client, lost_before)?;
        let corrupt = lost.total.saturating_sub(lost_before);
        Ok(NodeCheck { node, client, verified, corrupt, damaged: lost.versions })
    });
    bar.finish_and_clear();
    checks
}

/// Asks a node for the replicas that it has found corrupt or missing, except for the first `skip`.
/// With `u64::MAX`, the reply has only their total number.
fn lost_replicas(client: &mut Client, skip: u64) -> Result<LostReplicas, ClientError> {
    ask!(client.request(NodeRequest::LostReplicas { skip }), Reply::LostReplicas)
}

/// Returns the versions that had a corrupt replica, and the versions that had no replica at all.
fn assess_damage(
    checks: &mut [NodeCheck],
    under: &UnderReplicated,
) -> Result<DamagedVersions, ClientError> {
    let mut damaged = DamagedVersions::new();
    for file in under.files.iter().filter(|file| file.replicas == 0) {
        damaged.insert((file.file.clone(), file.version), Damage::default());
    }
    // Ask the nodes, because the coordinator may not have learned of the latest losses yet.
    let blobs =
        checks.iter().flat_map(|check| &check.damaged).map(|replica| replica.blob.id).collect();
    let mut intact = BTreeSet::new();
    for held in
        in_parallel(checks.iter_mut().collect(), |check| held_among(&mut check.client, &blobs))
    {
        intact.extend(held?);
    }
    for check in checks {
        for StoredVersion { version, blob } in &check.damaged {
            let damage = damaged.entry((blob.name.clone(), *version)).or_default();
            damage.nodes.insert(check.node.clone());
            damage.has_intact_replica = intact.contains(&blob.id);
        }
    }
    Ok(damaged)
}

/// Returns the subset of `blobs` that the node of `client` holds.
fn held_among(client: &mut Client, blobs: &BTreeSet<BlobId>) -> Result<Vec<BlobId>, ClientError> {
    let shards = blobs.iter().map(|blob| (blob.counter % u64::from(BLOB_SHARDS)) as u8);
    let mut held = Vec::new();
    for shard in BTreeSet::from_iter(shards) {
        let listed = ask!(client.request(NodeRequest::ShardReplicas(shard)), Reply::ShardReplicas)?;
        held.extend(
            listed.replicas.iter().map(|(blob, _)| *blob).filter(|blob| blobs.contains(blob)),
        );
    }
    Ok(held)
}

/// Builds the output of `fsck`. `under` is the number of under-replicated file versions.
fn report(
    checks: &[NodeCheck],
    unchecked: &BTreeMap<&NodeId, ClientError>,
    damaged: &DamagedVersions,
    under: u64,
) -> CommandOutput {
    let sum = |field: fn(&NodeCheck) -> u64| checks.iter().map(field).sum::<u64>();
    let checked = sum(|check| check.verified.replicas);
    let bytes = sum(|check| check.verified.bytes);
    let corrupt = sum(|check| check.corrupt);
    let orphaned = sum(|check| check.verified.orphaned);
    let size = DecimalBytes(bytes);
    let mut text = format!(
        "{checked} replicas checked, {size}\nunder-replicated versions: {under}\ncorrupt \
         replicas: {corrupt}\norphaned replicas: {orphaned}"
    );
    if !damaged.is_empty() {
        text += &format!("\n{}", damage_table(damaged));
    }
    let unnamed = corrupt.saturating_sub(sum(|check| check.damaged.len() as u64));
    if unnamed > 0 {
        text += &format!("\ncorrupt replicas that are not listed: {unnamed}");
    }
    for (node, error) in unchecked {
        text += &format!("\n{node} was not checked: {error}");
    }
    let damaged = damaged.iter().map(|((file, version), damage)| {
        json!({ "file": file, "version": version, "nodes": damage.nodes, "state": damage.state() })
    });
    let json = json!({
        "under": under, "corrupt": corrupt, "orphaned": orphaned, "checked": checked,
        "bytes": bytes, "unchecked": Vec::from_iter(unchecked.keys()),
        "damaged": Vec::from_iter(damaged),
    });
    CommandOutput { text, json }
}

fn damage_table(damaged: &DamagedVersions) -> String {
    let rows = damaged.iter().map(|((file, version), damage)| {
        let nodes = Vec::from_iter(damage.nodes.iter().map(NodeId::to_string)).join(", ");
        vec![tables::versioned(file.as_str(), *version), nodes, damage.state().into()]
    });
    tables::table(&["SDFS File Names", "Corrupt or missing on", "State"], rows)
}

/// Runs `check` on each item in its own thread, and returns the results in order.
fn in_parallel<I: Send, T: Send>(items: Vec<I>, check: impl Fn(I) -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let start = |item| scope.spawn(|| check(item));
        // Collect, so that all threads start before the first is joined.
        let threads: Vec<_> = items.into_iter().map(start).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results.map(|result| result.expect("a verification thread panicked")).collect()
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

/// The damage that makes `fsck` fail.
#[derive(Debug, thiserror::Error)]
enum DamageFound {
    /// `fsck` found this many corrupt replicas, but each affected version still has an intact
    /// replica.
    #[error(
        "{} corrupt or missing. No file is lost: the cluster is repairing the damage from intact \
         replicas, and `under` shows its progress",
        if *.0 == 1 { "1 replica was".into() } else { format!("{} replicas were", .0) }
    )]
    ReplicasCorrupt(u64),
    /// `fsck` found no intact replica of this many file versions.
    #[error(
        "{} lost, because no live node has an intact replica: start any stopped node that has \
         one, or delete each lost file and put it again",
        if *.0 == 1 { "1 file version is".into() } else { format!("{} file versions are", .0) }
    )]
    VersionsLost(usize),
}

impl Failure for DamageFound {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Internal
    }
}
