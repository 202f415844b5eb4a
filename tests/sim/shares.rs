//! A directory that some nodes share. Its files change or cannot be read, its mounts hang or
//! vanish, and for some time nobody can read anything.
//!
//! A file's content follows from its name and its modification time, so that `job_results` can tell
//! which version a row belongs to.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use dlc_messages::scheduler::listing::{ListRequest, SharedFile};
use dlc_messages::scheduler::task::Listed;
use dlc_node::io::NodeEvent;
use dlc_types::input_result::{InputFailure, InputResult};
use dlc_types::outcome::Outcome;
use dlc_types::source::listing::{
    Access, Cursor, CursorId, FilePart, FileStamp, Findings, ListedFile, ListedPage, Locator,
    RelativePath, ShardFailure, Source, Survey, Witness,
};
use dlc_types::source::selection::Selection;
use dlc_types::{Digest, JobId, Rng, Time};

use crate::event_loop::Sim;
use crate::network::HostId;
use crate::node_io::expected_outcome;
use crate::parts::{self, Night};
use crate::web::{self, Web};
use crate::workload::{HEAL_AT, Operation, Plan};

const SHARE: &str = "/share";
/// The directory of every job that reads in place.
pub const ROOT: &str = "/share/images";
/// The dataset that has the files of [`ROOT`] as members of tar shards.
pub const SHARDS: &str = "/share/images/*.tar";
const SHARD_FILES: u8 = 10;
/// Maximum number of files in a section.
const SECTION_FILES: u8 = 4;
/// The number of files in the shared directory.
pub const FILES: u32 = 40;
/// Maximum number of files in a page. Real pages are larger, which would hide their boundaries.
const PAGE_FILES_MAX: u64 = 16;
/// How long the driver waits for a hanging mount.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(3);

/// Something that happens to the shared directory.
#[derive(Clone, Debug)]
pub enum ShareEvent {
    /// The file with this index is overwritten.
    Change(u32),
    /// The mount on this node fails with this status for this long.
    Break(HostId, Access, Duration),
    /// Nobody can ever read the file with this index again.
    Damage(u32),
    /// Once a job has committed a row, all reads fail for this long. Listing still works.
    Outage(Duration),
    /// This node never has the files with these indexes, as if it lacked a nested mount.
    Hide(HostId, Range<u32>),
}

/// The state of the directory and of its mounts.
#[derive(Default)]
pub struct Shares {
    /// The number of times that each file was overwritten, which is also its modification time.
    versions: BTreeMap<u32, i64>,
    /// For each node with a broken mount, the status that the mount reports, and until when.
    broken: BTreeMap<HostId, (Access, Time)>,
    /// The stamp (size and revision) with which each input was assigned.
    listed: BTreeMap<(JobId, u32), FileStamp>,
    /// The members of shards as each job has first found them. A real shard changes only as a
    /// whole.
    members: BTreeMap<(JobId, u8), ListedFile>,
    damaged: BTreeSet<u32>,
    hidden: BTreeMap<HostId, Range<u32>>,
    /// The duration of an outage that has not begun.
    next_outage: Option<Duration>,
    outage_end: Time,
    /// The inputs that a node has found changed or damaged. No other input may get an error row.
    unreadable: BTreeSet<(JobId, u32)>,
    /// Whether the directory has ever been missing on a node, which may fail a job.
    pub was_unusable: bool,
    pub web: Web,
}

/// Returns the directories that a node may read in place. One node in three has none.
pub fn shares_of(id: HostId) -> Vec<String> {
    if id % 3 == 2 { Vec::new() } else { vec![SHARE.into()] }
}

