//! The commands of `dlc` and of a node's console.
//!
//! This crate defines the command syntax and formats the output as text, tables and JSON. Requests
//! and file transfers go through [`dlc_client`]. The console is an ordinary TCP client of its own
//! node, so both front ends run the same code.

pub mod api;
mod cluster;
pub mod command;
pub mod console;
mod embeddings;
pub(crate) mod error;
mod files;
pub mod gallery;
mod jobs;
pub mod launch;
pub mod local;
mod models;
mod output;
pub mod run;
pub mod syntax;
mod temporary_disk;
#[cfg(test)]
mod tests;

pub use dlc_import::check_description;
use dlc_messages::client::EventFilter;
use serde_json::Value;

pub use self::error::CommandError;
pub use self::jobs::infer::is_outside_shares;

/// The output of a successful command.
#[derive(Clone, Debug, PartialEq)]
pub struct CommandOutput {
    /// The output for humans.
    pub text: String,
    /// Printed instead of the text with `--json`. `Null` if there is nothing left to print.
    pub json: Value,
}

/// The I/O of the front end that runs a command.
pub struct Caller<'a> {
    /// Shows a prompt and returns the line that the user types. At the end of the input, it
    /// returns an empty string.
    pub prompt: &'a mut dyn FnMut(&str) -> String,
    /// Streams output while the command is still running.
    pub print: &'a mut dyn FnMut(&[u8]) -> std::io::Result<()>,
    /// Whether `--json` was given.
    pub wants_json: bool,
    /// The events that `status` and `why` may show to this caller.
    pub events: EventFilter,
    /// Whether the command's node belongs to a running cluster, or was started just for it.
    pub node: NodeKind,
    /// When the user has given the command.
    pub started: std::time::Instant,
}

/// Whether a node outlives the command that uses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeKind {
    /// The node and its jobs keep running after the command.
    Lasting,
    /// The node is a [`TemporaryNode`](launch::temporary_node::TemporaryNode), which `dlc` has
    /// started just for this command.
    Temporary,
}

fn command_output(text: impl Into<String>, json: Value) -> Result<CommandOutput, CommandError> {
    Ok(CommandOutput { text: text.into(), json })
}
