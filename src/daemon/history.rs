//! What has happened to the members, and which client asked for what. The command `why` prints it.
//!
//! Decides: how much is remembered. The thread `disk` saves it, so that it outlives a restart. Leaves to others: what
//! is worth a line (`membership::evidence`, `audit`).

use std::collections::VecDeque;
use std::fmt::Display;

use dlc_protocol::types::{NodeId, WallTime};
use parking_lot::Mutex;

/// Older lines are dropped.
const LINES_MAX: usize = 2_000;

#[derive(Debug, Default)]
pub(crate) struct History(Mutex<Lines>);

#[derive(Debug, Default)]
struct Lines {
    /// Oldest first. Each has the name of the node that it is about, a tab, and the text.
    newest: VecDeque<String>,
    unsaved: bool,
}

impl History {
    /// Begins with what an earlier process has saved.
    pub(crate) fn restore(&self, saved: &str) {
        self.0.lock().newest = saved.lines().map(String::from).collect();
    }

    /// Remembers that `event` happened to `node`, and logs it.
    pub(crate) fn add(&self, at: WallTime, node: &NodeId, event: impl Display) {
        let event = event.to_string().replace('\n', " ");
        log::info!("{event}");
        let mut lines = self.0.lock();
        let date = at.date();
        lines.newest.push_back(format!("{node}\t{date} {event}"));
        let surplus = lines.newest.len().saturating_sub(LINES_MAX);
        lines.newest.drain(..surplus);
        lines.unsaved = true;
    }

    /// One line for each event of `node` or of all, oldest first.
    pub(crate) fn lines(&self, node: Option<&str>) -> Vec<String> {
        let lines = self.0.lock();
        let lines = lines.newest.iter().filter_map(|line| line.split_once('\t'));
        let meant = lines.filter(|(about, _)| node.is_none_or(|node| node == *about));
        meant.map(|(_, text)| text.into()).collect()
    }

    /// All lines, if there are new ones since the last call.
    pub(crate) fn take_unsaved(&self) -> Option<String> {
        let mut lines = self.0.lock();
        std::mem::take(&mut lines.unsaved)
            .then(|| lines.newest.iter().flat_map(|line| [line, "\n"]).collect())
    }
}
