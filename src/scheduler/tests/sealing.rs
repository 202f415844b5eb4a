//! Tests of *sealing* (storing a job's rows in Parquet files, called *parts*), of the limit on the
//! pages of inputs that the leader works on at once, and of listing a shared directory.

use std::ops::Range;

use dlc_protocol::client::{JobInfo, JobStatus};
use dlc_protocol::encoding::stored::Stored as _;
use dlc_protocol::job::{JobSpec, OutputSpec};
use dlc_protocol::metrics::accuracy::Accuracy;
use dlc_protocol::results::{LoggedPart, PartKind};
use dlc_protocol::scheduler::{JobCommand, JobControl, WorkerStatus};
use dlc_protocol::sdfs::UploadedFile;
use dlc_protocol::source::listing::{
    Access, Cursor, FilePart, FileStamp, Findings, ListRequest, ListedFile, ListedPage, Locator,
    PAGE_INPUTS_MAX, RelativePath, Survey, Witness,
};
use dlc_protocol::source::omissions::Tally;
use dlc_protocol::source::selection::Selection;
use dlc_protocol::types::{Digest, JobId, Time, WallTime};
use test_fixtures::inputs;

use super::{Leader, NO_INPUTS, prediction};
use crate::SchedulerOutput;
use crate::job_file::{JobFile, JobFileContent};
use crate::jobs::{Inputs, Job, Jobs};

const JOB: JobId = JobId(0);

fn uploaded() -> UploadedFile {
    UploadedFile { blob: inputs(1).remove(0), replicas: Vec::new() }
}

pub(super) fn logged_part(inputs: Range<u32>) -> LoggedPart {
    let accuracy = Accuracy::default();
    LoggedPart {
        job: JOB,
        file: uploaded(),
        inputs: vec![inputs],
        errors: Tally::default(),
        accuracy,
        kind: PartKind::Stored,
    }
}

/// Returns a leader with one job. Each character of `nodes` is the name of a worker.
pub(super) fn leader(inputs: Inputs, output: OutputSpec, nodes: &str, batch: u16) -> Leader {
    let mut jobs = Jobs::default();
    let spec = JobSpec { output, batch_size: Some(batch.into()), ..super::spec("lenet") };
    super::start(&mut jobs, spec, inputs);
    let mut leader = Leader::elected(jobs, nodes);
    leader.parallelism = batch;
    nodes.chars().for_each(|name| leader.report(name, leader.status(0), None));
    leader
}

impl Leader {
    pub(super) fn info(&self) -> JobInfo {
        self.scheduler.info(self.job(), self.now, self.now.since(Time(0)))
    }

    pub(super) fn job(&self) -> &Job {
        self.jobs.job(JOB).expect("the job exists")
    }

    pub(super) fn apply(&mut self, command: JobCommand) {
        match command {
            JobCommand::AddSplits(splits) => {
                assert!(splits.iter().all(|split| self.jobs.add_split(split)))
            }
            JobCommand::CommitPart(part) => assert!(self.jobs.commit_part(&part)),
            JobCommand::DropRows { job, file } => assert!(self.jobs.drop_rows(job, file)),
            JobCommand::DropHeldRows { job, node, inputs } => {
                self.jobs.drop_held_rows(job, &node, &inputs)
            }
            JobCommand::Fail { job, reason } => self.jobs.fail(job, reason),
            JobCommand::Completed { job, at, .. } => assert!(self.jobs.complete(job, at)),
            other => panic!("{other:?}"),
        }
    }

    /// Commits the file that the scheduler has asked to store last.
    pub(super) fn commit_file(&mut self) -> JobFile {
        let Some(SchedulerOutput::Store(file)) = self.file_outputs.pop() else {
            panic!("nothing to store");
        };
        self.stored_count += 1;
        let mut uploaded = uploaded();
        uploaded.blob.id = test_fixtures::blob(9, self.stored_count);
        if let JobFileContent::Page { files, .. } = &file.content {
            uploaded.blob.digest = Digest::of(&files.to_stored());
        }
        self.apply(file.command(uploaded, Accuracy::default(), WallTime(0)));
        self.scheduler.handle_stored(self.now, &file, Ok(()));
        self.drain();
        file
    }

