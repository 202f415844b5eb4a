//! Result files: how the rows of a finished job become version 0 of `JOB.csv`.
//!
//! Every member has the rows in its replicated state, and all would write the same bytes. Decides:
//! which member writes the file (the leader, or another one if that fails). Then the file gets its copies and is
//! committed like any upload (`store::new_files`), and only then the job ends. A new coordinator makes the file
//! again. This is safe: the catalog keeps only the first result file of a job.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Coordinator;
use crate::node::context::Context;
use crate::node::io::Output;
use crate::schedule::jobs::Job;
use crate::types::{Blob, BlobId, FileName, JobId, Member, Server, Time, View};
use crate::wire::peer::{Change, PeerMessage};
use crate::wire::schedule::{Accuracy, JobCommand};
use crate::wire::store::{StoreMessage, UploadedFile};

/// A member that has not written the file after this time has failed. When all members have failed, they are
/// asked again after the same time.
const PATIENCE: Duration = Duration::from_secs(5);

/// A result file that is being made.
#[derive(Clone, Debug)]
struct ResultFile {
    blob: BlobId,
    /// How many members were asked to write it.
    asked: usize,
    /// When to ask the next one.
    ask_at: Time,
    /// The last one that was asked has refused.
    is_refused: bool,
    is_written: bool,
}

impl ResultFile {
    fn new(blob: BlobId, now: Time) -> ResultFile {
        ResultFile { blob, asked: 0, ask_at: now, is_refused: false, is_written: false }
    }

    /// The member to ask now, if any.
    fn next_writer(&mut self, now: Time, me: &Server, view: &View) -> Option<Server> {
        let place = self.asked % view.members.len().max(1);
        let is_due = self.ask_at <= now || (self.is_refused && place > 0);
        if !is_due || self.is_written {
            return None;
        }
        self.asked += 1;
        self.ask_at = now + PATIENCE;
        self.is_refused = false;
        // The leader first, because other members may not have applied the last rows yet.
        let others = view.members.values().map(Member::server);
        let others = others.filter(|server| server != me);
        std::iter::once(me.clone()).chain(others).nth(place)
    }
}

/// The result files that are being made.
#[derive(Clone, Debug, Default)]
pub(super) struct ResultFiles {
    files: BTreeMap<JobId, ResultFile>,
    /// Jobs whose file is committed and whose end is proposed, or will be once their accuracy is
    /// known.
    ending: BTreeSet<JobId>,
}

impl ResultFiles {
    /// When the next member is asked.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        let files = self.files.values().filter(|file| !file.is_written);
        files.map(|file| file.ask_at).min()
    }

    /// Whether this is a file that is being made.
    pub(super) fn has(&self, blob: &BlobId) -> bool {
        self.files.values().any(|file| file.blob == *blob)
    }

    /// `from` has written a result file. Returns the file and its job. If it is not the first member to write the file, it is
    /// asked for a copy like the others.
    pub(super) fn handle_written(
        &mut self,
        from: Server,
        blob: Blob,
    ) -> Option<(JobId, UploadedFile)> {
        let mut files = self.files.iter_mut();
        let (job, file) = files.find(|(_, file)| file.blob == blob.id && !file.is_written)?;
        file.is_written = true;
        let replicas = vec![from];
        Some((*job, UploadedFile { blob, replicas }))
    }

    /// A member could not write these blobs.
    pub(super) fn handle_missing(&mut self, blobs: &[BlobId]) {
        for file in self.files.values_mut() {
            file.is_refused |= blobs.contains(&file.blob);
        }
    }

    /// The file has too few copies. The rows are still in the state of every member.
    pub(super) fn write_again(&mut self, now: Time, job: JobId) {
        if let Some(file) = self.files.get_mut(&job) {
            (file.is_written, file.ask_at) = (false, now + PATIENCE);
        }
    }
}

