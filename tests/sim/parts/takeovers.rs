//! Writers without a cluster. One is paused at every step in turn, another one takes over and
//! completes, and then the first one wakes up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::job::{JobSpec, SourceSpec};
use dlc_protocol::listing::{ListedFile, ListedPage};
use dlc_protocol::parts::{DestinationFile, SourceColumns, WriterActivity};
use dlc_protocol::results::Row;
use dlc_protocol::sdfs::LocatedBlob;
use dlc_protocol::selection::Format;
use dlc_protocol::stored::Stored as _;
use dlc_protocol::types::{Blob, BlobId, Digest, FileName, JobId, Term, Time};
use dlc_scheduler::lookup::apply_verdicts;
use dlc_sink::{Completion, EarlierRows, Goal, Writer, WriterOrders};

use super::checks::History;
use super::dataset::{Night, outcome_of};
use super::job_spec;
use super::storage::{MemoryEnvironment, MemoryStorage};

const SEGMENT_ROWS: usize = 3;

/// The state of a job, which gives its writer one segment at a time.
#[derive(Clone)]
struct Coordinator {
    orders: WriterOrders,
    night: Night,
    unwritten: Vec<Arc<[u8]>>,
    counts: Completion,
}

struct Run {
    coordinator: Coordinator,
    writer: Writer,
    now: Time,
    activity: WriterActivity,
}

impl Coordinator {
    fn new(night: Night) -> Coordinator {
        let spec = JobSpec { source: SourceSpec::Share, ..job_spec(night) };
        let orders = WriterOrders {
            job: JobId(0),
            generation: 1,
            parts: spec.parts().expect("it writes parts").clone(),
            sdfs_prefix: String::new(),
            format: Format::of(&spec.dataset),
            spec,
            columns: SourceColumns::default(),
            first_epoch: None,
            segments: Vec::new(),
            goal: Goal::Collect,
        };
        Coordinator { orders, night, unwritten: Vec::new(), counts: Completion::default() }
    }

    fn compute(&mut self, earlier: &EarlierRows) {
        let files = self.night.list_all();
        let inputs = Vec::from_iter(files.iter().filter_map(ListedFile::named_identity));
        let verdicts = earlier.lookup(&inputs, &Default::default());
        let mut page = ListedPage { files, ..ListedPage::default() };
        apply_verdicts(JobId(0), &verdicts, &mut page);
        let rows = Vec::from_iter((0..).zip(page.files).map(|(index, file)| row(index, file)));
        self.counts.rows = rows.len() as u64;
        self.counts.unchanged = page.findings.unchanged;
        self.counts.claimed = page.findings.claimed.into_iter().collect();
        self.unwritten =
            rows.chunks(SEGMENT_ROWS).map(|rows| rows.to_vec().to_stored().into()).collect();
    }

    fn segment_id(&self) -> BlobId {
        BlobId { term: Term(1), counter: self.unwritten.len() as u64 }
    }

    fn update_orders(&mut self) {
        let name = FileName::for_job_results(JobId(0));
        let blob = Blob { id: self.segment_id(), name, bytes: 0, digest: Digest::of(b"") };
        let segment = LocatedBlob { blob, holders: Vec::new() };
        self.orders.segments = self.unwritten.last().map(|_| segment).into_iter().collect();
        self.orders.goal = if self.unwritten.is_empty() {
            Goal::Complete(self.counts.clone())
        } else {
            Goal::Flush
        };
    }
}

fn row(index: u32, file: ListedFile) -> Row {
    let outcome = file.settled_outcome().or_else(|| outcome_of(file.locator.as_ref().ok()?));
    let ListedFile { key, truth, kept, identity, .. } = file;
    Row { index, file: key, truth, kept, outcome: outcome.expect("an input"), identity }
}

impl Run {
    fn new(coordinator: Coordinator) -> Run {
        let writer = Writer::new(coordinator.orders.clone());
        Run { coordinator, writer, now: Time(0), activity: WriterActivity::Working }
    }

    fn has_ended(&self) -> bool {
        matches!(self.activity, WriterActivity::Closed(_) | WriterActivity::Refused(_))
    }

