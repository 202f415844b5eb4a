//! Ends a run: brings the table into its final state, writes the manifest, and releases the lease.
//!
//! A job's output table (`--out DIR/`) consists of Parquet files, called *parts*. Each job that
//! writes to the table is a *run*. The *writer* is the node that manages the table for the job. Its
//! *lease* is a lock file that also records its progress for a successor. *Deferred rows* are set
//! aside until the end of the run, because their images are unchanged or unreadable, so an earlier
//! run's results may be reused. An earlier result is *stale* if it stays in the table although this
//! run could not find or read its input.

use dlc_protocol::parts::{DestinationFile, RunSummary};

use crate::contents::list_parts;
use crate::destination::{Destination, Editor};
use crate::error::WriteError;
use crate::manifest;
use crate::merging::Merging;
use crate::orders::Goal;
use crate::pruning::Pruning;
use crate::reconciling::Reconciling;
use crate::table::count_results;

/// The current stage of finalizing the output table of a job that is ending.
pub(crate) enum Closing {
    /// Removes only the rows that newer rows replace. Closing starts here if the job has not
    /// completed, or if the table was already made to match the dataset before a failover.
    Pruning(Pruning),
    /// Makes the table match the dataset of a completed job.
    Reconciling(Box<Reconciling>),
    /// Joins small Parquet files.
    Merging(Merging),
}

impl Closing {
    pub(crate) fn new(destination: &Destination, goal: &Goal) -> Closing {
        match goal {
            // The lease file has a summary only once the table has been reconciled.
            Goal::Complete(completion) if destination.lease.record.summary.is_none() => {
                Closing::Reconciling(Reconciling::new(destination, completion).into())
            }
            _ => Closing::Pruning(Pruning::new(&destination.table.parts)),
        }
    }

    /// Takes one step: works on one file, or moves on to the next stage. After the last stage, it
    /// queues the changes that end the run.
    pub(crate) fn step(&mut self, editor: &mut Editor) -> Result<(), WriteError> {
        let is_reconciled = editor.destination.lease.record.summary.is_some();
        match self {
            Closing::Reconciling(reconciling) => {
                let Some(summary) = reconciling.step(editor)? else { return Ok(()) };
                record_summary(editor, summary);
                *self = Closing::Merging(Merging::new(editor));
            }
            Closing::Pruning(pruning) if !pruning.is_done() => pruning.step(editor, None)?,
            Closing::Pruning(_) if is_reconciled => {
                *self = Closing::Merging(Merging::new(editor));
            }
            Closing::Merging(merging) if !merging.is_done() => merging.step(editor)?,
            Closing::Pruning(_) | Closing::Merging(_) => finish(editor)?,
        }
        Ok(())
    }
}

/// Records in the lease file that the table now matches the dataset. This must precede the merging
/// of small files: merging mixes this run's rows with earlier rows, and a node that took over the
/// job could then no longer tell which rows to remove.
fn record_summary(editor: &mut Editor, summary: RunSummary) {
    let Destination { lease, table, .. } = editor.destination;
    // Later runs read the dataset in the recorded format (such as image files or tar shards), so it
    // is updated only if the run has results and none is stale. Stale results may come from files
    // in the earlier format that are only temporarily missing.
    let has_results = summary.computed + summary.unchanged > summary.errors.total();
    if has_results && summary.stale.total() == 0 {
        lease.record.settings.dataset_format = Some(editor.orders.format);
    }
    // Results are *protected* if they stay only because the table would shrink too much. While
    // there are any, the baseline for measuring that shrinkage stays the same. The next run then
    // protects them too, or proceeds normally if the dataset has been restored.
    if summary.protected == 0 {
        lease.record.settings.baseline_results = Some(count_results(&table.parts));
    }
    lease.record.summary = Some(summary);
    lease.save_record();
}

/// Queues the last changes of a run: deletes the temporary files of rows that were set aside,
/// writes the manifest if the job has completed, and releases the lease.
fn finish(Editor { destination, orders, environment }: &mut Editor) -> Result<(), WriteError> {
    let Destination { lease, table, deferred, .. } = destination;
    // No successor needs these files: either the lease has the summary, or the run is abandoned.
    for file in deferred.drain(..) {
        lease.delete(file);
    }
    let (Goal::Complete(completion), Some(run)) = (&orders.goal, lease.record.summary.clone())
    else {
        // The parts stay for the next run, but no new manifest may call them complete.
        lease.release(Some(table.summary(None)));
        return Ok(());
    };
    // Someone may have deleted a part. The listing reveals a deletion since this writer opened the
    // table, and the row count reveals a deletion under a previous writer.
    let rows_min = run.current_rows();
    let summary = table.summary(Some(run));
    let stored = list_parts(environment.storage())?;
    if !table.parts.iter().map(|part| part.file).eq(stored) || summary.rows < rows_min {
        return Err(WriteError::PartsChanged);
    }
    let manifest = manifest::complete(&lease.record, table, completion.skipped);
    // The release comes last, because a successor that finds it writes nothing more.
    lease.publish(DestinationFile::Manifest, manifest);
    lease.release(Some(summary));
    Ok(())
}