impl Coordinator {
    /// Brings every job whose rows are complete one step closer to its end.
    pub(super) fn publish_results(&mut self, ctx: &mut Context) {
        if ctx.state.is_rebuilding {
            return;
        }
        // The client of an attended job reads the rows before it cancels the job.
        let is_over = |job: &&Job| job.is_final() && (job.cancelled || !job.is_attended);
        let complete = ctx.state.jobs.unfinished().filter(is_over);
        let complete: BTreeMap<JobId, bool> =
            complete.map(|job| (job.id, job.is_attended)).collect();
        self.result_files.ending.retain(|job| complete.contains_key(job));
        for (job, is_attended) in complete {
            let name = FileName::of_job(job);
            if is_attended {
                if self.result_files.ending.insert(job) {
                    self.end_job(ctx, job, None);
                }
            } else if !ctx.state.catalog.has_been_put(&name) {
                self.make_result_file(ctx, job);
            } else if self.result_files.ending.insert(job) {
                self.result_files.files.remove(&job);
                self.compute_accuracy(ctx, job);
            }
        }
    }

    /// Has the answers compared with the labels of the data set, if it has labels. Then the job
    /// ends.
    fn compute_accuracy(&self, ctx: &mut Context, job: JobId) {
        let order = || {
            let job = Box::new(ctx.state.jobs.job(job)?.clone());
            let labels = FileName::of_labels(&job.dataset).ok()?;
            let labels = ctx.located(ctx.state.catalog.newest(&labels)?);
            Some(Output::ComputeAccuracy { job, labels })
        };
        match order() {
            Some(order) => ctx.outputs.push_back(order),
            None => self.end_job(ctx, job, None),
        }
    }

    /// Proposes the end of a job whose result file is committed.
    pub fn end_job(&self, ctx: &mut Context, job: JobId, accuracy: Option<Accuracy>) {
        let at = ctx.wall_now();
        let completed = JobCommand::Completed { job, at, accuracy };
        ctx.propose(None, Change::Job(completed));
    }

    /// Has the result file of `job` written. Then it gets its copies and is committed like any other new file.
    fn make_result_file(&mut self, ctx: &mut Context, job: JobId) {
        let file = self.result_files.files.entry(job);
        let file = file.or_insert_with(|| ResultFile::new(self.uploads.next_blob(), ctx.now));
        if let Some(server) = file.next_writer(ctx.now, &ctx.me, &ctx.view) {
            let (term, blob) = (self.term, file.blob);
            let write = StoreMessage::WriteResultFile { term, blob, job };
            ctx.send(server, PeerMessage::Store(write));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::{blob, server, view};
    use crate::types::Digest;

    #[test]
    fn every_member_is_asked_once_before_the_leader_is_asked_again() {
        let view = view(1, &[0, 1, 2], &[]);
        let mut file = ResultFile::new(blob(3, 0), Time(0));
        let mut ask = |now: Time, is_refused: bool| {
            file.is_refused |= is_refused;
            file.next_writer(now, &server(1), &view)
        };
        assert_eq!(ask(Time(0), false), Some(server(1)), "the leader");
        assert_eq!(ask(Time(0), false), None, "one at a time");
        assert_eq!(ask(Time(0) + PATIENCE, false), Some(server(0)), "it is late");
        let now = Time(0) + PATIENCE;
        assert_eq!(ask(now, true), Some(server(2)), "nobody waits after a refusal");
        assert_eq!(ask(now, true), None, "a pause after all have failed");
        assert_eq!(ask(now + PATIENCE, false), Some(server(1)));
    }

    #[test]
    fn the_first_file_that_is_written_counts() {
        let mut results = ResultFiles::default();
        let file = ResultFile::new(blob(3, 0), Time(0));
        results.files.insert(JobId(0), file);
        let rows = Blob {
            id: blob(3, 0),
            name: FileName::of_job(JobId(0)),
            bytes: 4,
            digest: Digest::of(b"rows"),
        };
        let mut written = |by| results.handle_written(server(by), rows.clone());
        let (job, file) = written(1).expect("the first");
        assert_eq!((job, &file.blob), (JobId(0), &rows));
        assert_eq!(file.replicas, [server(1)]);
        assert_eq!(written(2), None);
        results.write_again(Time(0), job);
        assert!(results.handle_written(server(2), rows).is_some());
    }
}
