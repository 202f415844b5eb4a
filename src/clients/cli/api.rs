//! Serves the read-only commands over HTTP, at `/api/COMMAND`.

use clap::Parser as _;
use clap::error::ErrorKind;
use dlc_client::Client;
use dlc_messages::client::EventFilter;
use serde_json::{Value, json};

use crate::command::Command;
use crate::{Caller, NodeKind, run};

/// Maximum number of rows that `tail` returns over HTTP.
const ROWS_MAX: u32 = 10_000;

/// Runs a read-only command, and returns the HTTP status and its `--json` object.
///
/// `path` holds the segments of the URL path: `api`, the command's name, then its arguments. Unless
/// the request had a valid access token, the names of files, datasets and labels are redacted from
/// the response.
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
    // The node's event log also records clients' requests. Those entries name files in free text,
    // which cannot be redacted.
    let events = if has_token { EventFilter::All } else { EventFilter::Membership };
    let mut caller = Caller {
        prompt: &mut |_| String::new(),
        print: &mut |_| Ok(()),
        wants_json: true,
        events,
        node: NodeKind::Lasting,
        started: std::time::Instant::now(),
    };
    let has_rows = matches!(command, Command::Tail { .. });
    match run::run(client, &command, &mut caller) {
        Ok(output) if has_token => (200, output.json),
        Ok(output) if has_rows => (200, redact_rows(output.json)),
        Ok(output) => (200, redact_names(output.json, "")),
        // The reason may name the job's files or directories.
        Err(reason) if has_rows && !has_token => {
            error_response(reason.kind().http_status(), "`dlc tail` says why".into())
        }
        Err(reason) => error_response(reason.kind().http_status(), reason.to_string()),
    }
}

/// Replaces every value in the rows of a `tail` response with null. An allowlist would not do,
/// because a kept column may have any name and any type.
fn redact_rows(mut tail: Value) -> Value {
    let rows = tail["rows"].as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut);
    rows.flat_map(|row| row.values_mut()).for_each(|value| *value = Value::Null);
    tail
}

/// Redacts the names of files, directories, datasets and labels. `key` is the key of the value, or
/// of the array that contains it.
fn redact_names(value: Value, key: &str) -> Value {
    /// Allowlist of string fields. Any other string may contain a private name.
    const PUBLIC_KEYS: [&str; 17] = [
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
        "events",
        "event_topics",
        "failover",
        "gpu",
        "limited_by",
    ];
    match value {
        Value::Array(entries) => {
            entries.into_iter().map(|entry| redact_names(entry, key)).collect()
        }
        Value::Object(entries) => {
            // A digest would identify the file.
            let is_file = entries.contains_key("file");
            let public = entries.into_iter().filter(|(key, _)| !is_file || key != "digest");
            public.map(|(key, field)| (key.clone(), redact_names(field, &key))).collect()
        }
        // A node's diagnostic can contain any path or label.
        Value::String(_) if key == "why" => "is slow or stalled: `dlc status` says why".into(),
        Value::String(_) if key == "problem" => "`dlc job_stats` says why".into(),
        Value::String(_) if !PUBLIC_KEYS.contains(&key) => Value::Null,
        value => value,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_columns_are_redacted_whatever_their_names() {
        let public = redact_rows(json!({ "rows": [{ "name": "Alice", "salary": 91_000 }] }));
        assert_eq!(public, json!({ "rows": [{ "name": null, "salary": null }] }));
    }

    #[test]
    fn unquoted_names_in_free_text_are_redacted() {
        let late = json!({ "name": "n1", "why": "cannot load /home/secret.onnx" });
        let status = json!({ "late": [late], "jobs": [{ "job": 3, "dataset": "secret.png" }] });
        let public = redact_names(status, "");
        assert!(!public.to_string().contains("secret"), "{public}");
        assert_eq!(public["late"][0]["name"], "n1");
        assert_eq!(public["jobs"][0]["job"], 3);
    }
}
