//! Stores and loads the files of jobs for the scheduler: pages, the [parts](dlc_types::parts)
//! with logged rows, and `JOB.csv`.
//!
//! The coordinator's node uploads a file as a client would, and the file is fully replicated like
//! any other upload. One log entry then adds it to both the catalog and its job. If the coordinator
//! changes before that, the file never enters the catalog, and its replicas are collected as
//! garbage.

use std::collections::BTreeMap;
use std::sync::Arc;

use dlc_messages::client::Refusal;
use dlc_messages::peer::ForwardId;
use dlc_messages::scheduler::listing::ListRequest;
use dlc_messages::scheduler::splits::ReadReply;
use dlc_messages::scheduler::writer::{InspectionReply, LookupReply};
use dlc_messages::sdfs::Placement;
use dlc_scheduler::leader::JobFile;
use dlc_scheduler::state::Job;
use dlc_sdfs::Candidates;
use dlc_types::failpoints::Failpoint;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::source::listing::{ListedFile, ListedPage};
use dlc_types::{
    BlobId, FileName, Index, JobId, LocatedBlob, NodeId, ServerId, UploadedFile, failpoints,
};

use super::{CommitOwner, Coordinator};
use crate::context::Context;
use crate::io::{JobFileUpload, Output};

/// The files of jobs that the coordinator is storing in SDFS.
#[derive(Default)]
pub(super) struct PendingFiles {
    /// The files by blob id, each with the top-1 accuracy of its rows against the dataset's labels.
    /// The accuracy is set when the upload ends.
    files: BTreeMap<BlobId, (Arc<JobFile>, Accuracy)>,
    /// The log entry of each file that is proposed.
    proposed: BTreeMap<Index, BlobId>,
    /// The counter from which the coordinator's own uploads get the token of their [`ForwardId`].
    /// The tokens of forwarded client requests start at a random value, so the two sequences do not
    /// collide.
    token: u64,
}

impl Coordinator {
    /// Starts uploading `file`.
    pub(super) fn store(&mut self, ctx: &mut Context, file: JobFile) {
        let job = ctx.state.jobs.job(file.job).expect("only an unfinished job stores files");
        let placement = match self.place(ctx, file.name(), ctx.me.clone()) {
            Ok(placement) => placement,
            Err(refusal) => return self.scheduler.handle_stored(ctx.now, &file, Err(refusal)),
        };
        let format = job.part_format();
        let labels = self.locate_labels(ctx, job);
        let file = Arc::new(file);
        self.job_files.files.insert(placement.blob, (file.clone(), Accuracy::default()));
        ctx.outputs.push_back(Output::Push(JobFileUpload { file, placement, format, labels }));
    }

    /// Locates the SDFS file with the class names of `job`. Returns `None` if that file is missing,
    /// or if a file of the model has had no live replica for so long that the job no longer waits
    /// for it. The job can still end without the names.
    pub(super) fn locate_labels(&self, ctx: &Context, job: &Job) -> Option<LocatedBlob> {
        if self.scheduler.has_lost_model(ctx.now, job) {
            return None;
        }
        ctx.locate_file(job.label_file())
    }

    /// Chooses the blob id of the file `name`, and the nodes to which `uploader` will send its
    /// replicas.
    pub(super) fn place(
        &mut self,
        ctx: &Context,
        name: FileName,
        uploader: ServerId,
    ) -> Result<Placement, Refusal> {
        // `rebuild`, the recovery from a lost quorum, restores only the uploads that are newer than
        // the catalog's newest blob. If a new file entered the catalog now, an interrupted
        // `rebuild` would skip the remaining uploads when it is run again.
        if ctx.state.is_rebuilding {
            return Err(Refusal::Rebuilding);
        }
        self.job_files.token += 1;
        let from = ForwardId { server: uploader, token: self.job_files.token };
        let members = Candidates::new(&ctx.view, &self.unreachable);
        let placements = self.uploads.begin(ctx.now, vec![name], Vec::new(), &from, &members);
        let mut placement = placements?.remove(0);
        if failpoints::is_active(Failpoint::SealBeforeReplication) {
            placement.replicas = 1;
        }
        Ok(placement)
    }

