//! The commands about SDFS files, except those that handle a whole data set.
//!
//! Leaves to others: how the bytes travel (`transfer`).

use dlc_client::transfer::Downloaded;
use dlc_client::{Client, ClientError, ask, transfer};
use dlc_protocol::client::{NodeRequest, ReadRequest, Reply, UnderReplicated};
use dlc_protocol::sdfs::CatalogCommand;
use dlc_protocol::types::{Blob, FileName, Member, Version};
use indicatif::DecimalBytes;
use serde_json::{Value, json};

use crate::command::Retention;
use crate::members::cannot_connect;
use crate::{Answer, answer, jobs, tables};

pub fn put(client: &mut Client, local: &str, name: &FileName) -> Result<Answer, ClientError> {
    let content = transfer::Content::file(local.as_ref())?;
    let (version, file) = transfer::put_one(client, content, name)?;
    let replicas: Vec<String> = file.sources.iter().map(Member::process_id).collect();
    let (bytes, digest, holders) = (file.blob.bytes, file.blob.digest, replicas.join(", "));
    let receipt = format!("version {}, {bytes} bytes, blake3 {digest}, on {holders}", version.0);
    let mut json = describe_transfer(version, &file.blob);
    json["replicas"] = json!(replicas);
    answer(format!("File uploaded successfully\n{receipt}"), json)
}

fn describe_transfer(version: Version, blob: &Blob) -> Value {
    json!({ "file": blob.name, "version": version, "bytes": blob.bytes, "digest": blob.digest.to_string() })
}

/// The rows of `ls` and `store`.
pub fn describe_versions(versions: &[(Version, Blob)]) -> Vec<Value> {
    let row = |(version, blob): &(Version, Blob)| json!({ "file": blob.name, "version": version, "bytes": blob.bytes });
    versions.iter().map(row).collect()
}

pub fn get(
    client: &mut Client,
    name: &FileName,
    local: &str,
    stale: bool,
) -> Result<Answer, ClientError> {
    match transfer::get(client, name, 1, stale, |_| local.into())? {
        Downloaded::Versions(versions) => {
            let (version, file) = versions.first().ok_or_else(|| client.unexpected())?;
            let mut text = "File downloaded successfully".to_string();
            if stale {
                text += " (a newer version may exist)";
            }
            answer(text, describe_transfer(*version, &file.blob))
        }
        Downloaded::Job { job, inputs } => {
            let rows = jobs::download_rows(client, name, job, inputs, local)?;
            // Without rows the job has just ended, so its result file exists now.
            rows.map_or_else(|| get(client, name, local, stale), Ok)
        }
    }
}

pub fn get_versions(
    client: &mut Client,
    name: &FileName,
    newest: u64,
    local: &str,
) -> Result<Answer, ClientError> {
    let path = |version| tables::versioned(local, version);
    let versions = match transfer::get(client, name, newest, false, path)? {
        Downloaded::Versions(versions) => versions,
        Downloaded::Job { job, .. } => {
            return Err(ClientError::Other(format!(
                "{name} has no version yet, because job {job} has not completed: `get` downloads \
                 the rows so far"
            )));
        }
    };
    let mut text = "File downloaded successfully".to_string();
    let mut rows = Vec::new();
    for (version, located) in &versions {
        let path = path(*version);
        text += &format!("\nversion {}: {path}", version.0);
        rows.push(json!({
            "version": version.0, "bytes": located.blob.bytes,
            "digest": located.blob.digest.to_string(), "path": path,
        }));
    }
    answer(text, json!({ "file": name, "versions": rows }))
}

pub fn delete(client: &mut Client, name: &FileName) -> Result<Answer, ClientError> {
    let delete = CatalogCommand::Delete(vec![name.clone()]);
    let versions = ask!(client.change(delete), Reply::Deleted)?;
    let json = json!({ "file": name, "versions": versions });
    answer("File deleted successfully", json)
}

