//! `rebuild`: disaster recovery after a majority of the Raft voters is permanently lost.
//!
//! Like etcd's `--force-new-cluster`, it makes one survivor the only voter. This module picks the
//! survivor with the most complete log, and adopts the blobs on the nodes' disks that its catalog
//! lacks. Raft brings the other nodes in line, and the coordinator suspends the deletion of blobs
//! until the rebuild is complete.
//!
//! An interrupted `rebuild` can be run again. Files are adopted in upload order, and nothing else
//! modifies the catalog meanwhile, so the remaining ones are all newer than its newest entry.
//!
//! Blob ids grow in upload order. To *adopt* a blob is to add it to the catalog as the newest
//! version of its file.

use std::collections::BTreeMap;

use dlc_client::{Client, ClientError, ErrorKind, ask};
use dlc_messages::client::{
    BLOB_SHARDS, ConnectionRequest, LogState, MemberInfo, NodeRequest, PUT_FILES_MAX, Refusal,
    Reply, Role,
};
use dlc_messages::sdfs::CatalogCommand;
use dlc_types::{Blob, BlobId, NodeId, UploadedFile};
use serde_json::json;

use crate::error::Failure;
use crate::{CommandError, CommandOutput, command_output};

struct Survivor {
    member: MemberInfo,
    client: Client,
    log: LogState,
}

/// Describes the recovery plan, asks for confirmation through `prompt`, and carries it out.
pub(crate) fn rebuild(
    client: &mut Client,
    prompt: &mut dyn FnMut(&str) -> String,
) -> Result<CommandOutput, CommandError> {
    let mut survivors = find_survivors(client)?;
    let mut chosen = choose_survivor(&survivors)?;
    let newest = survivors[chosen].log.newest_blob;
    let lost = find_lost_uploads(&mut survivors, newest)?;
    let log = &survivors[chosen].log;
    if log.has_quorum && !log.is_rebuilding && lost.is_empty() {
        return Err(ClientError::from(Refusal::HasQuorum).into());
    }
    let missing_voters: Vec<&str> = log.missing_voters.iter().map(|name| name.as_str()).collect();
    let confirmation = prompt(&describe_plan(&survivors, chosen, lost.len(), &missing_voters));
    // Typing a name makes the operator consider that machine. No voter is missing if only the logs
    // were lost.
    if !(missing_voters.contains(&confirmation.trim())
        || missing_voters.is_empty() && confirmation.trim() == "yes")
    {
        return Err(RebuildError::NotConfirmed.into());
    }
    // A coordinator may have come back and changed the logs while the prompt was open.
    survivors = find_survivors(client)?;
    chosen = choose_survivor(&survivors)?;
    let newest = survivors[chosen].log.newest_blob;
    let lost = find_lost_uploads(&mut survivors, newest)?;
    let target = &mut survivors[chosen].client;
    target.request(NodeRequest::ForceNewCluster)?;
    for files in lost.chunks(PUT_FILES_MAX) {
        target.change(CatalogCommand::Adopt(files.to_vec()))?;
    }
    target.change(CatalogCommand::EndRebuild)?;
    let files = log_state(target)?.files;
    let mut text = format!("Catalog rebuilt: {files} files");
    // Adopted files may belong to a dataset whose upload the log lacks, so warn about that. A lost
    // upload that stored no new file cannot be detected, and causes no warning.
    if !lost.is_empty() {
        text += "\nThe file lists and labels of datasets are only in the log. If `datasets` lacks \
                 one or shows an older upload, run `upload_data` again: until then, a missing name \
                 is a pattern, and may match other files";
    }
    command_output(text, json!({ "files": files }))
}

fn log_state(client: &mut Client) -> Result<LogState, ClientError> {
    ask!(client.request(NodeRequest::LogState), Reply::LogState)
}

/// Connects to all live storage nodes.
fn find_survivors(client: &mut Client) -> Result<Vec<Survivor>, CommandError> {
    let members = ask!(client.request(NodeRequest::Members), Reply::Members)?;
    let mut survivors = Vec::new();
    for member in members.into_iter().filter(|member| member.role != Role::Worker) {
        let mut client = Client::new(member.addr, client.keyring().clone());
        let log = log_state(&mut client).map_err(|cause| RebuildError::Unreachable {
            node: member.name.clone(),
            cause: cause.into(),
        })?;
        survivors.push(Survivor { member, client, log });
    }
    Ok(survivors)
}

