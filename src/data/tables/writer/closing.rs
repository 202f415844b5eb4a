//! Ends a run: brings the table into its final state, writes the manifest, and releases the [table
//! lease](crate::table::table_lease).

use dlc_types::parts::{DestinationFile, PartFile};

use crate::error::WriteError;
use crate::maintenance::merging::Merging;
use crate::maintenance::removal::{Removal, Surplus};
use crate::maintenance::replacement::Replacement;
use crate::maintenance::survey::{Findings, Survey};
use crate::maintenance::updating::Updating;
use crate::orders::{Completion, Goal};
use crate::storage::contents::{IfForeign, Lister};
use crate::table::destination::{Destination, Editor};
use crate::table::{Part, manifest};

/// The stages of closing a table, in the order in which they run. A job that has not completed
/// leaves out `Updating`, `Surveying` and `Merging`.
pub(crate) enum Closing {
    /// Applies the run's updates to their earlier results.
    Updating(Box<Updating>),
    /// Finds the rows that other rows replace.
    Comparing(Replacement),
    /// Decides about all other rows, and counts them.
    Surveying(Box<Survey>),
    Removing(Removal),
    /// Joins small parts.
    Merging(Merging),
    /// Lists the parts, to check that nobody has deleted any.
    Verifying(Lister),
}

impl Closing {
    pub(crate) fn new(editor: &Editor) -> Closing {
        if let Goal::Complete(_) = editor.orders.goal {
            let updating = Updating::new(editor);
            if updating.parts_left() > 0 {
                return Closing::Updating(updating.into());
            }
        }
        Closing::comparing(editor)
    }

    fn comparing(editor: &Editor) -> Closing {
        Closing::Comparing(Replacement::new(editor.destination.table.parts()))
    }

    /// Returns how many parts the current scan has yet to read or to rewrite.
    pub(crate) fn parts_left(&self) -> usize {
        match self {
            Closing::Updating(updating) => updating.parts_left(),
            Closing::Surveying(survey) => survey.parts_left(),
            Closing::Removing(removal) => removal.parts_left(),
            Closing::Comparing(_) | Closing::Merging(_) | Closing::Verifying(_) => 0,
        }
    }

    /// Takes one step: works on one batch of files, or moves on to the next stage. After the last
    /// stage, it queues the changes that end the run.
    pub(crate) fn step(&mut self, editor: &mut Editor) -> Result<(), WriteError> {
        let is_complete = matches!(editor.orders.goal, Goal::Complete(_));
        match self {
            Closing::Updating(updating) if updating.parts_left() > 0 => updating.step(editor)?,
            Closing::Updating(_) => *self = Closing::comparing(editor),
            Closing::Comparing(replacement) => {
                if let Some(replaced) = replacement.step(editor.batches)? {
                    *self = Closing::after_comparing(editor, replaced)?;
                }
            }
            Closing::Surveying(survey) => {
                if let Some(findings) = survey.step(editor)? {
                    record_findings(editor, &findings);
                    *self = Closing::Removing(Removal::of_all_parts(editor, &findings.surplus));
                }
            }
            Closing::Removing(removal) if !removal.is_done() => removal.step(editor)?,
            Closing::Removing(_) if is_complete => *self = Closing::Merging(Merging::new(editor)),
            Closing::Merging(merging) if !merging.is_done() => merging.step(editor)?,
            Closing::Removing(_) | Closing::Merging(_) => {
                *self = Closing::Verifying(Lister::new("part-", IfForeign::Continue));
            }
            Closing::Verifying(lister) => finish(editor, lister)?,
        }
        Ok(())
    }

    fn after_comparing(editor: &Editor, replaced: Surplus) -> Result<Closing, WriteError> {
        Ok(match &editor.orders.goal {
            Goal::Complete(completion) => {
                Closing::Surveying(Survey::new(editor, completion, replaced)?.into())
            }
            // Only a complete listing shows which inputs have vanished.
            Goal::Collect | Goal::Abandon => {
                Closing::Removing(Removal::of_all_parts(editor, &replaced))
            }
        })
    }
}

/// Records a survey's findings in the lease file, unless a previous writer has done so. This must
/// precede the removal of rows, after which they could not be counted.
fn record_findings(editor: &mut Editor, Findings { summary, path_rows, .. }: &Findings) {
    let lease = &mut editor.destination.lease;
    if lease.record.summary.is_some() {
        return;
    }
    // Later runs read the dataset in the recorded format, such as image files or tar shards.
    // Results without inputs may come from files in the earlier format that are only temporarily
    // missing.
    let format = &mut lease.record.settings.dataset_format;
    let has_results = summary.computed + summary.unchanged > summary.errors.total();
    let misses_inputs = summary.stale.total() > 0 || summary.vanished > 0 && !summary.is_appending;
    if has_results && (format.is_none() || !misses_inputs) {
        *format = Some(editor.orders.format);
    }
    lease.record.summary = Some(summary.clone());
    lease.record.path_rows = path_rows.clone();
    lease.save_record();
}

/// Queues the last changes of a run: writes the manifest if the job has completed, and releases the
/// lease. Before the manifest, it takes as many calls as `lister` needs.
fn finish(editor: &mut Editor, lister: &mut Lister) -> Result<(), WriteError> {
    if !has_found_inputs(editor.destination) {
        editor.destination.lease.record.restore_settings();
    }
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

/// Returns whether the run has written a row of an input, or has completed with such rows.
fn has_found_inputs(destination: &Destination) -> bool {
    let summary = destination.lease.record.summary.as_ref();
    summary.is_some_and(|summary| summary.current_rows() > 0)
        || destination.own_parts().any(Part::has_inputs)
}

fn publish_manifest(
    Destination { lease, table, .. }: &mut Destination,
    stored: &[PartFile],
    completion: &Completion,
) -> Result<(), WriteError> {
    let run = lease.record.summary.clone().expect("the table is surveyed");
    // Someone may have deleted a part. The listing reveals a deletion since this writer opened the
    // table, and the row count reveals a deletion under a previous writer.
    let rows_min = run.current_rows() + run.vanished;
    let mut summary = table.summary(Some(run));
    if lease.record.settings.had_other_question() {
        // Zero-shot labels are no part of a model's identity, but they make it another classifier.
        summary.models.push("the same model with other options".into());
    }
    if !table.parts().map(|part| &part.file).eq(stored) || summary.rows < rows_min {
        return Err(WriteError::PartsChanged);
    }
    let manifest = manifest::complete(&lease.record, table, completion.skipped);
    // The release comes last, because a successor that finds it writes nothing more.
    lease.publish(DestinationFile::Manifest, manifest);
    lease.release(Some(summary));
    Ok(())
}