    pub(super) fn commit_part(&mut self) -> Vec<u32> {
        match self.commit_file().content {
            JobFileContent::Part(rows) => rows.iter().map(|row| row.index).collect(),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn report_access(&mut self, name: char, access: Access) {
        self.report(name, WorkerStatus { sources: [(JOB, access)].into(), ..self.status(0) }, None);
    }

    pub(super) fn take_list_request(&mut self) -> (String, ListRequest) {
        match self.file_outputs.pop() {
            Some(SchedulerOutput::List(node, request)) => (node.to_string(), request),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn send_page(&mut self, request: &ListRequest, page: &ListedPage) {
        let mut page = page.clone();
        let selection = Selection::clone(&request.source.selection);
        let path = RelativePath(b"shard"[..].into());
        let stamp = FileStamp { bytes: 1, revision: 0 };
        let witnesses = vec![Witness { path, stamp, digest: Some(Digest::of(b"")) }];
        let survey = Survey { witnesses, labelled_files: 0, selection };
        page.findings.survey = request.source.witnesses.is_none().then_some(survey);
        self.scheduler.handle_listed(&self.jobs, &super::node_id('a'), request, page);
        self.drain();
    }

    /// Applies the command that fails the job, and returns its reason.
    pub(super) fn fail(&mut self) -> String {
        let Some(SchedulerOutput::Log(command)) = self.file_outputs.pop() else {
            panic!("nothing to log");
        };
        self.apply(command);
        let info = self.info();
        assert_eq!(info.status, JobStatus::Failed);
        info.problem.expect("a reason")
    }
}

pub(super) fn page(names: &[&str], is_last: bool) -> ListedPage {
    let file = |name: &&str| ListedFile {
        key: name.to_string(),
        truth: None,
        kept: None,
        identity: None,
        is_retained: false,
        locator: Ok(Locator::Bytes(FilePart::whole(
            RelativePath(b"shard"[..].into()),
            FileStamp { bytes: 1, revision: 0 },
        ))),
    };
    let next = (!is_last).then(|| Cursor::at(names.concat().as_bytes().into()));
    let findings = Findings { next, ..Findings::default() };
    ListedPage { files: names.iter().map(file).collect(), findings, ..ListedPage::default() }
}

#[test]
fn an_overlapping_part_is_refused_whole_and_a_cancelled_job_takes_no_new_rows() {
    let mut jobs = leader(inputs(9).into(), OutputSpec::embedding(), "a", 1).jobs;
    assert!(jobs.commit_part(&logged_part(0..3)));
    assert!(!jobs.commit_part(&logged_part(2..5)) && !jobs.commit_part(&logged_part(8..10)));
    jobs.control(JOB, JobControl::Cancel).unwrap();
    assert!(!jobs.commit_part(&logged_part(3..5)));
    assert_eq!(jobs.job(JOB).unwrap().row_count, 3);
}

#[test]
fn a_job_stops_while_its_parts_cannot_be_stored() {
    let page = PAGE_INPUTS_MAX as u32;
    let mut leader = leader(inputs(9 * page).into(), OutputSpec::default(), "a", 1_000);
    let mut tasks = 1;
    while !leader.finish_task('a', prediction("7")).is_empty() {
        tasks += 1;
    }
    // The leader opens at most eight pages at once (`OPEN_INPUTS`).
    assert_eq!(tasks * 1_000, 8 * page);
    leader.wait(1_000);
    for task in leader.proposals.concat() {
        leader.jobs.record_rows(&task);
    }
    leader.drain();
    assert_eq!(leader.commit_part(), Vec::from_iter(0..page));
    assert_eq!(leader.job().first_logged_row(0), Some(page), "sealed rows leave the state");
    assert_eq!(leader.inputs('a')[0], 8 * page);
}

#[test]
fn another_node_resumes_a_listing_and_work_starts_with_the_first_page() {
    let mut leader = leader(Inputs::below("/data"), OutputSpec::default(), "ab", 1);
    leader.report_access('a', Access::Listable(Digest::of(b"")));
    let (_, first_request) = leader.take_list_request();
    let first = page(&["x", "y"], false);
    leader.send_page(&first_request, &first);
    leader.commit_file();
    assert_eq!(leader.file_outputs.pop(), Some(SchedulerOutput::LoadPage(JOB, 0)));
    leader.send_page(&first_request, &first);
    assert_eq!(leader.file_outputs, [], "a repeated page is ignored");
    leader.scheduler.handle_page(leader.now, &leader.jobs, JOB, 0, Some(first.files.into()));
    leader.report_access('a', Access::Unavailable("hangs".into()));
    leader.report_access('b', Access::NotShared);
    let problem = leader.info().problem;
    assert_eq!(problem.as_deref(), Some("no node can read /data: a hangs"));
    leader.report_access('b', Access::Ready);
    assert_eq!((leader.inputs('a'), leader.inputs('b')), (NO_INPUTS.into(), vec![0]));
    let (node, request) = leader.take_list_request();
    assert_eq!((node.as_str(), Some(request.cursor)), ("b", first.findings.next));
}

#[test]
fn a_job_fails_if_every_node_that_shares_its_directory_finds_it_unusable() {
    let mut leader = leader(Inputs::below("/data"), OutputSpec::default(), "abc", 1);
    leader.report_access('a', Access::Unusable("finds /data empty".into()));
    leader.report_access('b', Access::Unavailable("hangs".into()));
    leader.report_access('c', Access::NotShared);
    assert_eq!(leader.file_outputs, [], "b may have it");
    leader.report_access('b', Access::Unusable("finds /data empty".into()));
    assert!(leader.fail().contains("a finds /data empty"));
}

#[test]
fn a_job_fails_if_its_listing_is_broken_and_no_node_can_go_on() {
    let mut leader = leader(Inputs::below("/data"), OutputSpec::default(), "ab", 1);
    leader.report_access('a', Access::Unavailable("hangs".into()));
    assert_eq!(leader.file_outputs, []);
    leader.report_access('b', Access::Broken("gets the same page again".into()));
    assert!(leader.fail().contains("b gets the same page again"));
}

#[test]
fn a_job_fails_if_its_directory_has_no_images() {
    let mut leader = leader(Inputs::below("/data"), OutputSpec::default(), "a", 1);
    leader.report_access('a', Access::Listable(Digest::of(b"")));
    let (_, request) = leader.take_list_request();
    leader.send_page(&request, &page(&[], true));
    assert!(leader.fail().contains("no images below /data"));
}

#[test]
fn the_first_page_comes_from_the_directory_that_most_nodes_have() {
    let mut leader = leader(Inputs::below("/data"), OutputSpec::default(), "abc", 1);
    let mut report = |name, content: Option<&str>| {
        let access = content.map(|content| (JOB, Access::Listable(Digest::of(content.as_bytes()))));
        let sources = access.into_iter().collect();
        let status = WorkerStatus { sources, shares: vec!["/data".into()], ..leader.status(0) };
        leader.report(name, status, None);
    };
    "abc".chars().for_each(|name| report(name, None));
    report('a', Some("wrong"));
    report('b', Some("right"));
    report('c', Some("right"));
    assert_eq!(leader.take_list_request().0, "b");
    assert_eq!(leader.file_outputs, []);
}