/// Returns the index of the node with the most complete log.
///
/// Without a quorum, that is the most up-to-date log by Raft's rule: last term, then last index.
/// With a quorum, the rebuild is refused unless the coordinator's catalog is empty (all nodes lost
/// their logs) or an earlier `rebuild` was interrupted.
fn choose_survivor(survivors: &[Survivor]) -> Result<usize, CommandError> {
    if survivors.iter().any(|survivor| survivor.log.has_quorum) {
        let may_continue = |survivor: &Survivor| {
            survivor.member.role == Role::Coordinator
                && (survivor.log.files == 0 || survivor.log.is_rebuilding)
        };
        let coordinator = survivors.iter().position(may_continue);
        return coordinator.ok_or(ClientError::from(Refusal::HasQuorum).into());
    }
    let logs = survivors.iter().map(|survivor| &survivor.log).enumerate();
    let most_complete = logs.max_by_key(|(_, log)| (log.last_term, log.last_index));
    Ok(most_complete.ok_or(RebuildError::NoMembers)?.0)
}

/// Scans the nodes' disks for uploads newer than `newest`, the last blob in the catalog. Returns
/// them in upload order.
fn find_lost_uploads(
    survivors: &mut [Survivor],
    newest: Option<BlobId>,
) -> Result<Vec<UploadedFile>, ClientError> {
    let mut lost: BTreeMap<BlobId, UploadedFile> = BTreeMap::new();
    for Survivor { client, .. } in survivors {
        // A node spreads its blobs over this many directories.
        for shard in 0..BLOB_SHARDS {
            let survey = ConnectionRequest::ListShard(shard as u8);
            let Reply::ShardBlobs(server, found) = client.request(survey)? else {
                return Err(client.unexpected());
            };
            let is_lost = |blob: &Blob| Some(blob.id) > newest;
            for blob in found.into_iter().filter(is_lost) {
                let upload = lost
                    .entry(blob.id)
                    .or_insert_with(|| UploadedFile { blob: blob.clone(), replicas: Vec::new() });
                // Blobs are immutable, so a different digest means a corrupt replica.
                if upload.blob == blob {
                    upload.replicas.push(server.clone());
                }
            }
        }
    }
    Ok(lost.into_values().collect())
}

fn describe_plan(
    survivors: &[Survivor],
    chosen: usize,
    lost: usize,
    missing_voters: &[&str],
) -> String {
    let Survivor { member, log, .. } = &survivors[chosen];
    let name = &member.name;
    let count = survivors.len();
    let files = log.files;
    let question = match missing_voters.join(", ").as_str() {
        "" => "To continue, type yes:".into(),
        missing_voters => format!(
            "Voters that are gone: {missing_voters}. They may still be alive, with this machine \
             partitioned from them: run `status` on one of them. If they return after a \
             `rebuild`, their newer deletions, jobs and results are rolled back; files that only \
             they have are added.\nTo continue, type the name of one that is permanently lost. \
             Anything else changes nothing:"
        ),
    };
    format!(
        "Use `rebuild` only if machines or disks \
         are permanently lost.\nLive nodes: {count}. {name} has the most complete log; files in \
         its catalog: {files}. It would become the coordinator. Uploads on the nodes' disks that \
         are missing from its catalog ({lost} at most) become the newest versions of their files. \
         Files without a replica on a live node stay lost.\n{question}"
    )
}

/// Why `rebuild` did not start.
#[derive(Debug, thiserror::Error)]
enum RebuildError {
    /// The operator did not confirm the plan.
    #[error("nothing was changed")]
    NotConfirmed,
    /// A live member did not report its log.
    #[error("every live node must take part, but {node} does not answer: {cause}")]
    Unreachable {
        /// The member.
        node: NodeId,
        /// The underlying error.
        cause: Box<ClientError>,
    },
    /// The node knows no members except those with `--worker`, which cannot vote.
    #[error("no live member can become the coordinator: start a node without --worker")]
    NoMembers,
}

impl Failure for RebuildError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Conflict
    }
}
