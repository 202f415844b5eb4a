//! The commands for individual SDFS files and their replication. [`dlc_client::transfer`] moves
//! the data.
//!
//! The name `JOB.csv`, such as `0.csv`, stands for the results of a job. Downloading it converts
//! the job's rows to CSV.

pub(crate) mod datasets;

use dlc_client::transfer::Consistency;
use dlc_client::{Client, ask, transfer};
use dlc_messages::client::{NodeRequest, ReadRequest, Reply, StoredVersion, UnderReplicated};
use dlc_messages::sdfs::{CatalogCommand, LocatedVersion};
use dlc_types::{Blob, FileName, Member, Version};
use indicatif::DecimalBytes;
use serde_json::{Value, json};

use crate::cluster::members::tcp_blocked_message;
use crate::jobs::results;
use crate::output::tables;
use crate::{CommandError, CommandOutput, command_output};

/// The number of versions to keep per file. `None` means all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention(pub Option<u64>);

/// `put`: uploads a local file as the next version of `name`.
pub(crate) fn put(
    client: &mut Client,
    local: &str,
    name: &FileName,
) -> Result<CommandOutput, CommandError> {
    let content = transfer::Content::file(local.as_ref())?;
    let LocatedVersion { version, file } = transfer::put_one(client, content, name)?;
    let replicas: Vec<String> = file.holders.iter().map(Member::process_id).collect();
    let bytes = file.blob.bytes;
    let digest = file.blob.digest;
    let holders = replicas.join(", ");
    let receipt = format!("version {}, {bytes} bytes, blake3 {digest}, on {holders}", version.0);
    let mut json = describe_transfer(version, &file.blob);
    json["replicas"] = json!(replicas);
    command_output(format!("File uploaded successfully\n{receipt}"), json)
}

fn describe_transfer(version: Version, blob: &Blob) -> Value {
    json!({ "file": blob.name, "version": version, "bytes": blob.bytes, "digest": blob.digest.to_string() })
}

/// Returns the JSON rows of `ls` and `store`.
pub(crate) fn describe_versions(versions: &[StoredVersion]) -> Vec<Value> {
    let mut rows = Vec::new();
    for StoredVersion { version, blob } in versions {
        rows.push(json!({ "file": blob.name, "version": version, "bytes": blob.bytes }));
    }
    rows
}

/// `get`: downloads the newest version of a file, or the rows of a job.
pub(crate) fn get(
    client: &mut Client,
    name: &FileName,
    local: &str,
    consistency: Consistency,
) -> Result<CommandOutput, CommandError> {
    if let Some(job) = name.job() {
        return results::download_csv(client, job, local);
    }
    let versions = transfer::get(client, name, 1, consistency, |_| local.into())?;
    let LocatedVersion { version, file } = versions.first().ok_or_else(|| client.unexpected())?;
    let mut text = "File downloaded successfully".to_string();
    if consistency == Consistency::Stale {
        text += " (a newer version may exist)";
    }
    command_output(text, describe_transfer(*version, &file.blob))
}

/// `get-versions`: downloads up to `newest` versions, each to `local` with a `_vK` suffix.
pub(crate) fn get_versions(
    client: &mut Client,
    name: &FileName,
    newest: u64,
    local: &str,
) -> Result<CommandOutput, CommandError> {
    let path = |version| tables::versioned(local, version);
    if let Some(job) = name.job() {
        return results::download_csv_version(client, job, &path(Version(0)));
    }
    let versions = transfer::get(client, name, newest, Consistency::Linearizable, path)?;
    let mut text = "File downloaded successfully".to_string();
    let mut rows = Vec::new();
    for LocatedVersion { version, file: located } in &versions {
        let path = path(*version);
        text += &format!("\nversion {}: {path}", version.0);
        rows.push(json!({
            "version": version.0, "bytes": located.blob.bytes,
            "digest": located.blob.digest.to_string(), "path": path,
        }));
    }
    command_output(text, json!({ "file": name, "versions": rows }))
}

/// `delete`: deletes all versions of a file.
pub(crate) fn delete(client: &mut Client, name: &FileName) -> Result<CommandOutput, CommandError> {
    let delete = CatalogCommand::Delete(vec![name.clone()]);
    let versions = ask!(client.change(delete), Reply::Deleted)?;
    let json = json!({ "file": name, "versions": versions });
    command_output("File deleted successfully", json)
}

