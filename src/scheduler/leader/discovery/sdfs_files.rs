//! Finds the earlier rows of a job's SDFS files.
//!
//! The leader asks the writer about them page by page, with the same [`Lookup`] as for listed files.
//! But the log has numbered all SDFS files at submission. So the verdicts enter the log together, in
//! [`Opened`], before the job's first task.

use std::ops::Range;

use dlc_protocol::parts::{
    InputState, LookupReply, LookupRequest, NamedIdentity, Opened, ReplacedRows, Verdict,
};
use dlc_protocol::source::listing::{PAGE_BYTES_MAX, PAGE_INPUTS_MAX};
use dlc_protocol::types::JobId;
use rangemap::RangeSet;

use super::lookup::Lookup;
use crate::leader::context::Context;
use crate::state::StoredInputs;

/// The lookup of all SDFS files of one job.
#[derive(Clone, Debug)]
pub(super) struct SdfsLookup {
    /// The table's state when the lookup began.
    opened: Opened,
    /// The verdicts so far. These become the fields of the same names in [`Opened`].
    unchanged_files: Vec<u8>,
    retained_files: Vec<u8>,
    claimed: RangeSet<u64>,
    replaced: Vec<ReplacedRows>,
    /// The number of files that have a verdict, and how many of them remain inputs of the job.
    judged: usize,
    remaining: u32,
    /// The question about the next files.
    lookup: Option<Lookup>,
}

impl SdfsLookup {
    /// Begins to look up `list` in the table that the writer has `opened`.
    pub(super) fn new(opened: &Opened, list: &StoredInputs) -> SdfsLookup {
        let bitmap = vec![0; list.files.len().div_ceil(8)];
        SdfsLookup {
            opened: opened.clone(),
            unchanged_files: bitmap.clone(),
            retained_files: bitmap,
            claimed: RangeSet::new(),
            replaced: Vec::new(),
            judged: 0,
            remaining: 0,
            lookup: None,
        }
    }

    /// Returns whether the verdicts so far are about the rows that precede `opened`. They are not
    /// if the writer was replaced, because another run may have written in between.
    pub(super) fn is_about(&self, opened: &Opened) -> bool {
        self.opened.first_epoch == opened.first_epoch
    }

    /// Returns the entry for the log once all files have a verdict. Until then, this asks the
    /// writer whenever that is due.
    pub(super) fn poll(&mut self, ctx: &mut Context, list: &StoredInputs) -> Option<Opened> {
        while self.judged < list.files.len() {
            let lookup = self.lookup.get_or_insert_with(|| {
                Lookup::new(LookupRequest {
                    job: ctx.job.id,
                    first_epoch: self.opened.first_epoch,
                    page_number: 0,
                    inputs: next_page(list, self.judged),
                })
            });
            let verdicts = lookup.poll(ctx)?;
            self.lookup = None;
            for verdict in verdicts {
                self.record(ctx.job.id, list, verdict);
            }
        }
        Some(Opened {
            unchanged_files: self.unchanged_files.as_slice().into(),
            retained_files: self.retained_files.clone(),
            claimed: self.claimed.iter().cloned().collect(),
            replaced: self.replaced.clone(),
            ..self.opened.clone()
        })
    }

    pub(super) fn handle_reply(&mut self, reply: &LookupReply) {
        if let Some(lookup) = &mut self.lookup {
            lookup.handle_reply(reply);
        }
    }

    /// Records the verdict about the next file.
    fn record(&mut self, job: JobId, list: &StoredInputs, Verdict { state, claimed, .. }: Verdict) {
        let index = self.judged;
        self.judged += 1;
        if let Some(reason) = state.reason_to_repeat() {
            log::debug!("job {job} computes {} again: {reason}", list.key(index));
        }
        if !claimed.is_empty() {
            self.claimed.insert(claimed.clone());
        }
        // The job leaves out the unchanged files, and numbers the others anew.
        if state == InputState::Unchanged {
            return set_bit(&mut self.unchanged_files, index);
        }
        if state == InputState::Conflicting {
            set_bit(&mut self.retained_files, index);
        }
        add_replaced(&mut self.replaced, self.remaining, claimed);
        self.remaining += 1;
    }
}

/// Returns as many files of `list` as fit into a page, beginning at the index `first`.
fn next_page(list: &StoredInputs, first: usize) -> Vec<NamedIdentity> {
    let mut page = Vec::new();
    let mut bytes = 0;
    for index in first..list.files.len() {
        if page.len() == PAGE_INPUTS_MAX || bytes >= PAGE_BYTES_MAX {
            break;
        }
        let name = list.key(index);
        bytes += name.len();
        page.push(NamedIdentity { identity: list.identity(index), name: name.into() });
    }
    page
}

fn set_bit(bitmap: &mut [u8], index: usize) {
    bitmap[index / 8] |= 1 << (index % 8);
}

/// Records that the new row of `input` replaces the earlier row that it has `claimed`, if any.
fn add_replaced(replaced: &mut Vec<ReplacedRows>, input: u32, claimed: Range<u64>) {
    if claimed.is_empty() {
        return;
    }
    if let Some(last) = replaced.last_mut()
        && last.inputs.end == input
        && last.first_serial + last.inputs.len() as u64 == claimed.start
    {
        last.inputs.end += 1;
        return;
    }
    replaced.push(ReplacedRows { inputs: input..input + 1, first_serial: claimed.start });
}

#[cfg(test)]
mod tests;
