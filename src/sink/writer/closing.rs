//! Ends a run: brings the table into its final state, writes the manifest, and releases the [table
//! lease](crate::table::table_lease).

use std::collections::VecDeque;

use dlc_protocol::parts::{DestinationFile, PartFile, PartName, RunSummary};

use crate::error::WriteError;
use crate::maintenance::damage::{find_irreplaceable, refuse_run};
use crate::maintenance::merging::Merging;
use crate::maintenance::pruning::Pruning;
use crate::maintenance::reconciling::Reconciling;
use crate::orders::{Completion, Goal};
use crate::storage::contents::{IfForeign, Lister};
use crate::table::count_results;
use crate::table::destination::{Destination, Editor};
use crate::table::manifest;

/// The current stage of finalizing the table of a job that is ending.
pub(crate) enum Closing {
    /// Removes only the rows that newer rows replace. Closing starts here if the job has not
    /// completed, or if the table was already made to match the dataset before a failover.
    Pruning(Box<Pruning>),
    /// Moves these damaged parts to `_damaged/`, because a completed job has replaced their rows.
    SettingAside(VecDeque<PartName>),
    /// Makes the table match the dataset of a completed job.
    Reconciling(Box<Reconciling>),
    /// Joins small parts.
    Merging(Merging),
    /// Lists the parts, to check that nobody has deleted any.
    Verifying(Lister),
    /// Deletes the run's `own` parts, because the run cannot replace the `damaged` part.
    Undoing { own: VecDeque<PartName>, damaged: PartName },
}

impl Closing {
    pub(crate) fn new(editor: &mut Editor) -> Closing {
        let Destination { lease, table, .. } = &*editor.destination;
        let completion = match &editor.orders.goal {
            // The lease file has a summary only once the table has been reconciled.
            Goal::Complete(completion) if lease.record.summary.is_none() => completion,
            _ => return Closing::Pruning(Pruning::of_all_parts(editor).into()),
        };
        // No earlier result has been removed yet, so deleting the run's own parts undoes the run.
        if let Some(damaged) = find_irreplaceable(editor, completion) {
            let own = table.own(lease.record.first_epoch).map(|part| part.file.name).collect();
            return Closing::Undoing { own, damaged };
        }
        Closing::SettingAside(editor.give_up_damaged_parts())
    }

    /// Returns how many parts the current scan has yet to read or to rewrite.
    pub(crate) fn parts_left(&self) -> usize {
        match self {
            Closing::Pruning(pruning) => pruning.parts_left(),
            Closing::Reconciling(reconciling) => reconciling.parts_left(),
            Closing::SettingAside(names) | Closing::Undoing { own: names, .. } => names.len(),
            Closing::Merging(_) | Closing::Verifying(_) => 0,
        }
    }

    /// Takes one step: works on one batch of files, or moves on to the next stage. After the last
    /// stage, it queues the changes that end the run.
    pub(crate) fn step(&mut self, editor: &mut Editor) -> Result<(), WriteError> {
        let is_reconciled = editor.destination.lease.record.summary.is_some();
        match self {
            Closing::SettingAside(names) if !names.is_empty() => editor.discard_some(names)?,
            Closing::SettingAside(_) => {
                let Goal::Complete(completion) = &editor.orders.goal else {
                    // The job has been cancelled meanwhile.
                    *self = Closing::new(editor);
                    return Ok(());
                };
                *self =
                    Closing::Reconciling(Reconciling::new(editor.destination, completion).into());
            }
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
            Closing::Pruning(_) | Closing::Merging(_) => {
                // No successor needs these files: either the table lease has the summary, or the
                // run is abandoned.
                editor.destination.delete_deferred();
                *self = Closing::Verifying(Lister::new("part-", IfForeign::Continue));
            }
            Closing::Verifying(lister) => finish(editor, lister)?,
            Closing::Undoing { own, .. } if !own.is_empty() => editor.discard_some(own)?,
            Closing::Undoing { damaged, .. } => finish_undoing(editor.destination, *damaged)?,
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
        lease.record.settings.baseline_results = Some(count_results(table.parts()));
    }
    lease.record.previous_settings = None;
    lease.record.summary = Some(summary);
    lease.save_record();
}

/// Queues the last changes of a run: writes the manifest if the job has completed, and releases the
/// lease. Before the manifest, it takes as many calls as `lister` needs.
fn finish(editor: &mut Editor, lister: &mut Lister) -> Result<(), WriteError> {
    let Destination { lease, table, .. } = editor.destination;
    let (Goal::Complete(completion), Some(_)) = (&editor.orders.goal, &lease.record.summary) else {
        // The parts stay for the next run, but no new manifest may call them complete.
        lease.release(Some(table.summary(None)));
        return Ok(());
    };
    let storage = editor.batches.environment().storage();
    let Some(contents) = lister.step(storage)? else { return Ok(()) };
    // A copy in a bucket that has timed out may have taken effect much later. The listing is then
    // repeated after the deletion.
    if !contents.superseded.is_empty() {
        editor.destination.delete_superseded(contents.superseded);
        return Ok(());
    }
    publish_manifest(editor.destination, &contents.parts, completion)
}

fn publish_manifest(
    Destination { lease, table, .. }: &mut Destination,
    stored: &[PartFile],
    completion: &Completion,
) -> Result<(), WriteError> {
    let run = lease.record.summary.clone().expect("the table is reconciled");
    // Someone may have deleted a part. The listing reveals a deletion since this writer opened the
    // table, and the row count reveals a deletion under a previous writer.
    let rows_min = run.current_rows();
    let summary = table.summary(Some(run));
    if !table.parts().map(|part| &part.file).eq(stored) || summary.rows < rows_min {
        return Err(WriteError::PartsChanged);
    }
    let manifest = manifest::complete(&lease.record, table, completion.skipped);
    // The release comes last, because a successor that finds it writes nothing more.
    lease.publish(DestinationFile::Manifest, manifest);
    lease.release(Some(summary));
    Ok(())
}

/// Takes back the run's other changes, and then fails because of the `damaged` part.
fn finish_undoing(destination: &mut Destination, damaged: PartName) -> Result<(), WriteError> {
    destination.delete_deferred();
    if let Some(manifest) = destination.original_manifest.take() {
        destination.lease.publish(DestinationFile::Manifest, manifest);
    }
    if destination.lease.is_idle() { Err(refuse_run(destination, damaged)) } else { Ok(()) }
}
