//! Serves the read-only commands over HTTP, at `/api/COMMAND_LOCK`.

use clap::Parser as _;
use clap::error::ErrorKind;
use dlc_client::Client;
use serde_json::{Value, json};

use crate::command::Command;
use crate::{Caller, run};

/// Maximum number of rows that `tail` returns over HTTP.
const ROWS_MAX: u32 = 10_000;

/// Runs a read-only command, and returns the HTTP status and its `--json` object.
///
/// `path` holds the segments of the URL path: `api`, the command's name, then its arguments.
/// Without the token, names are redacted from the response.
pub fn handle_request(client: &mut Client, path: &[String], has_token: bool) -> (u16, Value) {
    let error_response = |status, reason: String| (status, json!({ "error": reason }));
    let command = match Command::try_parse_from(path) {
        Ok(Command::Tail { rows, .. }) if rows > ROWS_MAX => {
            return error_response(
                400,
                format!("at most {ROWS_MAX} rows: `get JOB.csv` fetches all"),
            );
        }
        Ok(Command::Ls { sdfs: Some(_), .. }) if !has_token => {
            return error_response(
                401,
                "a token is required, because the response would reveal which names exist".into(),
            );
        }
        Ok(Command::Help { text }) => return (200, json!({ "help": text })),
        Ok(command) if command.is_read_only() => command,
        Ok(_) => return error_response(404, format!("{:?} is not read-only: use `dlc`", path[1])),
        Err(reason) if reason.kind() == ErrorKind::InvalidSubcommand => {
            return error_response(404, reason.to_string());
        }
        Err(reason) => return error_response(400, reason.to_string()),
    };
    let mut caller =
        Caller { prompt: &mut |_| String::new(), print: &mut |_| Ok(()), wants_json: true };
    match run::run(client, &command, &mut caller) {
        Ok(output) if has_token => (200, output.json),
        Ok(output) => (200, redact_names(output.json, "")),
        Err(reason) => error_response(reason.kind().http_status(), reason.to_string()),
    }
}

/// Redacts the names of files, directories, datasets and labels. `key` is the key of the value, or
/// of the array that contains it.
fn redact_names(value: Value, key: &str) -> Value {
    /// Allowlist of string fields. Any other string may contain a private name.
    const PUBLIC_KEYS: [&str; 12] = [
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
        Value::Array(entries) => entries.into_iter().map(|it| redact_names(it, key)).collect(),
        Value::Object(entries) => {
            // A digest would identify the file.
            let is_file = entries.contains_key("file");
            let public = entries.into_iter().filter(|(key, _)| !is_file || key != "digest");
            public.map(|(key, it)| (key.clone(), redact_names(it, &key))).collect()
        }
        // In these messages, names are always quoted.
        Value::String(text) if ["events", "why"].contains(&key) => {
            text.split_once('"').map_or(text.clone(), |(start, _)| format!("{start}…")).into()
        }
        Value::String(_) if !PUBLIC_KEYS.contains(&key) => Value::Null,
        value => value,
    }
}
