//! What a node reports about its *calls*: its requests to the server of an endpoint.
//!
//! A task of such a job never waits for the server. It queues a call for each of its new inputs,
//! collects the answers that have arrived, and ends. An input that awaits its answer is
//! *unfinished*, and is in the node's next task too.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The state of a job's calls on one node, at the end of a task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallReport {
    /// How many more inputs the node wants, so that its server stays full.
    pub room: u32,
    /// What the calls have used since the node's previous task of the job.
    pub usage: Usage,
    /// The mean time that the server has taken for the answers that the task has collected.
    pub latency: Duration,
}

/// What the owner of a server may bill. It includes the calls whose answers were unusable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The tokens of the prompts and the images, as the server has counted them.
    pub input_tokens: u64,
    /// The tokens of the answers, including any reasoning.
    pub output_tokens: u64,
    /// The calls that were sent, and whose answers never arrived. Their tokens are unknown.
    pub lost_calls: u64,
}

impl Usage {
    /// Adds all counts of `other`.
    pub fn add(&mut self, other: Usage) {
        self.input_tokens = self.input_tokens.saturating_add(other.input_tokens);
        self.output_tokens = self.output_tokens.saturating_add(other.output_tokens);
        self.lost_calls = self.lost_calls.saturating_add(other.lost_calls);
    }
}
