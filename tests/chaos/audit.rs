//! Checks of the healed cluster: membership, progress, replicas on the disks, and the logs.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use dlc_client::{ClientError, ask};
use dlc_messages::client::{
    MemberInfo, NodeRequest, ReadRequest, Reply, Role, StoredVersion, UnderReplicated,
};
use dlc_types::{BlobId, Digest, DiskState, MemberState};
use test_checkers::replicas::ReplicaCount;
use test_support::namespaces;

use crate::machines::{NODES, STORAGE_NODES, WORKERS};
use crate::run::{ChaosRun, client};

/// The workload makes the log large enough for compaction within this time.
const COMPACTION_TIME_MAX: Duration = Duration::from_secs(600);

/// Waits until all nodes are healthy members, and all files have their replicas. Calls `tick`
/// meanwhile.
pub fn wait_for_recovery(run: &ChaosRun, mut tick: impl FnMut()) {
    run.eventually("P1", || {
        tick();
        (1..=NODES).try_for_each(check_view)
    });
    run.eventually("P5", || {
        tick();
        match under_replicated()? {
            UnderReplicated { total: 0, .. } => Ok(()),
            UnderReplicated { total, files, .. } => {
                Err(format!("{total} versions lack replicas, such as {:?}", files.first()))
            }
        }
    });
}

/// Waits until a put is acknowledged and a job advances. A cluster that refuses everything would
/// pass all other checks. Calls `tick` meanwhile.
pub fn wait_for_progress(run: &ChaosRun, mut tick: impl FnMut()) {
    let since = run.now();
    run.eventually("progress", || {
        tick();
        let events = run.events();
        if events.last_put < since {
            return Err("no put is acknowledged".into());
        }
        if events.rows.last().is_none_or(|(at, _)| *at < since) {
            return Err("no job advances".into());
        }
        Ok(())
    });
}

fn check_view(node: usize) -> Result<(), String> {
    let mut client = client(node);
    let members = ask!(client.request(NodeRequest::Members), Reply::Members);
    let members = members.map_err(|error| format!("n{node}: {error}"))?;
    let is_healthy = |member: &&MemberInfo| {
        let is_worker = WORKERS.map(namespaces::addr).any(|addr| addr == member.addr);
        let has_its_role = match member.role {
            Role::Coordinator | Role::Standby => !is_worker,
            Role::Worker => is_worker,
            Role::Member => false,
        };
        member.state == MemberState::Alive && member.disk == DiskState::Ok && has_its_role
    };
    if let Some(member) = members.iter().find(|member| !is_healthy(member)) {
        return Err(format!("n{node} sees {member:?}, which is no healthy voter or worker"));
    }
    if members.len() != NODES || members.iter().all(|member| member.role != Role::Coordinator) {
        return Err(format!("n{node} sees only {} members, or no coordinator", members.len()));
    }
    Ok(())
}

fn under_replicated() -> Result<UnderReplicated, String> {
    let mut client = client(1);
    let reply = ask!(client.request(ReadRequest::UnderReplicated), Reply::UnderReplicated);
    reply.map_err(|error: ClientError| error.to_string())
}

/// Checks on the disks that each version has four intact replicas, and that no other blob is left
/// (guarantees P5 and P6).
pub fn check_replicas(run: &ChaosRun) {
    run.eventually("P5", || {
        let mut versions: BTreeMap<BlobId, (StoredVersion, Vec<bool>)> = BTreeMap::new();
        for node in 1..=NODES {
            for (stored, is_intact) in read_replicas(run, node)? {
                if WORKERS.contains(&node) {
                    return Err(format!("the worker n{node} holds {}", stored.blob.name));
                }
                versions.entry(stored.blob.id).or_insert((stored, Vec::new())).1.push(is_intact);
            }
        }
        for (StoredVersion { version, blob }, replicas) in versions.values() {
            let intact = replicas.iter().filter(|is_intact| **is_intact).count();
            let listed = replicas.len();
            ReplicaCount { name: &blob.name, version: *version, listed, intact }
                .check(STORAGE_NODES)?;
        }
        let expected = under_replicated()?.versions;
        if versions.len() as u64 != expected {
            return Err(format!("{} of {expected} versions have replicas", versions.len()));
        }
        run.events().counts.insert("versions with four intact replicas".into(), expected);
        Ok(())
    });
}

/// Returns the replicas that the catalog lists for `node`, each with whether its file is intact.
fn read_replicas(run: &ChaosRun, node: usize) -> Result<Vec<(StoredVersion, bool)>, String> {
    let mut client = client(node);
    let listed = ask!(client.request(NodeRequest::StoredVersions), Reply::StoredVersions);
    let listed = listed.map_err(|error| format!("n{node}: {error}"))?;
    let entries = |path: PathBuf| std::fs::read_dir(path).into_iter().flatten().flatten();
    let files =
        entries(run.dir.join(format!("n{node}/blobs"))).flat_map(|entry| entries(entry.path()));
    let mut files: BTreeMap<_, _> = files.map(|entry| (entry.file_name(), entry.path())).collect();
    let replicas = listed.into_iter().map(|stored| {
        let path = files.remove(std::ffi::OsStr::new(&stored.blob.id.to_string()));
        let bytes = path.and_then(|path| std::fs::read(path).ok()).unwrap_or_default();
        let content = bytes.get(..stored.blob.bytes as usize);
        let is_intact = content.is_some_and(|bytes| Digest::of(bytes) == stored.blob.digest);
        (stored, is_intact)
    });
    let replicas = replicas.collect();
    match files.values().next() {
        Some(path) => Err(format!("the catalog does not list {}", path.display())),
        None => Ok(replicas),
    }
}

/// Checks that every node has written a snapshot, if the run was long enough. Otherwise log
/// compaction has not been tested under faults.
pub fn check_compaction(run: &ChaosRun) {
    let compacted = run.events().compacted.clone();
    run.events()
        .counts
        .insert("nodes that have compacted their log".into(), compacted.len() as u64);
    if run.duration >= COMPACTION_TIME_MAX
        && let Some(node) = (1..=NODES).find(|node| !compacted.contains(node))
    {
        run.check("compaction", Err(format!("n{node} has never written a snapshot")));
    }
}

/// Checks the logs for panics. No thread may panic, even if its process survives.
pub fn check_logs(run: &ChaosRun) {
    for node in 0..=NODES {
        let log = std::fs::read(run.dir.join(format!("n{node}.log"))).expect("read the log");
        let log = String::from_utf8_lossy(&log);
        let panic = log.lines().find(|line| line.contains("panicked"));
        run.check("no panics", panic.map_or(Ok(()), |line| Err(format!("n{node}: {line}"))));
    }
}
