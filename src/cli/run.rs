//! Dispatches a parsed [`Command`] to its implementation, for both the console and `dlc`.

use dlc_client::{Client, ClientError};
use dlc_protocol::client::PageAction;
use dlc_protocol::scheduler::JobControl;
use dlc_protocol::types::FileName;
use serde_json::json;

use crate::command::{CancelTarget, Command, ModelsCommand};
use crate::images::classify::classify;
use crate::images::find::find;
use crate::images::train::train_probe;
use crate::status::status;
use crate::wait::wait;
use crate::{
    Caller, CommandOutput, command_output, datasets, download_data, files, fsck, jobs, members,
    models, rebuild, upload_data,
};

/// Runs `command` on the node of `client`. Local paths are on the machine of this process.
pub fn run(
    client: &mut Client,
    command: &Command,
    caller: &mut Caller,
) -> Result<CommandOutput, ClientError> {
    match command {
        Command::Join { new } => members::join(client, *new),
        Command::Leave => members::leave(client),
        Command::ListSelf => members::list_self(client),
        Command::ListMem => members::list_members(client),
        Command::Why { name } => members::why(client, name),
        Command::Status { watch } => status(client, *watch, caller),
        Command::Stats => members::stats(client),
        Command::Page { off: None } => members::page(client, PageAction::Open),
        Command::Page { .. } => members::page(client, PageAction::Close),

        Command::Put { local, sdfs } => files::put(client, local, sdfs),
        Command::Get { stale, sdfs, local } => files::get(client, sdfs, local, *stale),
        Command::GetVersions { sdfs, count, local } => {
            files::get_versions(client, sdfs, *count, local)
        }
        Command::Delete { dataset, sdfs } if *dataset => datasets::delete(client, sdfs.as_str()),
        Command::Delete { sdfs, .. } => files::delete(client, sdfs),
        Command::Ls { dataset, sdfs } => match sdfs {
            Some(name) if !dataset => files::list_replicas(client, name),
            _ => datasets::list(client, sdfs.as_ref().map_or("", FileName::as_str)),
        },
        Command::Store => files::store(client),
        Command::KeepVersions { retention } => files::keep_versions(client, *retention),
        Command::Under => files::under_replicated(client),
        Command::Fsck => fsck::fsck(client),
        Command::Rebuild => rebuild::rebuild(client, caller.prompt),
        Command::UploadData { dataset, count } => upload_data::upload_data(client, dataset, *count),
        Command::DownloadData { dataset, dir } => {
            download_data::download_data(client, dataset, dir)
        }

        Command::Train { name: Some(name), folder: Some(folder), model } => {
            train_probe(client, name, folder, model.as_deref())
        }
        Command::Train { name, .. } => models::train(client, name.as_deref()),
        Command::Models { remove: None } => models::list(client),
        Command::Models { remove: Some(ModelsCommand::Remove { name }) } => {
            models::remove(client, name)
        }
        Command::Infer { model, dataset, batch, weight } => {
            jobs::infer(client, model, dataset, *batch, *weight)
        }
        Command::Classify(arguments) => classify(client, arguments, caller),
        Command::Find(arguments) => find(client, arguments, caller),
        Command::JobInfo => jobs::job_info(client),
        Command::JobStats => jobs::job_stats(client),
        Command::Tail { job, rows } => jobs::tail(client, *job, *rows),
        Command::Wait { job } => wait(client, *job),
        Command::Pause { job } => jobs::control(client, *job, JobControl::Pause),
        Command::Resume { job } => jobs::control(client, *job, JobControl::Resume),
        Command::Cancel { job: CancelTarget(Some(job)) } => {
            jobs::control(client, *job, JobControl::Cancel)
        }
        Command::Cancel { .. } => jobs::cancel_all(client),
        Command::Weight { job, weight } => jobs::control(client, *job, JobControl::Weight(*weight)),

        Command::Help { text } => help(text),
    }
}

/// Wraps rendered help as command output. It needs no node and never fails.
pub fn help(text: &str) -> Result<CommandOutput, ClientError> {
    command_output(text, json!({ "help": text }))
}