    fn step(&mut self, storage: &MemoryStorage, history: &mut History) {
        let coordinator = &mut self.coordinator;
        let next =
            coordinator.unwritten.last().map(|rows| (coordinator.segment_id(), rows.clone()));
        let mut environment = MemoryEnvironment { storage, segments: BTreeMap::from_iter(next) };
        self.now = self.writer.step(self.now, &mut environment) + Duration::from_millis(100);
        if let Some(change) = storage.take_change() {
            history
                .check(storage, coordinator.night, &change)
                .unwrap_or_else(|problem| panic!("it {change}, and {problem}"));
        }
        let Some(report) = self.writer.poll_report(self.now) else { return };
        self.activity = report.status.activity;
        if let Some((opened, earlier)) = report.status.opened.zip(report.earlier)
            && coordinator.orders.first_epoch.is_none()
        {
            coordinator.orders.first_epoch = Some(opened.first_epoch);
            coordinator.compute(&earlier);
        } else if report.status.written.contains(&coordinator.segment_id()) {
            coordinator.unwritten.pop();
        } else {
            return;
        }
        coordinator.update_orders();
        self.writer.handle_orders(coordinator.orders.clone());
    }

    /// Makes up to `steps` steps.
    fn advance(&mut self, steps: usize, storage: &MemoryStorage, history: &mut History) {
        for _ in 0..steps {
            if !self.has_ended() {
                self.step(storage, history);
            }
        }
    }

    fn complete(mut self, storage: &MemoryStorage, history: &mut History) {
        self.advance(1_000, storage, history);
        assert!(matches!(self.activity, WriterActivity::Closed(Some(_))), "{:?}", self.activity);
        assert!(history.has_completed(self.coordinator.night));
    }
}

fn complete_nights_before(night: Night, storage: &MemoryStorage) -> History {
    let mut history = History::default();
    for number in 0..night.number {
        Run::new(Coordinator::new(Night { number, ..night })).complete(storage, &mut history);
    }
    history
}

/// Pauses a night at each step, and lets the writer that `succeed` returns complete.
fn pause_at_every_step(succeed: impl Fn(&Coordinator) -> Coordinator) {
    let mut has_merged = false;
    let mut has_protected = false;
    for seed in 0..12 {
        let number = 1 + seed as u8 % 5;
        let earlier = MemoryStorage::default();
        let earlier_history = complete_nights_before(Night::new(seed, number), &earlier);
        for steps in 0.. {
            let storage = MemoryStorage::default();
            storage.files.replace(earlier.files.borrow().clone());
            let mut history = earlier_history.clone();
            let mut paused = Run::new(Coordinator::new(Night::new(seed, number)));
            paused.advance(steps, &storage, &mut history);
            has_merged |= paused.has_ended() && count_parts(&storage) == 1;
            let successor = succeed(&paused.coordinator);
            let is_other_run = successor.night != paused.coordinator.night;
            Run::new(successor).complete(&storage, &mut history);
            has_protected |= history.has_protected;
            if paused.has_ended() {
                assert!(steps > 20, "seed {seed} has had nothing to do");
                break;
            }
            // A job that has not begun simply becomes the next run.
            if !is_other_run || paused.coordinator.orders.first_epoch.is_some() {
                let completed = storage.files.borrow().clone();
                paused.advance(30, &storage, &mut history);
                assert!(
                    *storage.files.borrow() == completed,
                    "a deposed writer has changed the table: seed {seed}, step {steps}"
                );
            }
        }
    }
    assert!(has_merged, "no writer was paused while it merged parts");
    assert!(has_protected, "no table was about to shrink");
}

fn count_parts(storage: &MemoryStorage) -> usize {
    dlc_sink::list_parts(storage).expect("it is in memory").len()
}

#[test]
fn a_hundred_nights_never_leave_more_than_ten_parts() {
    for seed in 0..4 {
        let storage = MemoryStorage::default();
        let mut history = History::default();
        for number in 0..100 {
            Run::new(Coordinator::new(Night::new(seed, number))).complete(&storage, &mut history);
            assert!(count_parts(&storage) <= 10, "seed {seed}, night {number}");
        }
    }
}

#[test]
fn a_paused_writer_changes_nothing_after_its_job_has_completed() {
    pause_at_every_step(|paused| {
        let orders = WriterOrders { generation: 2, ..paused.orders.clone() };
        Coordinator { orders, ..paused.clone() }
    });
}

#[test]
fn a_paused_writer_changes_nothing_after_another_cluster_has_completed() {
    pause_at_every_step(|paused| {
        Coordinator::new(Night { number: paused.night.number + 2, ..paused.night })
    });
}

