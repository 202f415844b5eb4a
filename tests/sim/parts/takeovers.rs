//! Writers without a cluster. One is paused at every step in turn, another one takes over and
//! completes, and then the first one wakes up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::held::{PartFormat, PartOrder, PartTarget, StagingArea, TableFormat};
use dlc_protocol::job::{JobSpec, SourceSpec};
use dlc_protocol::listing::{ListedFile, ListedPage};
use dlc_protocol::outcome::Outcome;
use dlc_protocol::parts::{DestinationFile, Identity, Opened, SourceColumns, WriterActivity};
use dlc_protocol::results::{PartKind, Row};
use dlc_protocol::sdfs::{LocatedBlob, UploadedFile};
use dlc_protocol::selection::Format;
use dlc_protocol::stored::Stored as _;
use dlc_protocol::types::{Blob, BlobId, Digest, FileName, JobId, Term, Time};
use dlc_scheduler::lookup::apply_verdicts;
use dlc_sink::part::encode_part;
use dlc_sink::{Completion, EarlierRows, Goal, PendingPart, Staging, Writer, WriterOrders};

use super::ROOT;
use super::checks::History;
use super::dataset::{Night, outcome_of};
use super::job_spec;
use super::storage::{MemoryEnvironment, MemoryStorage, PlainEncoder};

const PART_ROWS: usize = 3;

/// The state of a job, which gives its writer one part at a time.
#[derive(Clone)]
struct Coordinator {
    orders: WriterOrders,
    night: Night,
    /// The rows of each part that is not in the table yet. The last of them is next.
    unwritten: Vec<Vec<Row>>,
    /// The committed parts that are in SDFS.
    stored: BTreeMap<BlobId, Arc<[u8]>>,
    part_count: u32,
    counts: Completion,
}

struct Run {
    coordinator: Coordinator,
    writer: Writer,
    now: Time,
    activity: WriterActivity,
    /// See [`WriterStatus::staging_epoch`].
    staging_epoch: Option<u32>,
}

impl Coordinator {
    fn new(night: Night) -> Coordinator {
        let spec = JobSpec { source: SourceSpec::Share, ..job_spec(night) };
        let orders = WriterOrders {
            labels: None,
            job: JobId(0),
            generation: 1,
            parts: spec.parts().expect("it writes parts").clone(),
            sdfs_prefix: String::new(),
            format: Format::of(&spec.dataset),
            spec,
            columns: SourceColumns::default(),
            first_epoch: None,
            pending: Vec::new(),
            node_count: 1,
            goal: Goal::Collect,
        };
        Coordinator {
            orders,
            night,
            unwritten: Vec::new(),
            stored: BTreeMap::new(),
            part_count: 0,
            counts: Completion::default(),
        }
    }

    fn compute(&mut self, opened: &Opened, earlier: &EarlierRows) {
        let files = self.night.list_all();
        let inputs = Vec::from_iter(files.iter().filter_map(ListedFile::named_identity));
        let verdicts = earlier.lookup(&inputs, &Default::default());
        let mut page = ListedPage { files, ..ListedPage::default() };
        apply_verdicts(JobId(0), opened.root_index, &verdicts, &mut page);
        let rows =
            Vec::from_iter((0..).zip(page.files).map(|(index, file)| row(opened, index, file)));
        self.counts.rows = rows.len() as u64;
        self.counts.unchanged = page.findings.unchanged;
        self.counts.claimed = page.findings.claimed.into_iter().collect();
        let (notes, held): (Vec<Row>, Vec<Row>) = rows.into_iter().partition(is_note);
        self.unwritten =
            notes.chunks(PART_ROWS).chain(held.chunks(PART_ROWS)).map(Vec::from).collect();
    }

    /// Commits the next part unless one is pending, or else completes the job.
    fn update_orders(&mut self, storage: &MemoryStorage, staging_epoch: Option<u32>) {
        if self.orders.first_epoch.is_none() || !self.orders.pending.is_empty() {
            return;
        }
        let Some(rows) = self.unwritten.last() else {
            self.orders.goal = Goal::Complete(self.counts.clone());
            return;
        };
        let sequence = self.part_count;
        self.part_count += 1;
        let area = StagingArea {
            root: ROOT.into(),
            run: self.orders.parts.run,
            epoch: staging_epoch.unwrap_or(0),
        };
        let order = self.part_order(sequence, area.clone());
        let mut blob =
            Blob { id: order.id, name: order.name.clone(), bytes: 0, digest: Digest::of(b"") };
        let mut kind = PartKind::Deferred;
        let mut content = rows.to_stored();
        if !is_note(&rows[0]) {
            kind = PartKind::Stored;
            content =
                encode_part(&PlainEncoder, &order.format, rows).expect("any row can be encoded");
            // Every third part comes from a worker that cannot write to the destination.
            if sequence % 3 != 2
                && let Some(staged) = stage(Staging::new(&order, area, content.clone()), storage)
            {
                blob = staged.0.blob;
                kind = staged.1;
            }
        }
        self.stored = BTreeMap::from_iter(kind.is_in_sdfs().then(|| (blob.id, content.into())));
        let file = LocatedBlob { blob, holders: Vec::new() };
        self.orders.pending = vec![PendingPart { file, kind, sequence }];
    }

    fn part_order(&self, sequence: u32, area: StagingArea) -> PartOrder {
        let JobSpec { model, output, .. } = self.orders.spec.clone();
        PartOrder {
            job: JobId(0),
            id: BlobId { term: Term(self.orders.generation.into()), counter: sequence.into() },
            name: FileName::for_job_results(JobId(0)),
            inputs: Vec::new(),
            errors: Vec::new(),
            format: PartFormat { model, output, table: Some(TableFormat::default()) },
            labels: None,
            target: PartTarget::Destination(area),
            is_cancelled: false,
        }
    }
}

