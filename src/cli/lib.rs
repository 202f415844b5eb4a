//! The commands that people type, on a node's stdin or as arguments of `dlc`.
//!
//! The console is a client over TCP, even of its own node, so that both ways run the same code.
//! Decides: the command language, the texts, tables and JSON of the answers.
//! Leaves to [`dlc_client`]: requests, and the bytes of files.

pub mod api;
pub mod command;
mod datasets;
mod download_data;
mod files;
mod fsck;
pub mod images;
mod jobs;
pub mod members;
mod models;
mod rebuild;
pub mod run;
mod status;
pub mod stdin;
mod tables;
pub mod temporary_node;
#[cfg(test)]
mod tests;
mod upload_data;
mod wait;

use dlc_client::ClientError;
use serde_json::Value;

/// What a command prints.
#[derive(Clone, Debug, PartialEq)]
pub struct Answer {
    pub text: String,
    /// Printed instead of the text with `--json`.
    pub json: Value,
}

/// The person or the program that runs a command.
pub struct Caller<'a> {
    /// Shows a person the text and returns the line that they type. It is empty if they type nothing.
    pub ask: &'a mut dyn FnMut(&str) -> String,
    /// Prints a part of the answer before the command has ended.
    pub print: &'a mut dyn FnMut(&[u8]) -> std::io::Result<()>,
    /// JSON instead of text.
    pub wants_json: bool,
}

fn answer(text: impl Into<String>, json: Value) -> Result<Answer, ClientError> {
    Ok(Answer { text: text.into(), json })
}
