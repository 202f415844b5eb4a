//! Accidents that the simulator's faults do not cause: lost logs, lost parts, and late commands.

use std::time::Duration;

use dlc_messages::client::{NodeRequest, ReadRequest, Refusal, Reply, Request};
use dlc_messages::log::{Change, LogCommand};
use dlc_messages::peer::{ForwardId, PeerMessage};
use dlc_messages::results::{LoggedPart, RowSpan};
use dlc_messages::scheduler::held::PartReport;
use dlc_messages::scheduler::writer::WriterEvent;
use dlc_messages::scheduler::{FinishedTask, HeldByTask, JobCommand, SchedulerMessage};
use dlc_messages::sdfs::{CatalogCommand, SdfsMessage};
use dlc_raft::{Entry, Message, MessageBody, Payload};
use dlc_sdfs::Catalog;
use dlc_tables::WriterReport;
use dlc_types::encoding::stored::Stored as _;
use dlc_types::job::{JobSpec, OutputSpec, SinkSpec, SourceSpec};
use dlc_types::part_format::PartKind;
use dlc_types::parts::{
    AccessFault, Inspection, InspectionRequest, PartsSpec, RunId, WriterActivity, WriterStatus,
};
use dlc_types::{ClusterId, FileName, Index, InputSet, JobId, RequestId, Term, WallTime};
use test_fixtures::{blob, name, put, server, upload, view};

use super::refusals::with_model;
use super::{Cluster, SETTLE_TIME, start};
use crate::io::{NodeEvent, Output, RequestToken};
use crate::state::{ApplyOutcome, ReplicatedState};

const JOB: JobId = JobId(0);

/// Applies `change` as the request with this `sequence` number.
fn apply(state: &mut ReplicatedState, sequence: u64, change: impl Into<Change>) -> ApplyOutcome {
    let request = Some(RequestId { client: 9, sequence });
    let command = LogCommand { request, uptime: Duration::ZERO, change: change.into() };
    let payload = Payload::Command(command.to_stored().into());
    let entry = Entry { term: Term(1), index: Index(state.applied.0 + 1), payload };
    state.apply(&entry).unwrap().unwrap().outcome
}

#[test]
fn a_request_that_is_in_the_log_twice_is_applied_once() {
    let mut state = ReplicatedState::default();
    let first = apply(&mut state, 0, put("a", blob(1, 0), &[0]));
    assert_eq!(apply(&mut state, 0, put("a", blob(1, 1), &[0])), first);
    assert_eq!(state.catalog.version_count(), 1);
}

#[test]
fn only_the_newest_requests_are_remembered() {
    let mut state = ReplicatedState::default();
    for sequence in 0..=100_000 {
        assert_eq!(
            apply(&mut state, sequence, JobCommand::AddSplits(Vec::new())),
            ApplyOutcome::Done
        );
    }
    let is_known = |sequence| state.cached_outcome(&RequestId { client: 9, sequence }).is_some();
    assert!(!is_known(0) && is_known(1));
}

#[test]
fn a_put_that_follows_the_start_of_a_rebuild_in_the_log_is_refused() {
    let mut state = ReplicatedState::default();
    apply(&mut state, 0, CatalogCommand::BeginRebuild);
    let outcome = apply(&mut state, 1, put("a", blob(1, 0), &[0]));
    assert_eq!(outcome, ApplyOutcome::Refused(Refusal::Rebuilding));
}

#[test]
fn a_cluster_with_a_quorum_is_rebuilt_only_if_it_has_never_had_a_file() {
    let mut cluster = Cluster::with_user_files();
    assert_eq!(cluster.request(NodeRequest::ForceNewCluster), Reply::Refused(Refusal::HasQuorum));

    // All logs were lost, and the nodes have begun a new cluster.
    let mut cluster = Cluster::new(&[]);
    cluster.handle(NodeEvent::PrepareJoin { cluster: ClusterId(1), bootstrap: true });
    cluster.run(SETTLE_TIME);
    assert_eq!(cluster.request(NodeRequest::ForceNewCluster), Reply::Done);
    assert!(cluster.node.state().is_rebuilding);
}

#[test]
fn a_new_job_does_not_take_the_id_of_an_adopted_result() {
    let (cluster, spec) = with_model();
    let mut state = cluster.node.state().clone();
    let result = upload(FileName::for_job_results(JobId(7)).as_str(), blob(9, 0), &[0]);
    apply(&mut state, 0, CatalogCommand::Adopt(vec![result]));
    assert_eq!(apply(&mut state, 1, JobCommand::from(spec)), ApplyOutcome::Submitted(JobId(8)));
}

