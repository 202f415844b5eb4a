//! A bounded log of membership events and audited client requests, printed by the `why` command.
//!
//! The `disk` thread persists it across restarts. The entries come from `dlc_membership` and from
//! the `audit` module.

use std::collections::VecDeque;
use std::fmt::Display;

use dlc_messages::client::{EventFilter, EventTopic, RecordedEvent};
use dlc_types::{NodeId, WallTime};
use parking_lot::Mutex;

/// Maximum number of events in the history. The oldest events are dropped first.
const LINES_MAX: usize = 2_000;
/// The tag of each topic in the saved history, whose lines are `NODE<tab>TAG<tab>LINE`.
const TAGS: [(EventTopic, &str); 6] = [
    (EventTopic::Audit, "audit"),
    (EventTopic::Suspicion, "suspicion"),
    (EventTopic::Failed, "failed"),
    (EventTopic::Stopped, "stopped"),
    (EventTopic::Left, "left"),
    (EventTopic::Membership, "membership"),
];

#[derive(Debug, Default)]
pub(crate) struct History(Mutex<Buffer>);

#[derive(Debug, Default)]
struct Buffer {
    /// The events, oldest first.
    entries: VecDeque<RecordedEvent>,
    unsaved: bool,
}

impl History {
    /// Restores the history saved by a previous run.
    pub(crate) fn restore(&self, saved: &str) {
        self.0.lock().entries = saved.lines().filter_map(decode).collect();
    }

    /// Records and logs an event that concerns `node`.
    pub(crate) fn record(
        &self,
        at: WallTime,
        node: &NodeId,
        topic: EventTopic,
        event: impl Display,
    ) {
        let event = event.to_string().replace('\n', " ");
        match topic {
            EventTopic::Audit => log::info!(target: "audit", "{event}"),
            _ => log::info!("{event}"),
        }
        let mut lines = self.0.lock();
        let line = format!("{} {event}", at.format_datetime());
        lines.entries.push_back(RecordedEvent { node: node.to_string(), topic, line });
        let excess = lines.entries.len().saturating_sub(LINES_MAX);
        lines.entries.drain(..excess);
        lines.unsaved = true;
    }

    /// The events of `node`, or of all nodes if it is `None`, oldest first.
    pub(crate) fn events(&self, node: Option<&str>, filter: EventFilter) -> Vec<RecordedEvent> {
        let mut events = Vec::new();
        for event in &self.0.lock().entries {
            let is_wanted = filter == EventFilter::All || event.topic != EventTopic::Audit;
            if is_wanted && node.is_none_or(|node| node == event.node) {
                events.push(event.clone());
            }
        }
        events
    }

    /// Serializes the whole history if it has changed since the last call.
    pub(crate) fn take_unsaved(&self) -> Option<String> {
        let mut lines = self.0.lock();
        if !lines.unsaved {
            return None;
        }
        lines.unsaved = false;
        Some(lines.entries.iter().filter_map(encode).collect())
    }
}

fn encode(RecordedEvent { node, topic, line }: &RecordedEvent) -> Option<String> {
    let (_, tag) = TAGS.iter().find(|(known, _)| known == topic)?;
    Some(format!("{node}\t{tag}\t{line}\n"))
}

fn decode(saved: &str) -> Option<RecordedEvent> {
    let (node, rest) = saved.split_once('\t')?;
    let (tag, line) = rest.split_once('\t')?;
    let (topic, _) = TAGS.into_iter().find(|(_, known)| *known == tag)?;
    Some(RecordedEvent { node: node.into(), topic, line: line.into() })
}
