//! Requests that our own clients never send, and the limits that an ordinary day does not reach.

use std::num::NonZero;

use dlc_messages::client::{ConnectionRequest, NodeRequest, ReadRequest, Refusal, Reply, Request};
use dlc_messages::log::Change;
use dlc_messages::model::publication::PublicationCommand;
use dlc_messages::peer::PeerMessage;
use dlc_messages::scheduler::JobCommand;
use dlc_messages::sdfs::CatalogCommand;
use dlc_scheduler::state::{BATCH_MAX, UNFINISHED_MAX};
use dlc_types::failure::LoadFailure;
use dlc_types::job::{JobSpec, SinkSpec, SourceSpec};
use dlc_types::model::ModelKey;
use dlc_types::parts::PartsSpec;
use dlc_types::{Digest, JobId, RequestId, Time};
use test_fixtures::{model, name, server};

use super::model_files::files;
use super::{Cluster, put_begin, start};
use crate::io::{NodeEvent, Output, RequestToken};

/// Returns a cluster with the model `m`, and a job that it would accept.
pub(super) fn with_model() -> (Cluster, JobSpec) {
    let mut cluster = Cluster::with_user_files();
    cluster.publish("m", &files("manifest", "weights"));
    (cluster, JobSpec::new(model("m").key(), "x.png"))
}

fn refusal(cluster: &mut Cluster, change: impl Into<Change>) -> Refusal {
    match cluster.change(change) {
        Reply::Refused(refusal) => refusal,
        reply => panic!("the change was not refused: {reply:?}"),
    }
}

#[test]
fn a_malformed_change_never_enters_the_log() {
    let (mut cluster, spec) = with_model();
    let last_index = cluster.log.last_index();
    let mut refuse = |change: Change| refusal(&mut cluster, change);
    assert_eq!(refuse(CatalogCommand::EndRebuild.into()), Refusal::NotRebuilding);
    assert_eq!(refuse(CatalogCommand::SetRetention(Some(0)).into()), Refusal::ZeroRetention);
    assert_eq!(refuse(JobCommand::AddSplits(Vec::new()).into()), Refusal::CoordinatorOnly);

    let mut refuse_job = |spec: JobSpec| refuse(JobCommand::from(spec).into());
    let parts = PartsSpec { root: "/out/../table".into(), ..PartsSpec::default() };
    let sink = SinkSpec::Parts(parts.into());
    assert_eq!(refuse_job(JobSpec { sink, ..spec.clone() }), Refusal::ProtocolViolation);
    // The end of this job would delete a user's file.
    let source = SourceSpec::Temporary(name("x0.png"));
    assert_eq!(refuse_job(JobSpec { source, ..spec.clone() }), Refusal::ProtocolViolation);
    let expected = Refusal::InvalidBatchSize { value: 0, max: BATCH_MAX };
    assert_eq!(refuse_job(JobSpec { batch_size: Some(0), ..spec }), expected);
    assert_eq!(cluster.log.last_index(), last_index);
}

#[test]
fn a_job_is_refused_if_its_model_was_replaced_or_its_files_have_no_columns() {
    let (mut cluster, spec) = with_model();
    let earlier = ModelKey { digest: Digest::of(b"earlier"), ..spec.model.clone() };
    let command = JobCommand::from(JobSpec { model: earlier, ..spec.clone() });
    assert_eq!(refusal(&mut cluster, command), Refusal::ModelReplaced(spec.model.name.clone()));
    let command = JobCommand::from(JobSpec { column: Some("url".into()), ..spec });
    assert_eq!(refusal(&mut cluster, command), Refusal::NoColumns("x.png".into()));
}

#[test]
fn a_limit_applies_to_files_in_sdfs() {
    let (mut cluster, spec) = with_model();
    cluster.put(&name("x1.png"));
    cluster.put(&name("x2.png"));
    cluster.change(JobCommand::from(JobSpec { limit: NonZero::new(2), ..spec }));
    assert_eq!(cluster.node.state().jobs.job(JobId(0)).unwrap().total, 2);
}