#[test]
fn the_files_of_a_discarded_log_become_the_newest_versions_unless_they_were_deleted() {
    let mut cluster = Cluster::with_user_files();
    let mut diverged: Catalog = cluster.node.state().catalog.clone();
    cluster.change(CatalogCommand::Delete(vec![name("x0.png")]));
    let id = blob(7, 0);
    diverged.apply(&put("only there", id, &[0]));
    cluster.local_blobs.insert(id);
    cluster.handle(NodeEvent::Stored { token: RequestToken(0), blobs: vec![id] });
    cluster.node.salvage_files(&diverged);
    cluster.run(SETTLE_TIME);
    let catalog = &cluster.node.state().catalog;
    assert_eq!(catalog.newest(&name("only there")).unwrap().blob.id, id);
    assert!(catalog.newest(&name("x0.png")).is_none(), "a deleted file has come back");
    assert!(cluster.local_blobs.contains(&id) && cluster.node.discarded.is_empty());
}

/// If the holders of the part returned, a reader would otherwise get its rows twice.
#[test]
fn a_lost_part_leaves_the_catalog_and_its_job_goes_on() {
    let (cluster, spec) = with_model();
    let mut state = cluster.node.state().clone();
    apply(&mut state, 0, JobCommand::from(spec));
    let inputs = Vec::from(InputSet::from(0));
    let part_name = RowSpan::of(&inputs).part_name(JOB);
    let part = LoggedPart {
        job: JOB,
        file: upload(part_name.as_str(), blob(9, 0), &[1]),
        inputs,
        errors: Default::default(),
        accuracy: Default::default(),
        kind: PartKind::Stored,
    };
    apply(&mut state, 1, JobCommand::CommitPart(part));
    assert!(state.catalog.newest(&part_name).is_some() && state.jobs.job(JOB).unwrap().may_end());

    apply(&mut state, 2, JobCommand::DropRows { job: JOB, file: blob(9, 0) });
    assert!(state.catalog.newest(&part_name).is_none());
    // The coordinator had stored the summary before it noticed the loss.
    let result_name = FileName::for_job_results(JOB);
    let summary = Some(upload(result_name.as_str(), blob(9, 1), &[0]));
    apply(&mut state, 3, JobCommand::Completed { job: JOB, at: WallTime(0), summary });
    assert!(state.catalog.newest(&result_name).is_none());
    let job = state.jobs.job(JOB).unwrap();
    assert!(!job.has_ended() && job.row_count == 0);
}

#[test]
fn a_node_reports_its_writer_as_stalled_once_that_is_silent() {
    let (mut cluster, spec) = with_model();
    cluster.node.worker.writable = vec!["/out".into()];
    let parts = PartsSpec { root: "/out/table".into(), ..PartsSpec::default() };
    let sink = SinkSpec::Parts(parts.into());
    let spec = JobSpec { dataset: "/data".into(), source: SourceSpec::Share, sink, ..spec };
    let event = WriterEvent::Assigned(server(0).node);
    cluster.node.ctx.propose(None, JobCommand::from(spec));
    cluster.node.ctx.propose(None, JobCommand::Writer { job: JOB, generation: 0, event });
    cluster.handle(NodeEvent::Timeout);
    cluster.run(Duration::from_secs(40));
    assert!(cluster.node.worker.writers.is_empty(), "there is nothing to report yet");

    // The report of an earlier writer is no sign of life.
    let status = WriterStatus { generation: 0, ..WriterStatus::default() };
    cluster.handle(NodeEvent::Writer(WriterReport { job: JOB, status, earlier: None }));
    cluster.run(SETTLE_TIME);
    let activity = &cluster.node.worker.writers[&JOB].activity;
    assert!(
        matches!(activity, WriterActivity::Stalled { is_throttled: false, .. }),
        "{activity:?}"
    );
}

#[test]
fn a_part_without_a_live_replica_is_named_as_lost() {
    let mut cluster = Cluster::with_user_files();
    let part_name = RowSpan::of(&Vec::from(InputSet::from(0))).part_name(JOB);
    cluster.node.ctx.propose(None, put(part_name.as_str(), blob(9, 0), &[1]));
    cluster.handle(NodeEvent::Timeout);
    assert_eq!(cluster.request(ReadRequest::LostParts(JOB)), Reply::StoredParts(vec![part_name]));
}

/// The node that has the share may be the one that has not reported yet.
#[test]
fn a_new_coordinator_does_not_guess_whether_a_path_is_shared() {
    let (mut cluster, spec) = with_model();
    cluster.node = start(cluster.now, &cluster.log, &cluster.local_blobs);
    cluster.join();
    cluster.handle(NodeEvent::View(view(2, &[0, 1], &[])));
    cluster.run(Duration::from_millis(1_500));
    assert_eq!(cluster.request(ReadRequest::CheckDataset("/data".into())), Reply::Pending);
    let id = RequestId { client: 5, sequence: 0 };
    let submit = JobCommand::from(JobSpec { dataset: "/data".into(), ..spec });
    cluster.reply = None;
    let request = Request::Change(id, submit.into());
    cluster.handle(NodeEvent::Request { token: RequestToken(0), request });
    assert_eq!(cluster.reply, None);
    cluster.run(SETTLE_TIME);
    assert!(matches!(cluster.reply, Some(Reply::Refused(_))), "{:?}", cluster.reply);
}

