//! Dispatches a parsed [`Command`] to its implementation, for both the console and `dlc`.

use dlc_client::Client;
use dlc_client::jobs::IfIncomplete;
use dlc_client::transfer::Consistency;
use dlc_messages::scheduler::JobControl;
use dlc_types::FileName;
use serde_json::json;

use crate::cluster::dashboard::dashboard;
use crate::cluster::members::JoinMode;
use crate::cluster::{fsck, members, rebuild, status};
use crate::command::{CancelTarget, Command, ModelsCommand};
use crate::files::datasets;
use crate::jobs::infer::infer;
use crate::jobs::results;
use crate::jobs::wait::wait;
use crate::models::train::train_linear_probe;
use crate::{Caller, CommandError, CommandOutput, files, jobs, models};

/// Runs `command` on the node of `client`. Local paths are on the machine of this process.
///
/// # Errors
/// The command failed. [`CommandError::exit_status`] gives the exit status for `dlc`.
pub fn run(
    client: &mut Client,
    command: &Command,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    command.check_usage()?;
    dlc_os::terminal::set_verbose(command.is_verbose());
    match command {
        Command::Join { new: false } => members::join(client, JoinMode::Existing),
        Command::Join { new: true } => members::join(client, JoinMode::New),
        Command::Leave => members::leave(client),
        Command::ListSelf => members::list_self(client),
        Command::ListMem => members::list_members(client),
        Command::Why { name } => members::why(client, name, caller.events),
        Command::Status { watch: false } => status::show(client, caller.events),
        Command::Status { watch: true } => status::watch(client, caller),
        Command::Dashboard { job } => dashboard(client, *job),
        Command::Stats => members::stats(client),

        Command::Put { local, sdfs } => files::put(client, local, sdfs),
        Command::Get { stale, sdfs, local } => {
            let consistency = if *stale { Consistency::Stale } else { Consistency::Linearizable };
            files::get(client, sdfs, local, consistency)
        }
        Command::GetVersions { sdfs, count, local } => {
            files::get_versions(client, sdfs, *count, local)
        }
        Command::Delete { dataset, sdfs } if *dataset => datasets::delete(client, sdfs),
        Command::Delete { sdfs, .. } => files::delete(client, sdfs),
        Command::Ls { dataset, sdfs } => match sdfs {
            Some(name) if !dataset => files::list_replicas(client, name),
            _ => datasets::list_files(client, sdfs.as_ref().map_or("", FileName::as_str)),
        },
        Command::Store => files::store(client),
        Command::KeepVersions { retention } => files::keep_versions(client, *retention),
        Command::Under => files::under_replicated(client),
        Command::Fsck => fsck::fsck(client, caller),
        Command::Rebuild => rebuild::rebuild(client, caller.prompt),
        Command::UploadData { source, count, name } => {
            datasets::upload(client, source, *count, name.as_deref())
        }
        Command::DownloadData { dataset, dir } => datasets::download(client, dataset, dir),
        Command::Datasets => datasets::list(client),

        Command::Train { name: Some(name), dataset: Some(dataset), options } => {
            train_linear_probe(client, name, dataset, options, caller)
        }
        Command::Train { name, .. } => models::train(client, name.as_deref()),
        Command::Search(arguments) => arguments.run(client),
        Command::Duplicates(arguments) => arguments.run(caller),
        Command::EmbedText(arguments) => arguments.run(),
        Command::Models { action } => match action {
            None => models::list(client, caller.node),
            Some(ModelsCommand::Show { name }) => models::show(client, name),
            Some(ModelsCommand::Remove { name }) => models::remove(client, name),
            Some(ModelsCommand::Pack(arguments)) => arguments.pack_published(client),
        },
        Command::Infer(arguments) => infer(client, arguments, caller),
        Command::Results { job, file, partial } => {
            let if_incomplete = if *partial { IfIncomplete::Accept } else { IfIncomplete::Refuse };
            results::results(client, *job, file, if_incomplete, caller)
        }
        Command::JobInfo => jobs::job_info(client),
        Command::JobStats => jobs::job_stats(client),
        Command::Tail { job, rows } => results::tail(client, *job, *rows),
        Command::Wait { job } => wait(client, *job, caller),
        Command::Evaluate(arguments) => arguments.run(client, caller),
        Command::Pause { job } => jobs::control(client, *job, JobControl::Pause),
        Command::Resume { job } => jobs::control(client, *job, JobControl::Resume),
        Command::Cancel { job: CancelTarget(Some(job)) } => {
            jobs::control(client, *job, JobControl::Cancel)
        }
        Command::Cancel { .. } => jobs::cancel_all(client),
        Command::Weight { job, weight } => jobs::control(client, *job, JobControl::Weight(*weight)),

        Command::Help { text } => Ok(help(text)),
    }
}

/// Wraps rendered help as command output. It needs no node.
pub fn help(text: &str) -> CommandOutput {
    CommandOutput { text: text.into(), json: json!({ "help": text }) }
}
