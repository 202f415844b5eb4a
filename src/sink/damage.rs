//! Finds the damaged parts of a table, and decides whether a run has replaced their rows.
//!
//! A part is *damaged* if its size, its index or its footer is not as it was written. A run leaves
//! such a part where it is, and ignores its rows, so their inputs are computed like new inputs.
//! Only when the run completes is it known whether all those inputs could be read. If so, the part
//! moves to `_damaged/`. Otherwise the run takes its own parts back, and fails.

use std::collections::BTreeMap;

use dlc_protocol::parts::{DestinationFile, Identity, PartFile, PartName};
use rangemap::RangeSet;

use crate::destination::{Destination, Editor};
use crate::environment::Environment;
use crate::error::WriteError;
use crate::footer::{PARQUET_MAGIC, has_intact_footer};
use crate::index::{PartIndex, Span};
use crate::lease::Rename;
use crate::orders::Completion;
use crate::part::{DamagedPart, has_announced_size};
use crate::part_reader::PartReader;
use crate::shrinking::{count_confirmed_results, is_too_few};
use crate::table::{Part, count, covers, range_set};

/// The state in which a part was found.
pub(crate) enum Inspection {
    Intact(Box<Part>),
    Damaged(Damage),
}

/// What is left of a damaged part.
pub(crate) struct Damage {
    /// The inputs of the part's rows, or `None` if the index is damaged too.
    spans: Option<Vec<Span>>,
}

impl Damage {
    /// Describes a part that counts as damaged although its `index` can be read.
    pub(crate) fn with_index(index: PartIndex) -> Damage {
        Damage { spans: Some(index.spans) }
    }

    pub(crate) fn has_index(&self) -> bool {
        self.spans.is_some()
    }
}

/// Reads the index of a part, and verifies its size and its footer.
///
/// # Errors
/// The storage fails, or another program has written the file, which is not ours to move.
pub(crate) fn inspect(
    environment: &dyn Environment,
    file: PartFile,
    part: &PartReader,
) -> Result<Inspection, WriteError> {
    let index = match PartIndex::read(part)? {
        Ok(index) => index,
        Err(DamagedPart::NoIndex)
            if part.start().starts_with(PARQUET_MAGIC) && part.read_last(4)? == PARQUET_MAGIC =>
        {
            return Err(WriteError::Damaged(file.name, DamagedPart::NoIndex));
        }
        Err(_) => return Ok(Inspection::Damaged(Damage { spans: None })),
    };
    if !has_announced_size(part) || !has_intact_footer(environment, part, &index)? {
        return Ok(Inspection::Damaged(Damage::with_index(index)));
    }
    Ok(Inspection::Intact(Part::new(file, index).into()))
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
    let mut missing = MissingResults::new(lease.record.settings.append);
    for (name, damage) in damaged {
        let Some(spans) = &damage.spans else { return Some(*name) };
        for span in spans.iter().filter(|span| !span.is_error) {
            missing.insert(*name, span);
        }
    }
    let spans = editor.destination.table.parts().flat_map(|part| &part.index.spans);
    for span in spans.filter(|span| span.is_lasting()) {
        missing.remove(span);
    }
    missing.first_part()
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

/// Queues the move of all damaged parts to `_damaged/`.
pub(crate) fn set_aside(destination: &mut Destination) {
    let mut renames = Vec::new();
    for name in std::mem::take(&mut destination.damaged).into_keys() {
        let to = DestinationFile::Damaged(name);
        renames.push(Rename { from: DestinationFile::Part(name), to });
    }
    if !renames.is_empty() {
        destination.mark_incomplete();
        destination.lease.rename_all(renames);
    }
}

/// Identifies an image file or a list entry: its key, its variant, and the version of its image.
type InputKey = ([u64; 2], u64, u64);

/// The results of damaged parts for which no intact row has been found yet.
struct MissingResults {
    is_appending: bool,
    /// The serials of the members of shards, by their damaged part.
    members: BTreeMap<PartName, RangeSet<u64>>,
    /// The serials of the intact members.
    found_members: RangeSet<u64>,
    /// The damaged part of each result of an input. A list may repeat an address.
    others: BTreeMap<InputKey, Vec<PartName>>,
}

impl MissingResults {
    fn new(is_appending: bool) -> MissingResults {
        MissingResults {
            is_appending,
            members: BTreeMap::new(),
            found_members: RangeSet::new(),
            others: BTreeMap::new(),
        }
    }

    fn key(&self, input: &Identity) -> InputKey {
        // With `--append`, the result of an image is kept even if another image has taken its path.
        let version = if self.is_appending { input.content } else { Identity::UNKNOWN };
        (input.key, input.variant, version)
    }

    fn insert(&mut self, part: PartName, span: &Span) {
        if span.first.kind.is_member() {
            self.members.entry(part).or_default().insert(span.serials());
        } else {
            self.others.entry(self.key(&span.first)).or_default().push(part);
        }
    }

    fn remove(&mut self, span: &Span) {
        if span.first.kind.is_member() {
            self.found_members.insert(span.serials());
        } else if let Some(parts) = self.others.get_mut(&self.key(&span.first)) {
            parts.pop();
        }
    }

    /// Returns a part that still has a missing result.
    fn first_part(&self) -> Option<PartName> {
        for (part, serials) in &self.members {
            if !serials.iter().all(|serials| covers(&self.found_members, serials)) {
                return Some(*part);
            }
        }
        self.others.values().flatten().min().copied()
    }
}