/// Generates a job over the directory, and the events that follow it.
pub fn operations(rng: &mut Rng, nodes: usize) -> Vec<(Duration, Operation)> {
    let start = rng.duration_between(Duration::from_secs(11), Duration::from_secs(35));
    let batch = 1 + rng.below(8) as u32;
    let dataset = [web::LIST, ROOT, SHARDS][batch as usize % 3];
    let mut operations = vec![(start, Operation::Infer(dataset.into(), batch, 1))];
    for _ in 0..rng.below(4) {
        let damage = ShareEvent::Damage(rng.below(FILES.into()) as u32);
        operations.push((start, Operation::Share(damage)));
    }
    if rng.chance(50) {
        let duration = rng.duration_between(Duration::from_secs(1), Duration::from_secs(30));
        operations.push((start, Operation::Share(ShareEvent::Outage(duration))));
    }
    for _ in 0..rng.below(6) {
        let node = rng.below(nodes as u64) as HostId;
        let duration = rng.duration_between(Duration::from_secs(1), Duration::from_secs(12));
        let event = match rng.below(4) {
            0 => ShareEvent::Break(node, Access::Unusable("finds it empty".into()), duration),
            1 => ShareEvent::Break(node, Access::Unavailable("hangs".into()), duration),
            _ => ShareEvent::Change(rng.below(FILES.into()) as u32),
        };
        let at = start + rng.duration_between(Duration::ZERO, Duration::from_millis(1_500));
        operations.push((at - Duration::from_millis(200), Operation::Share(event)));
    }
    operations
}

/// Generates a job with a limit, which may exceed its dataset. The fault at `fault_at` hits its
/// listing.
pub fn limited_job(rng: &mut Rng, fault_at: Duration) -> (Duration, Operation) {
    let lead = rng.duration_between(Duration::ZERO, Duration::from_secs(2));
    let dataset = if rng.chance(70) { SHARDS } else { ROOT };
    let limit = 1 + rng.below(u64::from(FILES) + 5);
    (
        fault_at.saturating_sub(lead).max(Duration::from_secs(11)),
        Operation::InferFirst(dataset, limit),
    )
}

fn file_name(index: u32) -> String {
    format!("{}/{index:02}.png", truth(index))
}

/// The inverse of [`file_name`].
pub fn file_number(name: &str) -> Option<u32> {
    (0..FILES).find(|index| file_name(*index) == name)
}

/// The true label of a file, which is the name of its subdirectory.
pub fn truth(index: u32) -> String {
    (index / 10).to_string()
}

fn prediction(index: u32, stamp: FileStamp) -> Outcome {
    expected_outcome(Digest::of(format!("{index} {}", stamp.revision).as_bytes()))
}

impl Shares {
    fn listed_file(&self, index: u8) -> ListedFile {
        let index = index.into();
        let path = RelativePath(Arc::from(file_name(index).as_bytes()));
        let locator = Ok(Locator::Bytes(FilePart::whole(path, self.stamp(index))));
        ListedFile { truth: Some(truth(index)), ..ListedFile::new(file_name(index), locator) }
    }

    fn is_hidden(&self, id: HostId, index: u32) -> bool {
        self.hidden.get(&id).is_some_and(|files| files.contains(&index))
    }

    fn stamp(&self, index: u32) -> FileStamp {
        FileStamp { bytes: 200, revision: self.versions.get(&index).copied().unwrap_or(0) }
    }

    /// Returns whether `outcome` belongs to the file as it was listed, or is a justified error.
    pub fn is_correct(&self, job: JobId, index: u32, outcome: &Outcome) -> bool {
        match outcome {
            Outcome::Error(_) => self.unreadable.contains(&(job, index)),
            _ => self
                .listed
                .get(&(job, index))
                .is_some_and(|stamp| prediction(index, *stamp) == *outcome),
        }
    }
}

impl Sim {
    pub fn handle_share_event(&mut self, event: ShareEvent) {
        match event {
            ShareEvent::Change(index) => *self.shares.versions.entry(index).or_default() += 1,
            ShareEvent::Damage(index) => drop(self.shares.damaged.insert(index)),
            ShareEvent::Outage(duration) => self.shares.next_outage = Some(duration),
            ShareEvent::Hide(id, files) => drop(self.shares.hidden.insert(id, files)),
            ShareEvent::Break(id, access, duration) => {
                self.checker.fault_count += 1;
                self.shares.was_unusable |= matches!(access, Access::Unusable(_));
                let until = (self.now + duration).min(Time(0) + HEAL_AT);
                self.shares.broken.insert(id, (access, until));
            }
        }
    }

