//! The replicated state of a job that writes a table. See [`dlc_types::parts`].
//!
//! The writer opens the table, moves the workers' parts into it, and closes
//! it. Its table lease keeps other jobs out.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_messages::scheduler::leases::TableRun;
use dlc_messages::scheduler::writer::{PartsProgress, WriterEvent};
use dlc_types::encoding::stored::since;
use dlc_types::parts::{Opened, PartsSummary};
use dlc_types::source::selection::{Format, Run, Selection};
use dlc_types::{BlobId, NodeId};
use serde::{Deserialize, Serialize};

use super::listing::Listing;
use super::status::Abort;
use super::{Inputs, Job};

/// Backpressure limit: a job gets no tasks while this many bytes wait to be copied from SDFS to its
/// table.
const UNWRITTEN_BYTES_MAX: u64 = 256 << 20;
/// Backpressure limit: a job gets no tasks while parts have waited this long to be moved into its
/// table.
const UNWRITTEN_TIME_MAX: Duration = Duration::from_secs(60);

/// The replicated state of writing a job's table: which node is the writer, and its progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writing {
    /// The node that was last assigned as the writer.
    pub writer: Option<NodeId>,
    /// The number of writer assignments so far, which fences off the events of replaced writers.
    pub generation: u32,
    /// The epoch of the job's first table lease. `None` until the table is opened.
    pub first_epoch: Option<u32>,
    /// Whether the table is closed, so that the job writes nothing more.
    pub is_closed: bool,
    /// The totals of the final table. `None` until it is closed, or if the writer could not finish.
    pub(crate) table: Option<PartsSummary>,
    /// The number of inputs so far that are not computed, because the table has their rows already.
    pub unchanged: u64,
    /// The cluster's uptime when the writer last moved parts into the table, or last had none to
    /// move.
    caught_up: Duration,
    /// The index of the job's root among the table's roots.
    #[serde(deserialize_with = "since::<3, _, _>")]
    pub(crate) root_index: u64,
    /// The number of the job's parts that were ever committed.
    #[serde(deserialize_with = "since::<3, _, _>")]
    part_count: u32,
    /// For each of [`Job::parts`], the number in the name that it gets in the table. The log fixes
    /// that name, so that a new writer can see what its predecessor has renamed.
    #[serde(deserialize_with = "since::<3, _, _>")]
    pub sequences: BTreeMap<BlobId, u32>,
}

impl Writing {
    pub(super) fn add_part(&mut self, id: BlobId, uptime: Duration) {
        // The time in which the writer had nothing to write must not count as its delay.
        if self.sequences.is_empty() {
            self.caught_up = uptime;
        }
        self.sequences.insert(id, self.part_count);
        self.part_count += 1;
    }
}

impl Job {
    /// Returns whether the job writes a table, and has not closed it.
    pub(crate) fn is_writing(&self) -> bool {
        self.writing.as_ref().is_some_and(|writing| !writing.is_closed)
    }

    /// Returns the values from which the job's rows get their identities, once its table is open.
    pub(crate) fn table_run(&self) -> Option<TableRun> {
        let writing = self.writing.as_ref()?;
        Some(TableRun { first_epoch: writing.first_epoch?, root_index: Some(writing.root_index) })
    }

    /// Returns whether the job waits for its table to be opened.
    pub(crate) fn awaits_destination(&self) -> bool {
        self.writing.as_ref().is_some_and(|writing| writing.first_epoch.is_none())
    }

    /// Returns whether the job must wait for its table to be opened or to catch up, before it
    /// computes more rows.
    pub(crate) fn is_ahead_of_writer(&self) -> bool {
        let Some(writing) = &self.writing else { return false };
        let stored = self.parts.values().filter(|part| part.kind.is_in_sdfs());
        let bytes: u64 = stored.map(|part| part.file.blob.bytes).sum();
        let wait = self.last_row_uptime.saturating_sub(writing.caught_up);
        // Small rows would take hours to reach the limit in bytes, and only rows in the table
        // outlive the cluster.
        let is_behind =
            bytes >= UNWRITTEN_BYTES_MAX || !self.parts.is_empty() && wait >= UNWRITTEN_TIME_MAX;
        self.awaits_destination() || is_behind
    }

