use std::sync::Arc;

use dlc_protocol::job::{JobSpec, SinkSpec};
use dlc_protocol::parts::{PartsSpec, SettingsTag, SourceColumns, WriterEvent};
use dlc_protocol::types::{Term, Time};
use test_fixtures::{inputs, node};

use super::*;
use crate::SchedulerOutput;
use crate::leader::discovery::Discovery;
use crate::leader::nodes::Nodes;
use crate::leader::outbox::Outbox;
use crate::state::Jobs;
use crate::tests::{spec, start};

const JOB: JobId = JobId(0);

/// The discovery of a job over SDFS files, whose table has earlier parts.
struct Rerun {
    jobs: Jobs,
    discovery: Discovery,
    outbox: Outbox,
}

impl Rerun {
    fn new(file_count: usize) -> Rerun {
        let mut jobs = Jobs::default();
        let sink = SinkSpec::Parts(PartsSpec::default().into());
        start(&mut jobs, JobSpec { sink, ..spec("lenet") }, inputs(file_count as u32).into());
        jobs.apply_writer_event(JOB, 0, &WriterEvent::Assigned(node("a")));
        let discovery = Discovery::new(jobs.job(JOB).unwrap(), Term(1));
        Rerun { jobs, discovery, outbox: Outbox::new(Term(1)) }
    }

    /// Plans once, while the writer reports that the run begins with `first_epoch`.
    fn plan(&mut self, first_epoch: u32) -> Option<Opened> {
        let reported = Opened {
            first_epoch,
            tag: SettingsTag(0),
            earlier_columns: Some(SourceColumns::default()),
            unchanged_files: Arc::default(),
            retained_files: Vec::new(),
            claimed: Vec::new(),
            earlier_format: None,
            root_index: 0,
            replaced: Vec::new(),
        };
        let mut ctx = Context {
            now: Time(0),
            state: &self.jobs,
            job: self.jobs.job(JOB).unwrap(),
            nodes: &Nodes::new(Time(0)),
            holders: &|_| Vec::new(),
            outbox: &mut self.outbox,
        };
        self.discovery.plan_opening(&mut ctx, Some(&reported))
    }

    fn request(&mut self) -> LookupRequest {
        match self.outbox.pop() {
            Some(SchedulerOutput::Lookup(_, request)) => request,
            other => panic!("expected a lookup, but got {other:?}"),
        }
    }

    /// Answers that all files of `request` have this `state`, and rows from `first_serial` on.
    fn answer(&mut self, request: &LookupRequest, state: InputState, first_serial: u64) {
        let serials = (first_serial..).take(request.inputs.len());
        let verdicts =
            serials.map(|serial| Verdict { state, claimed: serial..serial + 1, known_as: None });
        let reply =
            LookupReply { job: JOB, request: request.digest(), verdicts: verdicts.collect() };
        self.discovery.handle_lookup_reply(reply);
    }
}

#[test]
fn the_verdicts_of_all_pages_enter_the_log_together() {
    let mut rerun = Rerun::new(PAGE_INPUTS_MAX + 3);
    assert_eq!(rerun.plan(2), None);
    let first = rerun.request();
    rerun.answer(&first, InputState::Unchanged, 0);
    assert_eq!(rerun.plan(2), None);
    let second = rerun.request();
    rerun.answer(&second, InputState::Changed, 50_000);

    let opened = rerun.plan(2).expect("all files have a verdict");
    assert_eq!(opened.claimed, [0..PAGE_INPUTS_MAX as u64, 50_000..50_003]);
    assert_eq!(opened.replaced, [ReplacedRows { inputs: 0..3, first_serial: 50_000 }]);
    rerun.jobs.apply_writer_event(JOB, 1, &WriterEvent::Opened(opened));
    let remaining = &rerun.jobs.job(JOB).unwrap().inputs.stored().unwrap().files;
    assert_eq!(remaining[..], inputs(PAGE_INPUTS_MAX as u32 + 3)[PAGE_INPUTS_MAX..]);
}

#[test]
fn a_late_reply_of_a_replaced_writer_is_ignored() {
    let mut rerun = Rerun::new(3);
    rerun.plan(2);
    let old = rerun.request();
    // Another run has changed the table before the next writer has opened it.
    rerun.plan(4);
    let new = rerun.request();

    rerun.answer(&old, InputState::Unchanged, 0);
    assert_eq!(rerun.plan(4), None);
    rerun.answer(&new, InputState::Changed, 0);
    assert_eq!(*rerun.plan(4).unwrap().unchanged_files, [0]);
}