    /// Returns how long an operation on the node's mount takes, and its fault if it has one.
    pub fn use_mount(&mut self, id: HostId) -> (Duration, Option<Access>) {
        assert!(!shares_of(id).is_empty(), "node-{id} reads a directory that it does not share");
        let broken = self.shares.broken.get(&id).filter(|(_, until)| self.now < *until);
        let fault = broken.map(|(access, _)| access.clone());
        let delay = match fault {
            Some(Access::Unavailable(_)) => MOUNT_TIMEOUT,
            _ => self.streams.devices.duration_between(Duration::ZERO, Duration::from_millis(200)),
        };
        (delay, fault)
    }

    pub fn check_source(&mut self, id: HostId, job: JobId, source: &Source) {
        let (delay, fault) = self.use_mount(id);
        let healthy = match source.witnesses {
            Some(_) => Access::Ready,
            None => Access::Listable(Digest::of(source.root.as_bytes())),
        };
        let event = NodeEvent::SourceChecked { job, access: fault.unwrap_or(healthy) };
        self.after_in_process(delay, self.boot_id(id), move |sim| sim.handle_node(id, event));
    }

    pub fn list_page(&mut self, id: HostId, request: ListRequest) {
        let (delay, fault) = self.use_mount(id);
        // A cursor is the number of files before it.
        let first = request.cursor.position.first().copied().unwrap_or(0);
        let night = request.source.selection.glob.as_deref().and_then(Night::of_dataset);
        let mut page = match request.id {
            _ if let Some(night) = night => night.list(&request),
            CursorId::ROOT => self.list_root(&request, first),
            _ => self.list_shard(id, request.job, first),
        };
        web::replace_with_urls(&request, &mut page);
        // Tasks read each image again, so that the members of shards meet all faults too.
        let listed = fault.is_none().then_some(Listed { page, images: Vec::new() }.into());
        self.count("pages listed");
        self.after_in_process(delay, self.boot_id(id), move |sim| {
            if let Some(access) = fault {
                sim.handle_node(id, NodeEvent::SourceChecked { job: request.job, access });
            }
            sim.handle_node(id, NodeEvent::Listed { request, listed });
        });
    }

    /// Lists some files or shards after the first `first` files. A full page may be followed by an
    /// empty last page.
    fn list_root(&mut self, request: &ListRequest, first: u8) -> ListedPage {
        let count = 1 + self.streams.devices.below(PAGE_FILES_MAX) as u8;
        let count = request.lost_inputs.as_ref().map_or(count, |inputs| inputs.len() as u8);
        let indexes = first..(FILES as u8).min(first + count);
        let next = (indexes.len() == usize::from(count)).then(|| Cursor::at([indexes.end].into()));
        let selection = Selection::clone(&request.source.selection);
        let mut page = ListedPage {
            findings: Findings { next, ..Findings::default() },
            ..ListedPage::default()
        };
        if selection.glob.is_some() {
            let starts = indexes.filter(|index| index.is_multiple_of(SHARD_FILES));
            page.findings.shards = starts.map(|index| Cursor::at([index].into())).collect();
        } else {
            page.files = indexes.map(|index| self.shares.listed_file(index)).collect();
        }
        let path = RelativePath(file_name(0).as_bytes().into());
        let witnesses = vec![Witness { path, stamp: self.shares.stamp(0), digest: None }];
        page.findings.survey =
            (first == 0).then_some(Survey { witnesses, labelled_files: 0, selection });
        page
    }

