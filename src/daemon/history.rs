//! A bounded log of membership events and audited client requests, printed by the `why` command.
//!
//! The `disk` thread persists it across restarts. The entries come from `dlc_membership` and from
//! the `audit` module.

use std::collections::VecDeque;
use std::fmt::Display;

use dlc_protocol::client::EventFilter;
use dlc_protocol::types::{NodeId, WallTime};
use parking_lot::Mutex;

/// Maximum number of events in the history. The oldest events are dropped first.
const LINES_MAX: usize = 2_000;

/// The kind of an event.
#[derive(Clone, Copy)]
pub(crate) enum Topic {
    Membership,
    Audit,
}

impl Topic {
    /// Identifies the topic in the saved history.
    fn tag(self) -> &'static str {
        match self {
            Topic::Membership => "membership",
            Topic::Audit => "audit",
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct History(Mutex<Buffer>);

#[derive(Debug, Default)]
struct Buffer {
    /// The events, oldest first, each formatted as `NODE<tab>TOPIC<tab>TEXT`.
    entries: VecDeque<String>,
    unsaved: bool,
}

impl History {
    /// Restores the history saved by a previous run.
    pub(crate) fn restore(&self, saved: &str) {
        self.0.lock().entries = saved.lines().map(String::from).collect();
    }

    /// Records and logs an event that concerns `node`.
    pub(crate) fn record(&self, at: WallTime, node: &NodeId, topic: Topic, event: impl Display) {
        let event = event.to_string().replace('\n', " ");
        match topic {
            Topic::Membership => log::info!("{event}"),
            Topic::Audit => log::info!(target: "audit", "{event}"),
        }
        let mut lines = self.0.lock();
        let date = at.format_datetime();
        lines.entries.push_back(format!("{node}\t{}\t{date} {event}", topic.tag()));
        let excess = lines.entries.len().saturating_sub(LINES_MAX);
        lines.entries.drain(..excess);
        lines.unsaved = true;
    }

    /// The events of `node`, or of all nodes if it is `None`, oldest first.
    pub(crate) fn lines(&self, node: Option<&str>, filter: EventFilter) -> Vec<String> {
        let buffer = self.0.lock();
        let mut lines = Vec::new();
        for entry in &buffer.entries {
            let Some((subject, rest)) = entry.split_once('\t') else { continue };
            let Some((topic, text)) = rest.split_once('\t') else { continue };
            let is_wanted = filter == EventFilter::All || topic == Topic::Membership.tag();
            if is_wanted && node.is_none_or(|node| node == subject) {
                lines.push(text.to_owned());
            }
        }
        lines
    }

    /// Serializes the whole history if it has changed since the last call.
    pub(crate) fn take_unsaved(&self) -> Option<String> {
        let mut lines = self.0.lock();
        if !lines.unsaved {
            return None;
        }
        lines.unsaved = false;
        Some(lines.entries.iter().flat_map(|line| [line, "\n"]).collect())
    }
}
