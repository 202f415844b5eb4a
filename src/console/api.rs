//! The commands that the web server answers at `/api/COMMAND`.

use clap::Parser as _;
use clap::error::ErrorKind;
use serde_json::{Value, json};

use super::command::Command;
use super::{Caller, run};
use crate::client::Client;

/// Of a job's result.
const ROWS_MAX: u32 = 10_000;

/// The HTTP status and the `--json` object of a command that only reads. Its name and its arguments follow the first part of the path.
pub fn answer(client: &mut Client, path: &[String]) -> (u16, Value) {
    let refuse = |status, why: String| (status, json!({ "error": why }));
    let command = match Command::try_parse_from(path) {
        Ok(Command::Tail { rows, .. }) if rows > ROWS_MAX => {
            return refuse(400, format!("at most {ROWS_MAX} rows: `get JOB.csv` fetches all"));
        }
        Ok(command) if command.only_reads() => command,
        Ok(_) => return refuse(404, format!("{:?} changes something: use `dlc`", path[1])),
        Err(why) if why.kind() == ErrorKind::InvalidSubcommand => {
            return refuse(404, why.to_string());
        }
        Err(why) => return refuse(400, why.to_string()),
    };
    let mut caller = Caller { confirm: &mut |_| false, print: &mut |_| Ok(()), wants_json: true };
    match run::run(client, &command, &mut caller) {
        Ok(found) => (200, found.json),
        Err(why) => refuse(503, why.to_string()),
    }
}