    /// Returns whether some staged parts wait to be renamed into the table.
    pub(crate) fn has_staged_parts(&self) -> bool {
        self.parts.values().any(|part| !part.kind.is_in_sdfs())
    }

    /// Returns whether every input has a row, and the job's writer has put all rows into the table.
    pub fn has_written_all_rows(&self) -> bool {
        self.is_done_computing() && !self.has_unsealed_rows() && self.parts.is_empty()
    }

    pub(crate) fn parts_progress(&self) -> Option<PartsProgress> {
        let Writing { writer, first_epoch, unchanged, table, .. } = self.writing.clone()?;
        Some(PartsProgress { writer, is_open: first_epoch.is_some(), unchanged, table })
    }

    /// Applies an `event` of the writer, unless `generation` shows that the writer was replaced.
    /// Returns whether the job has changed.
    pub(super) fn apply_writer_event(
        &mut self,
        generation: u32,
        event: &WriterEvent,
        uptime: Duration,
    ) -> bool {
        // Closing deletes the remaining parts, whose rows only an aborted job may lose.
        let may_close = self.is_aborted() || self.has_written_all_rows();
        let Some(writing) = &mut self.writing else { return false };
        // An event may be committed after its writer was replaced, or be proposed twice.
        if writing.generation != generation || writing.is_closed {
            return false;
        }
        match event {
            WriterEvent::Assigned(node) => {
                writing.writer = Some(node.clone());
                writing.generation += 1;
            }
            WriterEvent::Opened(opened) if writing.first_epoch.is_none() => {
                writing.first_epoch = Some(opened.first_epoch);
                writing.root_index = opened.root_index;
                let is_pruning = self.spec.parts().is_some_and(|parts| parts.is_pruning);
                if let Inputs::Listed(listing) = &mut self.inputs {
                    listing.begin_run(opened, is_pruning);
                }
                writing.unchanged = opened.unchanged;
                self.total -= writing.unchanged;
                self.spec.output.default_scale = opened.default_scale;
                self.spec.output.has_sent_size = opened.has_sent_size;
                if let Some(columns) = &opened.earlier_columns {
                    self.spec.output.kept = columns.kept.clone();
                }
            }
            WriterEvent::Written(parts) => {
                writing.caught_up = uptime;
                for id in parts {
                    let Some(part) = self.remove_part(*id) else { continue };
                    self.error_causes.merge(&part.errors);
                }
            }
            WriterEvent::Lost(parts) => {
                for id in parts {
                    self.drop_rows(*id);
                }
            }
            WriterEvent::Closed(table) if may_close => {
                writing.is_closed = true;
                writing.table = table.clone();
                // Only the writer knows which unreadable inputs have kept a result.
                if let Some(run) = table.as_ref().and_then(|table| table.run.as_ref()) {
                    writing.unchanged = run.unchanged;
                    self.errors = run.errors.total();
                    self.error_causes = run.errors.clone();
                }
                self.drop_unwritten_rows();
                // The job fails if its dataset is empty, even though the table may still have the
                // results of earlier runs.
                if let Some(reason) = table.as_ref().and_then(PartsSummary::failure) {
                    self.status.stop(Abort::Failed(reason));
                }
            }
            WriterEvent::Opened(_) | WriterEvent::Closed(_) => return false,
        }
        true
    }
}

impl Listing {
    /// Adapts the selection to the earlier runs in the `opened` destination.
    fn begin_run(&mut self, opened: &Opened, is_pruning: bool) {
        let mut selection = Selection::clone(&self.source.selection);
        let is_repeated = opened.earlier_columns.is_some();
        let earlier_format = opened.earlier_format;
        selection.run = Some(Run { tag: opened.tag, is_repeated, earlier_format, is_pruning });
        if let Some(columns) = opened.earlier_columns.clone() {
            // Unchanged shards are not read again, so only the parts know their types.
            selection.kept = columns.kept;
            // A plain directory counts as `Images` until the listing detects its format.
            let may_be_parquet = matches!(selection.format(), Format::Parquet | Format::Images);
            if may_be_parquet && selection.uploaded.is_none() {
                selection.column = columns.input;
            }
        }
        self.source.selection = selection.into();
    }
}