/// `ls SDFS`: lists the live nodes with a replica of the newest version.
pub(crate) fn list_replicas(
    client: &mut Client,
    name: &FileName,
) -> Result<CommandOutput, CommandError> {
    let replicas = ReadRequest::Replicas(name.clone());
    let mut newest = ask!(client.request(replicas), Reply::Located)?;
    let LocatedVersion { version, file } = newest.pop().ok_or_else(|| client.unexpected())?;
    let ids: Vec<String> = file.holders.iter().map(Member::process_id).collect();
    let json = json!({ "file": name, "version": version, "replicas": ids });
    command_output(tables::process_ids(&ids), json)
}

/// `store`: lists the versions on this node.
pub(crate) fn store(client: &mut Client) -> Result<CommandOutput, CommandError> {
    let holdings = ask!(client.request(NodeRequest::StoredVersions), Reply::StoredVersions)?;
    let rows = holdings.iter();
    let rows =
        rows.map(|stored| vec![tables::versioned(stored.blob.name.as_str(), stored.version)]);
    let json = json!({ "files": describe_versions(&holdings) });
    command_output(tables::table(&["SDFS File Names"], rows), json)
}

/// `keep-versions`: sets how many versions of each file are kept, or only shows that number if
/// `retention` is `None`.
pub(crate) fn keep_versions(
    client: &mut Client,
    retention: Option<Retention>,
) -> Result<CommandOutput, CommandError> {
    let newest = match retention {
        None => ask!(client.request(ReadRequest::Retention), Reply::Retention)?,
        Some(Retention(newest)) => {
            client.change(CatalogCommand::SetRetention(newest)).map(|_| newest)?
        }
    };
    let text = match newest {
        Some(count) => format!("Versions kept per file: the newest {count}"),
        None => "Versions kept per file: all".into(),
    };
    command_output(text, json!({ "keep": newest }))
}

/// `under`: lists the under-replicated versions and the progress of their repair.
pub(crate) fn under_replicated(client: &mut Client) -> Result<CommandOutput, CommandError> {
    let request = ReadRequest::UnderReplicated;
    let under = ask!(client.request(request), Reply::UnderReplicated)?;
    let eta = under.seconds_left();
    let disks = under.disks.iter();
    let disks = disks.map(|(node, disk)| json!({ "name": node, "disk": disk }));
    let unreachable = under.unreachable.iter();
    let unreachable = unreachable.map(|(node, addr)| json!({ "name": node, "addr": addr }));
    let json = json!({
        "files": under.files, "eta_s": eta, "total": under.total,
        "bytes": under.missing_bytes, "rate": under.rate, "disks": disks.collect::<Vec<_>>(),
        "unreachable": unreachable.collect::<Vec<_>>(), "slow": under.slow,
    });
    command_output(describe_repair(&under, eta), json)
}

/// The end of a sentence about the files of a cluster in which only one member stores files.
pub(crate) const SINGLE_COPY: &str = "each has only one copy: add nodes to survive a failed disk";

fn describe_repair(under: &UnderReplicated, eta: Option<u64>) -> String {
    let mut text = match under.total {
        0 if under.target == 1 => format!("No version lacks a replica, but {SINGLE_COPY}"),
        0 => "Every version is fully replicated".to_string(),
        total => {
            let rows = under.files.iter().map(|file| {
                let name = tables::versioned(file.file.as_str(), file.version);
                vec![name, file.replicas.to_string(), file.target.to_string()]
            });
            let table = tables::table(&["SDFS File Names", "Replicas", "Target"], rows);
            let progress = match eta {
                Some(seconds) => format!("{}/s, {seconds} s left", DecimalBytes(under.rate)),
                None if under.rate > 0 => format!("{}/s", DecimalBytes(under.rate)),
                None => "no replica was completed in the last 10 s".into(),
            };
            format!(
                "{table}\n{total} versions are under-replicated. Still to copy: {} ({progress})",
                DecimalBytes(under.missing_bytes)
            )
        }
    };
    let lost = under.files.iter().filter(|file| file.replicas == 0).count();
    if lost > 0 {
        text += &format!(
            "\n{lost} of them have no replica on a live node: start the nodes that held them, or \
             put the files again"
        );
    }
    text + &describe_degraded_nodes(under)
}

/// Describes each member with a disk or network problem. Every line starts with a line break.
pub(crate) fn describe_degraded_nodes(under: &UnderReplicated) -> String {
    let mut text = String::new();
    for (node, disk) in &under.disks {
        text += &format!("\nthe disk of {node} {disk}");
    }
    for node in &under.slow {
        text += &format!("\n{node} {}", dlc_types::SLOW_LINK_WARNING);
    }
    for (node, addr) in &under.unreachable {
        text += &format!("\n{}", tcp_blocked_message("the coordinator", node, *addr));
    }
    text
}
