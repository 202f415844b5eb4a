//! What the coordinator does if it cannot store or load a file of a job.

use std::time::Duration;

use dlc_messages::scheduler::splits::{LoggedSplit, SplitContent};
use dlc_messages::scheduler::{JobCommand, JobControl};
use dlc_messages::sdfs::CatalogCommand;
use dlc_types::JobId;
use dlc_types::job::{JobSpec, SourceSpec};
use dlc_types::source::listing::{Access, Cursor, CursorId, Findings, Survey};
use test_fixtures::{blob, change, upload};

use super::refusals::with_model;
use super::{Cluster, SETTLE_TIME};
use crate::io::{JobFileUpload, NodeEvent, Output};

const JOB: JobId = JobId(0);

impl Cluster {
    /// Returns the upload that the node has begun since the last call, if any.
    fn take_upload(&mut self) -> Option<JobFileUpload> {
        self.outputs.drain(..).find_map(|output| match output {
            Output::Push(upload) => Some(upload),
            _ => None,
        })
    }

    fn cancel_job(&mut self) {
        self.commit(JobCommand::Control { job: JOB, control: JobControl::Cancel });
    }
}

#[test]
fn a_job_stores_no_file_during_a_rebuild() {
    let (mut cluster, spec) = with_model();
    cluster.change(JobCommand::from(spec));
    cluster.commit(CatalogCommand::BeginRebuild);
    cluster.cancel_job();
    cluster.run(SETTLE_TIME);
    assert!(cluster.take_upload().is_none());
    cluster.commit(CatalogCommand::EndRebuild);
    cluster.run(SETTLE_TIME);
    assert!(cluster.take_upload().is_some());
}

#[test]
fn a_file_that_is_on_other_nodes_than_planned_is_stored_again() {
    let (mut cluster, spec) = with_model();
    cluster.change(JobCommand::from(spec));
    cluster.cancel_job();
    let first = cluster.take_upload().expect("the job stores its summary");
    let file = upload(first.file.name().as_str(), first.placement.blob, &[7]);
    cluster.handle(NodeEvent::Pushed { file, accuracy: Default::default() });
    cluster.run(SETTLE_TIME);
    let second = cluster.take_upload().expect("the summary is stored again");
    assert_ne!(second.placement.blob, first.placement.blob);
}

#[test]
fn a_job_whose_model_is_lost_ends_without_waiting_for_its_labels() {
    let (mut cluster, spec) = with_model();
    cluster.change(JobCommand::from(spec));
    let model = &cluster.node.state().jobs.job(JOB).unwrap().model;
    for blob in [model.manifest.blob, model.weights.blob] {
        cluster.commit(change(blob, &[1], &[0]));
        cluster.handle(NodeEvent::Corrupt(blob));
    }
    cluster.run(Duration::from_secs(70));
    assert!(cluster.take_upload().expect("the job stores its summary").labels.is_none());
}

#[test]
fn a_page_that_has_left_the_catalog_is_listed_again() {
    let (mut cluster, spec) = with_model();
    let spec = JobSpec { dataset: "/share".into(), source: SourceSpec::Share, ..spec };
    cluster.commit(JobCommand::from(spec));
    let file = upload("page", blob(9, 0), &[0]);
    let deletion = CatalogCommand::Delete(vec![file.blob.name.clone()]);
    let content = SplitContent::Page { number: 0, file: Some(file) };
    let findings = Findings { survey: Some(Survey::default()), ..Findings::default() };
    let cursor = Cursor::default();
    let id = CursorId::ROOT;
    let page = LoggedSplit { job: JOB, id, cursor, count: 2, content, findings, lister: None };
    cluster.node.ctx.propose(None, JobCommand::AddSplits(vec![page]));
    cluster.commit(deletion);
    cluster.handle(NodeEvent::SourceChecked { job: JOB, access: Access::Ready });
    cluster.run(SETTLE_TIME);
    let lists_page =
        |output: &Output| matches!(output, Output::List(asked) if asked.lost_inputs == Some(0..2));
    assert!(cluster.outputs.iter().any(lists_page), "{:?}", cluster.outputs);
}
