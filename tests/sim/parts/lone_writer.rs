//! Runs the writer of a table without a cluster. A stand-in plays the coordinator and the workers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dlc_messages::scheduler::held::{PartOrder, PartTarget};
use dlc_scheduler::leader::apply_verdicts;
use dlc_tables::part::encode_part;
use dlc_tables::{Completion, EarlierRows, Goal, PendingPart, Staging, Writer, WriterOrders};
use dlc_types::encoding::stored::Stored as _;
use dlc_types::job::{JobSpec, SinkSpec, SourceSpec};
use dlc_types::outcome::Outcome;
use dlc_types::part_format::{PartFormat, PartKind, StagingArea, TableFormat};
use dlc_types::parts::{
    Identity, IdentityKind, NamedIdentity, Opened, PartsSpec, RunId, SourceColumns, WriterActivity,
};
use dlc_types::row::Row;
use dlc_types::source::listing::{Cursor, ListedFile, ListedPage};
use dlc_types::source::selection::Format;
use dlc_types::{Blob, BlobId, Digest, FileName, JobId, LocatedBlob, Term, Time, UploadedFile};

use super::ROOT;
use super::checks::History;
use super::dataset::{Night, outcome_of};
use super::job_spec;
use super::storage::{MemoryEnvironment, MemoryStorage, PlainEncoder};

pub const PART_ROWS: usize = 3;
/// The number of steps after which a run counts as stuck.
const STEPS_MAX: usize = 100_000;

/// The state of a job, which gives its writer one part at a time.
#[derive(Clone)]
pub struct Coordinator {
    pub orders: WriterOrders,
    pub night: Night,
    /// What the job finds when it lists its dataset.
    pub files: Vec<ListedFile>,
    /// The rows of each part that is not in the table yet. The last of them is next.
    pub unwritten: Vec<Vec<Row>>,
    /// The committed parts that are in SDFS.
    pub stored: BTreeMap<BlobId, Arc<[u8]>>,
    pub part_count: u32,
    pub counts: Completion,
}

/// A writer with its coordinator and its clock.
pub struct Run {
    pub coordinator: Coordinator,
    pub writer: Writer,
    pub now: Time,
    pub activity: WriterActivity,
    /// The epoch in which workers may stage their parts, as the writer last reported it.
    pub staging_epoch: Option<u32>,
}

impl Coordinator {
    pub fn new(night: Night) -> Coordinator {
        let spec = JobSpec { source: SourceSpec::Share, ..job_spec(night) };
        let orders = WriterOrders {
            labels: None,
            job: JobId(0),
            generation: 1,
            parts: spec.parts().expect("it writes parts").clone(),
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
            files: night.list_all(),
            unwritten: Vec::new(),
            stored: BTreeMap::new(),
            part_count: 0,
            counts: Completion::default(),
        }
    }

    /// Creates a job over a directory that has these `files`.
    pub fn of_files(run: RunId, files: Vec<ListedFile>) -> Coordinator {
        let mut coordinator = Coordinator { files, ..Coordinator::new(Night::new(0, 0)) };
        let orders = &mut coordinator.orders;
        orders.parts = PartsSpec { root: ROOT.into(), run, ..PartsSpec::default() };
        orders.spec.sink = SinkSpec::Parts(orders.parts.clone().into());
        orders.spec.dataset = "/share/photos".into();
        orders.format = Format::Images;
        coordinator
    }

    /// Gives the job `--prune`.
    pub fn pruning(mut self) -> Coordinator {
        self.orders.parts.is_pruning = true;
        self
    }

    fn compute(&mut self, opened: &Opened, earlier: &EarlierRows) {
        let page = look_up(self.files.clone(), opened, earlier);
        let rows =
            Vec::from_iter((0..).zip(page.files).map(|(index, file)| row(opened, index, file)));
        self.counts.rows = rows.len() as u64;
        self.counts.unchanged = page.findings.unchanged;
        self.counts.claimed = page.findings.claimed.into_iter().collect();
        let (settled, held): (Vec<Row>, Vec<Row>) = rows.into_iter().partition(is_settled);
        self.unwritten =
            settled.chunks(PART_ROWS).chain(held.chunks(PART_ROWS)).map(Vec::from).collect();
    }