    /// Lists the section of a shard that begins with the file `first`. That reads the shard.
    fn list_shard(&mut self, id: HostId, job: JobId, first: u8) -> ListedPage {
        let shard_end = (first / SHARD_FILES + 1) * SHARD_FILES;
        let indexes = first..shard_end.min(first + SECTION_FILES);
        let is_down = self.is_source_down(id, job);
        if is_down || self.shares.is_hidden(id, first.into()) {
            self.count("failed reads of shards");
            let locator = Err("access denied".into());
            let files = vec![ListedFile::new("shard".into(), locator)];
            let failure = Some(ShardFailure { has_reached_store: !is_down });
            return ListedPage { files, failure, ..ListedPage::default() };
        }
        let next = (indexes.end < shard_end).then(|| Cursor::at([indexes.end].into()));
        if self.shares.members.contains_key(&(job, first)) {
            self.count("ranges of shards read again");
        }
        let mut files = Vec::new();
        for index in indexes {
            let file = self.shares.listed_file(index);
            files.push(self.shares.members.entry((job, index)).or_insert(file).clone());
        }
        let findings = Findings { next, ..Findings::default() };
        ListedPage { files, findings, has_images: true, ..ListedPage::default() }
    }

    /// Returns whether the whole source is down. An outage may begin now.
    fn is_source_down(&mut self, id: HostId, job: JobId) -> bool {
        let jobs = &self.hosts[id].process().expect("node is running").node.state().jobs;
        let has_read = jobs.job(job).is_some_and(|job| job.row_count > 1);
        if let Some(duration) = self.shares.next_outage.take_if(|_| has_read) {
            self.count("outages of the source");
            self.shares.outage_end = (self.now + duration).min(Time(0) + HEAL_AT);
        }
        self.now < self.shares.outage_end
    }

    /// Reads and classifies an input on a node whose mount works.
    pub fn classify_in_place(&mut self, id: HostId, file: &SharedFile) -> InputResult {
        if let Some(outcome) = file.locator.as_ref().ok().and_then(parts::outcome_of) {
            return outcome.into();
        }
        if let Ok(Locator::Address(url)) = &file.locator {
            return self.classify_download(id, file, url);
        }
        let job = file.job;
        let Ok(Locator::Bytes(FilePart { path, stamp: listed, .. })) = file.locator.clone() else {
            return Err(InputFailure::Error("a readable shard was given up".into()));
        };
        let index = file_number(&path.to_string()).expect("it was listed");
        self.shares.listed.insert((job, index), listed);
        let actual = self.shares.stamp(index);
        let is_hidden = self.shares.is_hidden(id, index);
        if !listed.matches(actual) || self.shares.damaged.contains(&index) {
            self.count("reads of changed or damaged files");
            self.shares.unreadable.insert((job, index));
        } else if !is_hidden && !self.is_source_down(id, job) {
            return prediction(index, actual).into();
        }
        // The message is the same whoever is at fault.
        Err(InputFailure::Unavailable("access denied".into()))
    }
}

#[test]
fn inputs_that_only_one_node_can_read_get_their_rows() {
    for (seed, dataset) in [(0, ROOT), (1, ROOT), (2, SHARDS), (3, SHARDS)] {
        let edit = |plan: &mut Plan| {
            plan.node_count = 8;
            plan.start_times = vec![Duration::ZERO; 8];
            let hide = (0..7).map(|id| ShareEvent::Hide(id, 15..FILES));
            let events = hide.chain([ShareEvent::Damage(3), ShareEvent::Damage(30)]);
            plan.operations = Vec::from_iter(
                events.map(|event| (Duration::from_secs(10), Operation::Share(event))),
            );
            plan.operations.push((Duration::from_secs(12), Operation::Infer(dataset.into(), 4, 1)));
            plan.faults.clear();
        };
        let mut sim = Sim::with_plan(seed, std::env::var_os("SHOW").is_some(), edit);
        // No input waits for a node that has refused the model.
        sim.model_loads = crate::model_loads::ModelLoads::Quick;
        sim.schedule_plan();
        sim.run();
        assert!(sim.violation.is_none(), "seed {seed}: {}", sim.violation.unwrap());
        assert_eq!(sim.shares.unreadable.len(), 2, "the job has run");
    }
}
