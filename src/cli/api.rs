//! The commands that the web server answers at `/api/COMMAND`.

use clap::Parser as _;
use clap::error::ErrorKind;
use dlc_client::Client;
use serde_json::{Value, json};

use crate::command::Command;
use crate::{Caller, run};

/// Of a job's result.
const ROWS_MAX: u32 = 10_000;

/// The HTTP status and the `--json` object of a command that only reads. Its name and its arguments follow the first part of the path.
pub fn answer(client: &mut Client, path: &[String], has_token: bool) -> (u16, Value) {
    let refuse = |status, why: String| (status, json!({ "error": why }));
    let command = match Command::try_parse_from(path) {
        Ok(Command::Tail { rows, .. }) if rows > ROWS_MAX => {
            return refuse(400, format!("at most {ROWS_MAX} rows: `get JOB.csv` fetches all"));
        }
        Ok(Command::Ls { sdfs: Some(_), .. }) if !has_token => {
            return refuse(
                401,
                "only with the token: the answer would tell which names exist".into(),
            );
        }
        Ok(Command::Help { text }) => return (200, json!({ "help": text })),
        Ok(command) if command.only_reads() => command,
        Ok(_) => return refuse(404, format!("{:?} changes something: use `dlc`", path[1])),
        Err(why) if why.kind() == ErrorKind::InvalidSubcommand => {
            return refuse(404, why.to_string());
        }
        Err(why) => return refuse(400, why.to_string()),
    };
    let mut caller =
        Caller { ask: &mut |_| String::new(), print: &mut |_| Ok(()), wants_json: true };
    match run::run(client, &command, &mut caller) {
        Ok(found) if has_token => (200, found.json),
        Ok(found) => (200, without_names(found.json, "")),
        Err(why) => refuse(503, why.to_string()),
    }
}

/// Leaves out the names of files, folders, data sets and labels. `key` is that of the value, or of the list that has it.
fn without_names(value: Value, key: &str) -> Value {
    /// Any other text may have such a name.
    const PUBLIC: [&str; 12] = [
        "id",
        "name",
        "node",
        "addr",
        "state",
        "role",
        "disk",
        "coordinator",
        "assigned_nodes",
        "type",
        "status",
        "digest",
    ];
    match value {
        Value::Array(all) => all.into_iter().map(|it| without_names(it, key)).collect(),
        Value::Object(all) => {
            // A digest tells which file it is.
            let is_file = all.contains_key("file");
            let public = all.into_iter().filter(|(key, _)| !is_file || key != "digest");
            public.map(|(key, it)| (key.clone(), without_names(it, &key))).collect()
        }
        // Names come in quotes there.
        Value::String(text) if ["events", "why"].contains(&key) => {
            text.split_once('"').map_or(text.clone(), |(start, _)| format!("{start}…")).into()
        }
        Value::String(_) if !PUBLIC.contains(&key) => Value::Null,
        value => value,
    }
}