/// Seed 1405: the successor reads the lease, and is then paused while the first writer goes on.
#[test]
fn a_paused_successor_continues_where_its_predecessor_has_stopped() {
    for seed in 0..12 {
        let night = Night::new(seed, 1 + seed as u8 % 5);
        let earlier = MemoryStorage::default();
        let earlier_history = complete_nights_before(night, &earlier);
        for steps in 0.. {
            let storage = MemoryStorage::default();
            storage.files.replace(earlier.files.borrow().clone());
            let mut history = earlier_history.clone();
            let mut first = Run::new(Coordinator::new(night));
            while !matches!(first.coordinator.orders.goal, Goal::Complete(_)) {
                first.step(&storage, &mut history);
            }
            let orders = WriterOrders { generation: 2, ..first.coordinator.orders.clone() };
            let mut successor = Run::new(Coordinator { orders, ..first.coordinator.clone() });
            successor.step(&storage, &mut history);
            first.advance(steps, &storage, &mut history);
            let copies = storage.removed_rows();
            successor.complete(&storage, &mut history);
            let kept = storage.removed_rows();
            assert!(copies.iter().all(|row| kept.contains(row)), "seed {seed}, step {steps}");
            if first.has_ended() {
                break;
            }
        }
    }
}

#[cfg(feature = "failpoints")]
#[test]
#[should_panic(expected = "a deposed writer has changed the table")]
fn fencing_failpoints_are_caught() {
    use dlc_protocol::failpoints::{Failpoint, activate};

    activate(Some(Failpoint::DeposedWriterPublishes));
    a_paused_writer_changes_nothing_after_its_job_has_completed();
}

/// Seeds 982 and 5275: a paused writer wakes up, and never learns that its job has ended.
#[test]
fn a_writer_that_is_cut_off_from_the_log_does_not_block_the_next_job() {
    for steps_before_pause in 2..20 {
        let storage = MemoryStorage::default();
        let mut history = History::default();
        let mut environment = MemoryEnvironment { storage: &storage, segments: BTreeMap::new() };
        let mut stale = Writer::new(Coordinator::new(Night::new(0, 0)).orders);
        for _ in 0..steps_before_pause {
            stale.step(Time(0), &mut environment);
        }
        let mut next = Run::new(Coordinator::new(Night::new(0, 1)));
        for _ in 0..1_000 {
            next.advance(1, &storage, &mut history);
            stale.step(next.now, &mut environment);
        }
        next.complete(&storage, &mut history);
    }
}

#[test]
fn a_job_fails_if_one_of_its_parts_is_deleted() {
    for has_successor in [false, true] {
        let storage = MemoryStorage::default();
        let mut history = History::default();
        let mut run = Run::new(Coordinator::new(Night::new(0, 0)));
        while !matches!(run.coordinator.orders.goal, Goal::Complete(_)) {
            run.step(&storage, &mut history);
        }
        let is_part = |file: &DestinationFile, _: &mut _| matches!(file, DestinationFile::Part(_));
        storage.files.borrow_mut().extract_if(.., is_part).next().expect("a part");
        if has_successor {
            run.coordinator.orders.generation += 1;
            run = Run::new(run.coordinator);
        }
        run.advance(1_000, &storage, &mut history);
        assert!(matches!(run.activity, WriterActivity::Refused(_)), "{:?}", run.activity);
    }
}

#[test]
fn a_second_job_is_refused_while_the_lease_is_renewed() {
    let storage = MemoryStorage::default();
    let mut history = History::default();
    let mut first = Run::new(Coordinator::new(Night::new(0, 0)));
    let mut second = Run::new(Coordinator::new(Night::new(0, 1)));
    first.advance(2, &storage, &mut history);
    second.advance(2, &storage, &mut history);
    assert!(matches!(second.activity, WriterActivity::Waiting(_)), "{:?}", second.activity);
    while first.coordinator.orders.first_epoch.is_none() {
        first.step(&storage, &mut history);
    }
    first.now = first.now + Duration::from_secs(5);
    first.advance(4, &storage, &mut history);
    second.advance(2, &storage, &mut history);
    assert!(matches!(second.activity, WriterActivity::Refused(_)), "{:?}", second.activity);
    first.complete(&storage, &mut history);
    let is_staged = |file: &DestinationFile| matches!(file, DestinationFile::Staged { .. });
    assert!(!storage.files.borrow().keys().any(is_staged));
}
