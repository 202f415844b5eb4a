//! The copies of files on this node's disk: orders of the coordinator, and reports to it.
//!
//! Decides: that orders of a deposed coordinator are refused (P10). Leaves to others: which copies
//! stay (`store::local_copies`), and the disk itself (`threads`).

use std::time::Duration;

use super::Node;
use super::io::Output;
use super::state::State;
use crate::schedule::jobs::Job;
use crate::types::{Blob, BlobId, FileName, JobId, Server, Term};
use crate::wire::store::{Located, StoreMessage};

/// Time between two reports of copies that are missing or not in the catalog.
const REPORT_PERIOD: Duration = Duration::from_secs(1);

impl Node {
    pub(super) fn handle_store_message(&mut self, from: Server, message: StoreMessage) {
        match message {
            // Orders of a deposed coordinator. One of a later term is valid: this node's log hears of that term soon.
            StoreMessage::Pull { term, .. }
            | StoreMessage::Release { term, .. }
            | StoreMessage::WriteResultFile { term, .. }
                if term < self.ctx.consensus.term() => {}
            StoreMessage::Pull { blobs, .. } => {
                let blobs = self.copies.handle_pull(blobs);
                let catalog = &self.ctx.state.catalog;
                let is_listed = |located: &Located| catalog.record(&located.blob.id).is_some();
                let (listed, new) = blobs.into_iter().partition(is_listed);
                for (blobs, are_new) in [(listed, false), (new, true)] {
                    if !Vec::is_empty(&blobs) {
                        self.ctx.outputs.push_back(Output::Fetch { blobs, are_new });
                    }
                }
            }
            StoreMessage::Release { question, blobs, .. } => {
                let removed = self.copies.handle_release(question, &blobs);
                self.remove(removed);
            }
            StoreMessage::WriteResultFile { term, blob, job } => {
                self.write_result_file(term, blob, job);
            }
            StoreMessage::Stored(_)
            | StoreMessage::Missing(_)
            | StoreMessage::Written(_)
            | StoreMessage::Unlisted { .. }
            | StoreMessage::Discarded(_) => {
                self.as_leader(|coordinator, ctx| {
                    coordinator.handle_store_report(ctx, from, message)
                });
            }
        }
    }

    /// Copies that were ordered are on disk, or could not be made.
    pub(super) fn handle_fetched(&mut self, results: Vec<(BlobId, bool)>) {
        let report = self.copies.handle_fetched(results);
        if !report.stored.is_empty() {
            self.ctx.report(StoreMessage::Stored(report.stored));
        }
        self.report_missing(report.missing);
        self.remove(report.unwanted);
    }

    pub(super) fn report_missing(&mut self, blobs: Vec<BlobId>) {
        if !blobs.is_empty() {
            self.ctx.report(StoreMessage::Missing(blobs));
        }
    }

    pub(super) fn has_copies_to_report(&self) -> bool {
        self.copies.lost() > 0 || self.copies.has_unlisted() || !self.discarded.is_empty()
    }

    /// Reports the copies that should be here and are missing, and asks the coordinator whether
    /// copies that the catalog does not list may go.
    pub(super) fn report_copies(&mut self) {
        if self.report_at > self.ctx.now || !self.has_copies_to_report() {
            return;
        }
        self.report_at = self.ctx.now + REPORT_PERIOD;
        if !self.discarded.is_empty() {
            // Until the catalog has their files, the coordinator would have the copies deleted.
            return self.report_discarded();
        }
        let missing = self.copies.missing();
        self.report_missing(missing);
        self.question = self.question.wrapping_add(1);
        let question = self.question;
        let blobs = self.copies.ask_of_unlisted(question);
        if !blobs.is_empty() {
            self.ctx.report(StoreMessage::Unlisted { question, blobs });
        }
    }

    /// Removes the copies of files that were deleted. Call this whenever the catalog has changed.
    pub(super) fn remove_deleted(&mut self) {
        let deleted = self.copies.sweep(&self.ctx.state.catalog);
        self.remove(deleted);
    }

    fn remove(&mut self, blobs: Vec<BlobId>) {
        if !blobs.is_empty() {
            self.ctx.outputs.push_back(Output::Remove(blobs));
        }
    }

    /// The coordinator of `term` orders the result file of `job` from this node.
    fn write_result_file(&mut self, term: Term, blob: BlobId, job: JobId) {
        match final_job(&self.ctx.state, term, job) {
            Some(job) => self.ctx.outputs.push_back(Output::WriteResultFile {
                blob,
                name: FileName::of_job(job.id),
                job: Box::new(job.clone()),
            }),
            None => self.report_missing(vec![blob]),
        }
    }

    /// This node's disk has taken a result file, or refused it.
    pub(super) fn handle_result_written(&mut self, blob: BlobId, result: Result<Blob, String>) {
        match result {
            Ok(written) => {
                self.copies.handle_stored(blob);
                self.ctx.report(StoreMessage::Written(written));
            }
            Err(why) => {
                log::error!(
                    "cannot write a result file to this node's disk: {why}. The coordinator asks \
                     another node"
                );
                self.report_missing(vec![blob]);
            }
        }
    }
}

/// `job` with all its rows, if `state` has them as the leader of `term` does. Before this node has
/// applied an entry of that term, its rows may be those of a log that `rebuild` has replaced.
fn final_job(state: &State, term: Term, job: JobId) -> Option<&Job> {
    let job = state.jobs.job(job).filter(|_| state.term == term)?;
    (job.is_final() && job.completed.is_none()).then_some(job)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::harness::{inputs, model};
    use crate::types::WallTime;
    use crate::wire::schedule::JobControl;

    #[test]
    fn only_final_rows_of_the_leaders_log_are_written() {
        let mut state = State::default();
        state.term = Term(3);
        let jobs = &mut state.jobs;
        let job = jobs.submit(&model("m"), "x", 1, 1, WallTime(0), inputs(1).into());
        assert!(final_job(&state, Term(3), job).is_none(), "a row is missing");
        let cancelled = state.jobs.control(job, JobControl::Cancel);
        assert!(cancelled.is_ok() && final_job(&state, Term(3), job).is_some());
        assert!(final_job(&state, Term(4), job).is_none(), "another log");
        state.jobs.complete(job, WallTime(0), None);
        assert!(final_job(&state, Term(3), job).is_none(), "it has no rows");
    }
}