    /// Handles the finished upload of a job's file, and schedules the file's remaining replicas.
    pub(crate) fn handle_pushed(
        &mut self,
        ctx: &mut Context,
        file: UploadedFile,
        accuracy: Accuracy,
    ) {
        let blob = file.blob.id;
        // This node may have begun the upload as the coordinator of an earlier term.
        let Some((_, recorded)) = self.job_files.files.get_mut(&blob) else {
            return;
        };
        *recorded = accuracy;
        let files = vec![file];
        if let Err(refusal) = self.uploads.commit(ctx.now, &files) {
            return self.handle_replicated(ctx, blob, Err(refusal));
        }
        if failpoints::is_active(Failpoint::SealBeforeReplication) {
            return self.handle_replicated(ctx, blob, Ok(files));
        }
        self.new_files.insert(CommitOwner::Job(blob), self.planner.add_new_files(&files));
    }

    /// Proposes a job's file to the Raft log, or gives up on it if its replication has failed.
    pub(super) fn handle_replicated(
        &mut self,
        ctx: &mut Context,
        blob: BlobId,
        result: Result<Vec<UploadedFile>, Refusal>,
    ) {
        let mut files = match result {
            Ok(files) => files,
            Err(refusal) => return self.finish_file(ctx, blob, Err(refusal)),
        };
        let (file, accuracy) = &self.job_files.files[&blob];
        ctx.propose(None, file.command(files.remove(0), accuracy.clone(), ctx.wall_now()));
        // The scheduler is notified only when the entry is applied. If it were notified earlier, it
        // would store the same content again.
        self.job_files.proposed.insert(ctx.raft.last_index(), blob);
    }

    /// Tells the scheduler that the file in the log entry `index` is stored, if there is such a
    /// file.
    pub(super) fn finish_applied_file(&mut self, ctx: &Context, index: Index) {
        if let Some(blob) = self.job_files.proposed.remove(&index) {
            // The job may have refused the file. The scheduler sees that in the job's state.
            self.finish_file(ctx, blob, Ok(()));
        }
    }

    fn finish_file(&mut self, ctx: &Context, blob: BlobId, result: Result<(), Refusal>) {
        self.uploads.finish(&[blob]);
        if let Some((file, _)) = self.job_files.files.remove(&blob) {
            self.scheduler.handle_stored(ctx.now, &file, result);
        }
    }

    /// Starts reading the page of the input listing of `job` that begins with input `first`.
    pub(super) fn load_page(&mut self, ctx: &mut Context, job: JobId, first: u32) {
        let listing = ctx.state.jobs.job(job).and_then(|job| job.inputs.listing());
        let page = listing.and_then(|listing| listing.split_of(first).page);
        match page.and_then(|page| ctx.state.catalog.record(&page)) {
            Some(record) => {
                let file = ctx.locate_blob(record);
                ctx.outputs.push_back(Output::ReadPage { job, first, file });
            }
            None => self.handle_page(ctx, job, first, None),
        }
    }

    /// Passes a page of a job's input listing that was read from SDFS to the scheduler. `files` is
    /// `None` if the read failed.
    pub(crate) fn handle_page(
        &mut self,
        ctx: &Context,
        job: JobId,
        first: u32,
        files: Option<Arc<[ListedFile]>>,
    ) {
        self.scheduler.handle_page(ctx.now, &ctx.state.jobs, job, first, files);
    }

    /// Handles the reply that says which inputs of a listed page have rows from an earlier run.
    pub(crate) fn handle_lookup_reply(&mut self, reply: LookupReply) {
        self.scheduler.handle_lookup_reply(reply);
    }

    /// Handles what `node` has seen at the destination of a job.
    pub(crate) fn handle_inspected(&mut self, node: &NodeId, reply: InspectionReply) {
        self.scheduler.handle_inspected(node, reply);
    }

    /// Handles the ranges of shards that a node has read.
    pub(crate) fn handle_shards_read(
        &mut self,
        ctx: &Context,
        node: &NodeId,
        job: JobId,
        replies: Vec<ReadReply>,
    ) {
        self.scheduler.handle_shards_read(ctx.now, &ctx.state.jobs, node, job, replies);
    }

    /// Handles a page of files that a node has listed in a job's input directory.
    pub(crate) fn handle_listed(
        &mut self,
        ctx: &Context,
        node: &NodeId,
        request: &ListRequest,
        page: ListedPage,
    ) {
        if self.is_active(ctx) {
            self.scheduler.handle_listed(&ctx.state.jobs, node, request, page);
        }
    }
}
