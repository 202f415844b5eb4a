//! Finds the damaged parts of a table, and decides whether a run has replaced their rows.
//!
//! A part is *damaged* if its size, its index or its footer is not as it was written. A run leaves
//! such a part where it is, and looks its rows up as if they were errors. So their inputs are
//! computed again under the same serials, and the new rows replace the old rows even if someone
//! restores the part. Only when the run completes is it known whether all those inputs could be
//! read. If so, the part moves to `_damaged/`. Otherwise the run takes its own parts back, and
//! fails.

use std::collections::BTreeMap;

use dlc_protocol::parts::{PartFile, PartName};

use crate::environment::Environment;
use crate::error::WriteError;
use crate::maintenance::shrinking::{count_confirmed_results, is_too_few};
use crate::orders::Completion;
use crate::part::footer::{has_intact_footer, is_framed_as_parquet};
use crate::part::index::{PartIndex, Span};
use crate::part::part_reader::PartReader;
use crate::part::{DamagedPart, has_announced_size};
use crate::table::destination::{Destination, Editor};
use crate::table::{Part, count, covers, range_set};

/// The maximum number of damaged parts that a run replaces. The table lease lists them, and more of
/// them point to a fault of the storage that a person should look at.
pub(crate) const DAMAGED_PARTS_MAX: usize = 1_000;

/// The state in which a part was found.
pub(crate) struct Condition {
    /// The part with its index, or `None` if the index is damaged.
    pub(crate) part: Option<Part>,
    pub(crate) is_damaged: bool,
}

/// Reads the index of a part, and verifies its size and its footer.
///
/// # Errors
/// The storage fails, or another program has written the file, which is not ours to move.
pub(crate) fn examine(
    environment: &dyn Environment,
    file: PartFile,
    part: &PartReader,
) -> Result<Condition, WriteError> {
    let index = match PartIndex::read(part)? {
        Ok(index) => index,
        Err(DamagedPart::NoIndex) if is_framed_as_parquet(part)? => {
            return Err(WriteError::Damaged(file.name, DamagedPart::NoIndex));
        }
        Err(_) => return Ok(Condition { part: None, is_damaged: true }),
    };
    let is_intact = has_announced_size(part) && has_intact_footer(environment, part, &index)?;
    Ok(Condition { part: Some(Part::new(file, index)), is_damaged: !is_intact })
}

/// Returns a damaged part that has a result which the completed run would have kept in the table,
/// and has not computed again.
pub(crate) fn find_irreplaceable(editor: &Editor, completion: &Completion) -> Option<PartName> {
    let Destination { damaged, lease, .. } = &*editor.destination;
    if damaged.is_empty() {
        return None;
    }
    // Without `--append`, a result that a complete reading of the dataset has not brought back
    // belongs to a vanished input, and would have left the table anyway.
    if !lease.record.settings.append && has_read_whole_dataset(editor, completion) {
        return None;
    }
    // With `--append`, the result of an image is kept even if another image has taken its path.
    let mut kept_images = BTreeMap::new();
    if lease.record.settings.append {
        for span in damaged.values().flatten().flat_map(results) {
            kept_images.insert(span.first.serial(), span.first.content);
        }
    }
    let is_replacement = |span: &&Span| {
        let kept_image = kept_images.get(&span.first.serial());
        span.is_lasting() && kept_image.is_none_or(|content| *content == span.first.content)
    };
    let spans = editor.destination.table.parts().flat_map(|part| &part.index.spans);
    let replaced = range_set(spans.filter(is_replacement).map(Span::serials));
    for (name, part) in damaged {
        let Some(part) = part else { return Some(*name) };
        if !results(part).all(|span| covers(&replaced, &span.serials())) {
            return Some(*name);
        }
    }
    None
}

fn results(part: &Part) -> impl Iterator<Item = &Span> {
    part.index.spans.iter().filter(|span| !span.is_error)
}

/// Returns whether the run has read each of its inputs, and has found about as many as expected.
fn has_read_whole_dataset(editor: &Editor, completion: &Completion) -> bool {
    let Destination { table, lease, .. } = &*editor.destination;
    let spans = table.own(lease.record.first_epoch).flat_map(|part| &part.index.spans);
    let read = range_set(spans.filter(|span| span.is_lasting()).map(Span::serials));
    count(&read) >= completion.rows
        && completion.rows + completion.unchanged > 0
        && !is_too_few(editor, count_confirmed_results(editor, &completion.claimed))
}

/// Gives the table lease the settings of the table's previous run again, and returns the error with
/// which the run fails because of the damaged part `name`.
pub(crate) fn refuse_run(destination: &mut Destination, name: PartName) -> WriteError {
    let record = &mut destination.lease.record;
    if let Some(previous) = record.previous_settings.take() {
        record.settings = *previous;
    }
    WriteError::Irreplaceable(name)
}