#[test]
fn the_unfinished_jobs_and_publications_are_bounded() {
    let (mut cluster, spec) = with_model();
    for sequence in 0..UNFINISHED_MAX as u64 {
        let id = RequestId { client: 3, sequence };
        cluster.node.ctx.propose(None, PublicationCommand::Begin { id, files: Vec::new() });
        cluster.node.ctx.propose(None, JobCommand::from(spec.clone()));
    }
    cluster.handle(NodeEvent::Timeout);
    let full = refusal(&mut cluster, JobCommand::from(spec));
    assert!(matches!(full, Refusal::JobQueueFull { .. }), "{full:?}");
    let id = RequestId { client: 4, sequence: 0 };
    let begin = PublicationCommand::Begin { id, files: files("a", "b").into() };
    assert_eq!(refusal(&mut cluster, begin), Refusal::Busy);
}

#[test]
fn the_requests_that_wait_for_a_coordinator_are_bounded() {
    let mut cluster = Cluster::new(&[]);
    let mut waiting = 0;
    while cluster.reply.is_none() {
        assert!(waiting <= 1_024, "no request was refused");
        let request = put_begin("a").into();
        cluster.handle(NodeEvent::Request { token: RequestToken(waiting), request });
        waiting += 1;
    }
    assert_eq!(cluster.reply, Some(Reply::Refused(Refusal::Busy)));
}

#[test]
fn a_request_at_the_wrong_place_is_refused() {
    let mut cluster = Cluster::with_user_files();
    let violation = Reply::Refused(Refusal::ProtocolViolation);
    assert_eq!(cluster.request(Request::Connection(ConnectionRequest::Stats)), violation);

    // The coordinator must not leave because a peer has forwarded that request.
    let message = PeerMessage::Forward { token: 7, request: NodeRequest::Leave.into() };
    cluster.node.handle(cluster.now, NodeEvent::Message { from: server(1), message });
    let outputs =
        format!("{:?}", Vec::from_iter(std::iter::from_fn(|| cluster.node.poll_output())));
    assert!(outputs.contains("ProtocolViolation") && !outputs.contains("Exit"), "{outputs}");
}

#[test]
fn a_node_that_has_not_joined_leaves_at_once() {
    let mut node = start(Time(0), &Default::default(), &Default::default());
    let request = NodeRequest::Leave.into();
    node.handle(Time(0), NodeEvent::Request { token: RequestToken(0), request });
    assert!(std::iter::from_fn(|| node.poll_output()).any(|output| matches!(output, Output::Exit)));
}

#[test]
fn a_node_has_no_rows_of_a_job_that_it_has_not_computed() {
    let (mut cluster, spec) = with_model();
    cluster.change(JobCommand::from(spec));
    for job in [JobId(0), JobId(9)] {
        let request = NodeRequest::HeldRows { job, before: u32::MAX, count: 10 };
        assert_eq!(cluster.request(request), Reply::Rows(Vec::new()));
    }
}

#[test]
fn a_node_says_that_it_gets_no_datagrams() {
    let mut cluster = Cluster::with_user_files();
    for are_received in [false, true] {
        cluster.handle(NodeEvent::ReceivesDatagrams(are_received));
        let members = format!("{:?}", cluster.request(NodeRequest::Members));
        assert!(members.contains(&format!("gets_datagrams: {are_received}")), "{members}");
    }
}

#[test]
fn a_reader_of_rows_learns_that_every_node_has_refused_the_model() {
    let (mut cluster, spec) = with_model();
    let model = spec.model.clone();
    cluster.change(JobCommand::from(spec));
    let result = Err(LoadFailure::Refused("is corrupt".into()));
    cluster.handle(NodeEvent::ModelLoaded { model, result });
    for job in [JobId(0), JobId(9)] {
        let reply = cluster.request(ReadRequest::UnsealedRows { job, from: 0 });
        let blames_model = matches!(reply, Reply::Refused(Refusal::ModelNotLoaded { .. }));
        assert!(matches!(reply, Reply::Refused(_)) && blames_model == (job.0 == 0), "{reply:?}");
    }
}
