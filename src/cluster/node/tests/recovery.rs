//! Accidents that the simulator's faults do not cause: lost logs, lost parts, and late commands.

use std::time::Duration;

use dlc_messages::client::{NodeRequest, ReadRequest, Refusal, Reply, Request};
use dlc_messages::log::{Change, LogCommand};
use dlc_messages::results::{LoggedPart, RowSpan};
use dlc_messages::scheduler::JobCommand;
use dlc_messages::scheduler::held::PartReport;
use dlc_messages::scheduler::writer::WriterEvent;
use dlc_messages::sdfs::CatalogCommand;
use dlc_raft::{Entry, Payload};
use dlc_sdfs::Catalog;
use dlc_tables::WriterReport;
use dlc_types::encoding::stored::Stored as _;
use dlc_types::job::{JobSpec, SinkSpec, SourceSpec};
use dlc_types::part_format::PartKind;
use dlc_types::parts::{PartsSpec, WriterActivity, WriterStatus};
use dlc_types::{ClusterId, FileName, Index, InputSet, JobId, RequestId, Term, WallTime};
use test_fixtures::{blob, name, put, server, upload, view};

use super::refusals::with_model;
use super::{Cluster, SETTLE_TIME, start};
use crate::io::{NodeEvent, RequestToken};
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
        assert_eq!(apply(&mut state, sequence, JobCommand::Reserved), ApplyOutcome::Done);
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