    /// Commits the next part unless one is pending, or else completes the job.
    pub fn update_orders(&mut self, storage: &MemoryStorage, staging_epoch: Option<u32>) {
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
        let mut kind = PartKind::Settled;
        let mut content = rows.to_stored();
        if !is_settled(&rows[0]) {
            kind = PartKind::Stored;
            content =
                encode_part(&PlainEncoder, &order.format, rows).expect("any row can be encoded");
            // Every third part comes from a worker that cannot write to the destination.
            if sequence % 3 != 2
                && let Some(staged) = stage(
                    Staging::new(order.id, order.name.clone(), area, content.clone()),
                    storage,
                )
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
        let JobSpec { model, model_record, output, .. } = self.orders.spec.clone();
        PartOrder {
            job: JobId(0),
            id: BlobId { term: Term(self.orders.generation.into()), counter: sequence.into() },
            name: FileName::for_job_results(JobId(0)),
            inputs: Vec::new(),
            errors: Vec::new(),
            format: PartFormat { model, model_record, output, table: Some(TableFormat::default()) },
            labels: None,
            target: PartTarget::Destination(area),
            is_aborted: false,
        }
    }
}

/// Looks up the shards of `files`, and then the other inputs and the members of the shards that
/// must be read, as the pages of a real listing do.
fn look_up(mut files: Vec<ListedFile>, opened: &Opened, earlier: &EarlierRows) -> ListedPage {
    let mut root = ListedPage::default();
    for file in &files {
        let Some(member) = file.identity.filter(|identity| identity.kind.is_member()) else {
            continue;
        };
        let identity = member.member(IdentityKind::Shard, 0);
        let name = shard_name(file).to_string();
        if root.shard_identities.last().is_none_or(|last| last.name != name) {
            root.findings.shards.push(Cursor::at(name.as_bytes().into()));
            root.shard_identities.push(NamedIdentity { identity, name });
        }
    }
    let verdicts = earlier.lookup(&root.shard_identities, &Default::default());
    apply_verdicts(JobId(0), opened.root_index, &verdicts, &mut root);
    files.retain(|file| {
        let name = shard_name(file);
        let is_in_shard = root.shard_identities.iter().any(|shard| shard.name == name);
        !is_in_shard || root.findings.shards.iter().any(|read| *read.position == *name.as_bytes())
    });

    let inputs = Vec::from_iter(files.iter().filter_map(ListedFile::named_identity));
    let verdicts = earlier.lookup(&inputs, &Default::default());
    let mut page = ListedPage { files, ..ListedPage::default() };
    apply_verdicts(JobId(0), opened.root_index, &verdicts, &mut page);
    page.files.extend(root.files);
    page.findings.unchanged += root.findings.unchanged;
    page.findings.claimed.extend(root.findings.claimed);
    page
}

fn shard_name(file: &ListedFile) -> &str {
    file.key.split('/').next().expect("a split has an element")
}

fn stage(mut staging: Staging, storage: &MemoryStorage) -> Option<(UploadedFile, PartKind)> {
    loop {
        if let Some(staged) = staging.step(storage).ok()? {
            return Some(staged);
        }
    }
}

fn is_settled(row: &Row) -> bool {
    matches!(row.outcome, Outcome::Unread(_))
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
    pub fn new(coordinator: Coordinator) -> Run {
        let writer = Writer::new(coordinator.orders.clone());
        Run {
            coordinator,
            writer,
            now: Time(0),
            activity: WriterActivity::Working,
            staging_epoch: None,
        }
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.activity, WriterActivity::Closed(_) | WriterActivity::Refused(_))
    }

    /// Lets the coordinator and the writer take one step each, and checks the destination.
    pub fn step(&mut self, storage: &MemoryStorage, history: &mut History) {
        self.step_unchecked(storage);
        if let Some(change) = storage.take_change()
            && let Err(problem) = history.check(storage, self.coordinator.night, &change)
        {
            panic!("the writer {change}, and {problem}");
        }
    }

    /// Lets the coordinator and the writer take one step each.
    pub fn step_unchecked(&mut self, storage: &MemoryStorage) {
        self.coordinator.update_orders(storage, self.staging_epoch);
        self.step_writer(storage);
    }

    /// Lets the writer take one step, and passes its report to the coordinator.
    pub fn step_writer(&mut self, storage: &MemoryStorage) {
        let coordinator = &mut self.coordinator;
        self.writer.handle_orders(coordinator.orders.clone());
        let environment = MemoryEnvironment { storage, stored: coordinator.stored.clone() };
        self.now = self.writer.step(self.now, &environment) + Duration::from_millis(100);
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
    pub fn advance(&mut self, steps: usize, storage: &MemoryStorage, history: &mut History) {
        for _ in 0..steps {
            if !self.has_ended() {
                self.step(storage, history);
            }
        }
    }

    /// Runs a job from [`Coordinator::of_files`] to its end, and returns how it has ended.
    pub fn finish(mut self, storage: &MemoryStorage) -> WriterActivity {
        for _ in 0..STEPS_MAX {
            if self.has_ended() {
                return self.activity;
            }
            self.step_unchecked(storage);
        }
        panic!("the writer is still {:?}", self.activity);
    }

    pub fn complete(mut self, storage: &MemoryStorage, history: &mut History) {
        self.advance(STEPS_MAX, storage, history);
        assert!(matches!(self.activity, WriterActivity::Closed(Some(_))), "{:?}", self.activity);
        assert!(history.has_completed(self.coordinator.night));
    }
}