#[test]
fn a_rebuild_fails_if_a_live_member_does_not_agree() {
    let mut cluster = Cluster::new(&[]);
    cluster.handle(NodeEvent::View(view(2, &[0, 1], &[])));
    assert_eq!(cluster.request(NodeRequest::ForceNewCluster), Reply::Refused(Refusal::NotAgreed));
}

#[test]
fn the_results_of_work_that_nobody_awaits_change_nothing() {
    let mut cluster = Cluster::with_user_files();
    let last_index = cluster.log.last_index();
    let file = upload("0.csv", blob(9, 0), &[0]);
    cluster.handle(NodeEvent::Pushed { file, accuracy: Default::default() });
    cluster.handle(NodeEvent::PartWritten(
        PartReport { job: JOB, id: blob(9, 0), result: None }.into(),
    ));
    assert_eq!(cluster.log.last_index(), last_index);
}

#[test]
fn a_file_that_several_nodes_have_salvaged_is_adopted_once() {
    let mut cluster = Cluster::with_user_files();
    let Reply::Located(files) = cluster.request(ReadRequest::Replicas(name("x0.png"))) else {
        panic!("the file is missing");
    };
    let last_index = cluster.log.last_index();
    let message = PeerMessage::Sdfs(SdfsMessage::Discarded(files));
    cluster.handle(NodeEvent::Message { from: server(1), message });
    assert_eq!(cluster.log.last_index(), last_index);
}

#[test]
fn an_inspection_is_answered_once_and_only_if_it_was_requested() {
    let mut cluster = Cluster::with_user_files();
    let count_answers = |cluster: &mut Cluster| {
        cluster.outputs.clear();
        let result = Err(AccessFault { reason: "hangs".into(), is_denied: false });
        let inspection = Inspection { directory: "/out".into(), result }.into();
        cluster.handle(NodeEvent::Inspected { job: JOB, inspection });
        cluster.outputs.iter().filter(|output| matches!(output, Output::Send { .. })).count()
    };
    assert_eq!(count_answers(&mut cluster), 0);
    let request = InspectionRequest {
        job: JOB,
        generation: 0,
        asked_at: cluster.now,
        root: "/out/table".into(),
        run: RunId(1),
        landmark: None,
        first_epoch: None,
        marker: None,
    };
    let message = PeerMessage::Scheduler(SchedulerMessage::Inspect(request.into()));
    cluster.handle(NodeEvent::Message { from: server(1), message });
    assert_eq!([count_answers(&mut cluster), count_answers(&mut cluster)], [1, 0]);
}

#[test]
fn a_coordinator_that_is_deposed_before_it_has_begun_a_read_has_it_retried() {
    let mut cluster = Cluster::with_user_files();
    let crate::Node { coordinator, ctx, .. } = &mut cluster.node;
    let coordinator = coordinator.as_mut().expect("the only node leads");
    let sender = ForwardId { server: server(1), token: 7 };
    coordinator.handle_request(ctx, sender, ReadRequest::Jobs.into());
    let body = MessageBody::Snapshot {
        index: Index(100),
        last_term: Term(9),
        voters: vec![server(1)],
        bytes: 2,
        offset: 0,
        chunk: vec![0].into(),
        round: 0,
    };
    ctx.raft.handle_message(cluster.now, server(1), Message { term: Term(9), body });
    coordinator.advance(ctx);
    assert!(format!("{:?}", ctx.outputs).contains("Retry { token: 7 }"), "{:?}", ctx.outputs);
}

#[test]
fn a_reader_is_not_sent_to_a_failed_node_for_its_rows() {
    let (mut cluster, spec) = with_model();
    cluster.commit(JobCommand::from(JobSpec { output: OutputSpec::embedding(), ..spec }));
    let task = FinishedTask {
        job: JOB,
        node: server(1).node,
        elapsed: 1,
        stages: Default::default(),
        warnings: Default::default(),
        rows: Vec::new(),
        canaries: Vec::new(),
        held: HeldByTask { inputs: InputSet::from(0), ..HeldByTask::default() },
        choice: None,
        usage: None,
    };
    // The coordinator has not dropped these rows yet.
    let crate::Node { coordinator, ctx, .. } = &mut cluster.node;
    assert_eq!(ctx.state.jobs.record_rows(&task), 1);
    let reply = coordinator.as_mut().unwrap().read(ctx, &ReadRequest::RowHolders(JOB));
    assert_eq!(reply, Ok(Reply::RowHolders(Vec::new())));
}

#[test]
fn the_report_on_replicas_names_a_member_that_the_coordinator_cannot_reach() {
    let mut cluster = Cluster::with_user_files();
    cluster.handle(NodeEvent::View(view(2, &[0, 1], &[])));
    cluster.handle(NodeEvent::Reachability { to: server(1), is_reachable: false });
    let Reply::UnderReplicated(report) = cluster.request(ReadRequest::UnderReplicated) else {
        panic!("there is no report");
    };
    assert_eq!(
        Vec::from_iter(report.unreachable.into_iter().map(|(node, _)| node)),
        [server(1).node]
    );
}
