//! The data of the dashboard's chart. The field names are those of `/api/rates`.
//!
//! Times are ages, because the clocks of the node and of the browser may differ.

use std::collections::BTreeMap;

use dlc_types::{JobId, NodeId};
use serde::{Deserialize, Serialize};

/// The jobs' rates and the failures of the last five minutes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RateChart {
    /// The samples of each job, about one per second in which it ran, oldest first.
    pub jobs: BTreeMap<JobId, Vec<RateSample>>,
    /// The failures and takeovers, oldest first.
    pub marks: Vec<Mark>,
}

/// The rate of one job at one time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct RateSample {
    /// The time since the sample was taken, in milliseconds.
    pub age_ms: u64,
    /// The job's `10_sec_rate`, in queries per second.
    pub rate: f64,
    /// The job's weight, to which a fair rate is proportional.
    pub weight: u32,
}

/// An event that explains a change of the rates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The time since the event, in milliseconds.
    pub age_ms: u64,
    /// What has happened.
    pub kind: MarkKind,
    /// The node that has failed, was stopped, or has taken over.
    pub node: NodeId,
}

/// What a [`Mark`] says about its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MarkKind {
    /// The node was removed from the members as failed.
    Failure,
    /// The node was stopped on request.
    Stop,
    /// The node has replaced another node as the coordinator.
    Takeover,
}