pub fn list_replicas(client: &mut Client, name: &FileName) -> Result<Answer, ClientError> {
    let replicas = ReadRequest::Replicas(name.clone());
    let mut newest = ask!(client.request(replicas), Reply::Located)?;
    let (version, file) = newest.pop().ok_or_else(|| client.unexpected())?;
    let ids: Vec<String> = file.sources.iter().map(Member::process_id).collect();
    let json = json!({ "file": name, "version": version, "replicas": ids });
    answer(tables::process_ids(&ids), json)
}

pub fn store(client: &mut Client) -> Result<Answer, ClientError> {
    let holdings = ask!(client.request(NodeRequest::Holdings), Reply::Holdings)?;
    let rows = holdings.iter();
    let rows = rows.map(|(version, blob)| vec![tables::versioned(blob.name.as_str(), *version)]);
    let json = json!({ "files": describe_versions(&holdings) });
    answer(tables::table(&["SDFS File Names"], rows), json)
}

/// Changes how many versions are kept, or shows it where `retention` is `None`.
pub fn keep_versions(
    client: &mut Client,
    retention: Option<Retention>,
) -> Result<Answer, ClientError> {
    let newest = match retention {
        None => ask!(client.request(ReadRequest::Kept), Reply::Kept)?,
        Some(Retention(newest)) => client.change(CatalogCommand::Keep(newest)).map(|_| newest)?,
    };
    let text = match newest {
        Some(count) => format!("Versions kept of each file: the newest {count}"),
        None => "Versions kept of each file: all".into(),
    };
    answer(text, json!({ "keep": newest }))
}

pub fn under_replicated(client: &mut Client) -> Result<Answer, ClientError> {
    let request = ReadRequest::UnderReplicated;
    let under = ask!(client.request(request), Reply::UnderReplicated)?;
    let eta = under.seconds_left();
    let disks = under.disks.iter();
    let disks = disks.map(|(node, disk)| json!({ "name": node, "disk": disk }));
    let unreachable = under.unreachable.iter();
    let unreachable = unreachable.map(|(node, addr)| json!({ "name": node, "addr": addr }));
    let json = json!({
        "files": under.files, "eta_s": eta, "total": under.total,
        "bytes": under.bytes, "rate": under.rate, "disks": disks.collect::<Vec<_>>(),
        "unreachable": unreachable.collect::<Vec<_>>(), "slow": under.slow,
    });
    answer(describe_repair(&under, eta), json)
}

fn describe_repair(under: &UnderReplicated, eta: Option<u64>) -> String {
    let mut text = match under.total {
        0 => "Every version has all its copies".to_string(),
        total => {
            let rows = under.files.iter().map(|file| {
                let name = tables::versioned(file.file.as_str(), file.version);
                vec![name, file.copies.to_string(), file.wanted.to_string()]
            });
            let table = tables::table(&["SDFS File Names", "Copies", "Wanted"], rows);
            let progress = match eta {
                Some(seconds) => format!("{}/s, {seconds} s left", DecimalBytes(under.rate)),
                None => "no copy was finished in the last 10 s".into(),
            };
            format!(
                "{table}\n{total} versions have too few copies. Still to copy: {} ({progress})",
                DecimalBytes(under.bytes)
            )
        }
    };
    let lost = under.files.iter().filter(|file| file.copies == 0).count();
    if lost > 0 {
        text += &format!(
            "\n{lost} of them have no copy on a live node: start the nodes that held them, or put \
             the files again"
        );
    }
    text + &describe_troubles(under)
}

/// A further line for each member that does not get files as the others do.
pub fn describe_troubles(under: &UnderReplicated) -> String {
    let disks = under.disks.iter().map(|(node, disk)| format!("the disk of {node} {disk}"));
    let slow = under.slow.iter().map(|node| format!("{node} {}", dlc_protocol::types::SLOW_LINK));
    let cut =
        under.unreachable.iter().map(|(node, addr)| cannot_connect("the coordinator", node, *addr));
    disks.chain(slow).chain(cut).map(|line| format!("\n{line}")).collect()
}