fn stage(mut staging: Staging, storage: &MemoryStorage) -> Option<(UploadedFile, PartKind)> {
    loop {
        if let Some(staged) = staging.step(storage).ok()? {
            return Some(staged);
        }
    }
}

fn is_note(row: &Row) -> bool {
    matches!(row.outcome, Outcome::Retained | Outcome::Unavailable(_))
}

fn row(opened: &Opened, index: u32, file: ListedFile) -> Row {
    let outcome = file.settled_outcome().or_else(|| outcome_of(file.locator.as_ref().ok()?));
    let ListedFile { key, truth, kept, mut identity, .. } = file;
    if let Some(identity) = identity.as_mut().filter(|identity| identity.lacks_serial()) {
        *identity = identity.with_serial(Identity::new_serial(opened.first_epoch, index));
    }
    Row { index, file: key, truth, kept, outcome: outcome.expect("an input"), identity }
}

impl Run {
    fn new(coordinator: Coordinator) -> Run {
        let writer = Writer::new(coordinator.orders.clone());
        Run {
            coordinator,
            writer,
            now: Time(0),
            activity: WriterActivity::Working,
            staging_epoch: None,
        }
    }

    fn has_ended(&self) -> bool {
        matches!(self.activity, WriterActivity::Closed(_) | WriterActivity::Refused(_))
    }

    fn step(&mut self, storage: &MemoryStorage, history: &mut History) {
        let coordinator = &mut self.coordinator;
        coordinator.update_orders(storage, self.staging_epoch);
        self.writer.handle_orders(coordinator.orders.clone());
        let mut environment = MemoryEnvironment { storage, stored: coordinator.stored.clone() };
        self.now = self.writer.step(self.now, &mut environment) + Duration::from_millis(100);
        if let Some(change) = storage.take_change() {
            history
                .check(storage, coordinator.night, &change)
                .unwrap_or_else(|problem| panic!("it {change}, and {problem}"));
        }
        let Some(report) = self.writer.poll_report(self.now) else { return };
        self.activity = report.status.activity;
        self.staging_epoch = report.status.staging_epoch;
        if let Some((opened, earlier)) = report.status.opened.zip(report.earlier)
            && coordinator.orders.first_epoch.is_none()
        {
            coordinator.orders.first_epoch = Some(opened.first_epoch);
            coordinator.compute(&opened, &earlier);
        } else if !report.status.written.is_empty() {
            coordinator.unwritten.pop();
            coordinator.orders.pending.clear();
        } else if !report.status.lost.is_empty() {
            coordinator.orders.pending.clear();
        }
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
        let number = 1 + seed as u8 % 6;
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
                paused.advance(100, &storage, &mut history);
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
        let mut environment = MemoryEnvironment { storage: &storage, stored: BTreeMap::new() };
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
    assert!(!storage.has_staged_files());
}

/// A worker stages a part while the successor builds its fence, and the deposed writer learns of
/// it.
#[test]
fn a_deposed_writer_renames_no_part_that_was_staged_later() {
    for successor_steps in 2..8 {
        let storage = MemoryStorage::default();
        let mut history = History::default();
        let mut first = Run::new(Coordinator::new(Night::new(0, 0)));
        while first.coordinator.orders.first_epoch.is_none() {
            first.step(&storage, &mut history);
        }
        let orders = WriterOrders { generation: 2, ..first.coordinator.orders.clone() };
        let mut successor = Run::new(Coordinator { orders, ..first.coordinator.clone() });
        successor.advance(successor_steps, &storage, &mut history);
        first.advance(30, &storage, &mut history);
        assert_eq!(count_parts(&storage), 0, "a part was renamed after the lease was lost");
        successor.complete(&storage, &mut history);
        assert!(!storage.has_staged_files());
    }
}

#[cfg(feature = "failpoints")]
#[test]
#[should_panic(expected = "renamed after the lease was lost")]
fn renaming_failpoints_are_caught() {
    use dlc_protocol::failpoints::{Failpoint, activate};

    activate(Some(Failpoint::RenameAfterLeaseLost));
    a_deposed_writer_renames_no_part_that_was_staged_later();
}

#[test]
fn small_parts_are_merged_only_if_there_are_more_than_ten_per_node() {
    let storage = MemoryStorage::default();
    let mut history = History::default();
    let mut counts = Vec::new();
    for number in 0..20 {
        let mut coordinator = Coordinator::new(Night::new(3, number));
        coordinator.orders.node_count = 2;
        Run::new(coordinator).complete(&storage, &mut history);
        counts.push(count_parts(&storage));
    }
    assert!((11..=20).contains(counts.iter().max().expect("a night")), "{counts:?}");
}

/// Without this, a writer that cannot read the files of its workers would lose every part.
#[test]
fn workers_stop_staging_once_a_staged_part_has_vanished() {
    let storage = MemoryStorage::default();
    let mut history = History::default();
    let mut run = Run::new(Coordinator::new(Night::new(0, 0)));
    let mut vanished = 0;
    for _ in 0..1_000 {
        run.coordinator.update_orders(&storage, run.staging_epoch);
        let is_staged =
            |file: &DestinationFile, _: &mut _| matches!(file, DestinationFile::StagedPart { .. });
        vanished += storage.files.borrow_mut().extract_if(.., is_staged).count();
        run.advance(1, &storage, &mut history);
    }
    assert_eq!(vanished, 1);
    run.complete(&storage, &mut history);
}

/// Seed 502 of the cluster has found this night.
#[test]
fn a_stale_result_of_an_unknown_version_gets_its_new_label() {
    complete_nights_before(Night::new(167, 6), &MemoryStorage::default());
}
