//! The right to change a destination, and the fence that keeps earlier writers out.
//!
//! A writer acquires the table lease by creating the lease file with the next epoch, which only one
//! writer can do. It changes a file in three steps, and its successor begins with two:
//!
//! | the writer | its successor |
//! |---|---|
//! | 1. stages the content under a name of its own | 1. creates the next lease |
//! | 2. checks that its lease is the highest | 2. deletes all staged files |
//! | 3. renames the staged file | |
//!
//! Whenever the writer is paused, either its check fails, or the successor has deleted what it
//! would rename. So safety needs no clock: the table lease's time only decides when a successor may
//! begin.
//!
//! For a new part, a worker makes the first step. The same fence holds, because the writer checks
//! its table lease only after it has read the staged file.
//!
//! A writer may record more progress in its lease file until its successor has deleted the staged
//! files. So the successor reads the old lease again afterwards, and deletes it only once its own
//! lease has that progress.
//!
//! Deletions are not fenced. That is safe because the name of a deleted file is never used again,
//! and its content is never needed again: see [`destination`](crate::table::destination).
//!
//! An access that fails stays at the front of the queue. The fence holds for a pause of
//! any length, so the access can be repeated without a new table lease.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use dlc_types::failpoints::Failpoint;
use dlc_types::parts::{
    DestinationFile, MissingParts, PartName, PartsSummary, RunSummary, WRITER_PAUSE_MAX,
};
use dlc_types::source::listing::ByteRange;
use dlc_types::{Time, failpoints, is_shorter};
use serde::{Deserialize, Serialize};

use crate::environment::{Storage, StorageError};
use crate::error::WriteError;
use crate::settings::Settings;
use crate::storage::batches::Batches;
use crate::storage::contents::{Contents, IfForeign, read_json, read_whole};

/// How often the table lease is renewed. A second job that waits for the lease to expire fails as
/// soon as it sees a renewal, provided that the lease has `is_confirmed` set.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(4);
/// Another run may take over a table lease that it has seen unchanged for this long.
pub(crate) const TABLE_LEASE_TIME: Duration = Duration::from_secs(30);
// A writer keeps its table lease although several renewals fail.
const _: () = assert!(is_shorter(
    RENEWAL_INTERVAL.saturating_add(WRITER_PAUSE_MAX.saturating_mul(3)),
    TABLE_LEASE_TIME
));

/// The content of a lease file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct TableLeaseRecord {
    /// The id of the run that holds the table lease. All its writers share this id.
    pub(crate) run: String,
    pub(crate) job: u64,
    /// The number of writer assignments of the job, up to and including this holder's.
    pub(crate) generation: u32,
    /// The epoch of the run's first table lease. The files of earlier runs have lower epochs.
    pub(crate) first_epoch: u32,
    pub(crate) renewals: u64,
    /// The holder's [process](crate::Environment::own_process).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) process: Option<String>,
    /// Whether the writer has seen in the Raft log that its job has opened the table. Until then,
    /// the writer may be cut off from the log, and working for a job that has already ended.
    #[serde(default)]
    pub(crate) is_confirmed: bool,
    pub(crate) is_released: bool,
    /// The totals of the final table. Set once the run has ended, so that none of its writers
    /// starts again.
    pub(crate) table: Option<PartsSummary>,
    #[serde(deserialize_with = "crate::migrations::settings")]
    pub(crate) settings: Settings,
    /// The settings before this run, if the table had parts then.
    #[serde(default)]
    pub(crate) earlier_settings: Option<Settings>,
    /// The counts of a completed run. Set once the run has surveyed the table.
    pub(crate) summary: Option<RunSummary>,
    /// The [`path_rows`](crate::maintenance::survey::Findings::path_rows) of the run's survey.
    #[serde(default)]
    pub(crate) path_rows: Vec<Range<u64>>,
    /// The missing parts that no completed run has reported yet.
    #[serde(default)]
    pub(crate) missing_parts: MissingParts,
    /// The superseded files that this writer or an earlier writer may still delete.
    #[serde(default)]
    pub(crate) pending_deletions: BTreeSet<PartName>,
}

impl TableLeaseRecord {
    /// Reads the newest valid table lease among the lease files with the sorted numbers `leases`.
    /// An incomplete file is safe to skip, because its writer has done nothing under that lease.
    pub(crate) fn read_latest(
        storage: &dyn Storage,
        leases: &[u32],
    ) -> Result<Option<TableLeaseRecord>, StorageError> {
        for epoch in leases.iter().rev() {
            if let Some(record) = read_json(storage, DestinationFile::TableLease(*epoch))? {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Returns whether the run has written its complete manifest, and has ended.
    pub(crate) fn has_completed(&self) -> bool {
        self.table.as_ref().is_some_and(|table| table.run.is_some())
    }

    /// Withdraws the options of a run that has failed without a row. A mistyped dataset would
    /// otherwise become the table's dataset, and a failed `--append` would last.
    pub(crate) fn restore_settings(&mut self) {
        if let Some(settings) = self.earlier_settings.take() {
            self.settings = settings;
        }
    }

    /// Returns a key that orders the lease records of one run by how far the run has come.
    fn progress(&self) -> impl Ord + use<> {
        (self.table.is_some(), self.summary.is_some(), self.missing_parts.count)
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a lease is valid JSON")
    }
}

/// Gives a file another name. It usually gives a staged file its final name.
pub(crate) struct Rename {
    pub(crate) from: DestinationFile,
    pub(crate) to: DestinationFile,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    First,
    /// An earlier attempt has seemed to fail, but may still have taken effect.
    Repeated,
}

/// A queued access to the destination. The files of one action are independent of each other, so
/// several are accessed at once.
enum Action {
    /// Writes contents under temporary names.
    Stage(VecDeque<(DestinationFile, Vec<u8>)>),
    /// Fails if another writer has acquired a table lease since [`Action::Sweep`].
    Check,
    Rename {
        renames: VecDeque<Rename>,
        attempt: Attempt,
    },
    Delete(VecDeque<DestinationFile>),
    /// Fails unless this table lease is the highest, and queues the deletion of the files that were
    /// staged under earlier leases.
    Sweep,
    /// Queues the deletion of the staged parts that the Raft log has never committed.
    SweepUncommitted,
    /// Reads the older lease files with these epochs, and queues their deletion. If a file records
    /// more progress of this run, such as its final summary, copies that progress into this table
    /// lease.
    Inherit(Vec<u32>),
}

impl Action {
    /// Returns whether some of the action's files have yet to be accessed.
    fn has_files(&self) -> bool {
        match self {
            Action::Stage(files) => !files.is_empty(),
            Action::Rename { renames, .. } => !renames.is_empty(),
            Action::Delete(files) => !files.is_empty(),
            Action::Check | Action::Sweep | Action::SweepUncommitted | Action::Inherit(_) => false,
        }
    }
}

/// The state of a table lease's renewal.
enum Renewal {
    DueAt(Time),
    Queued,
}

/// An acquired table lease, and the queue of file operations that its holder has yet to carry out.
pub(crate) struct TableLease {
    pub(crate) epoch: u32,
    pub(crate) record: TableLeaseRecord,
    renewal: Renewal,
    staged_count: u32,
    actions: VecDeque<Action>,
}

impl TableLease {
    /// Creates the lease file for `epoch`, and queues the steps that lock out earlier holders.
    /// Returns `None` if another writer was faster.
    pub(crate) fn acquire(
        storage: &dyn Storage,
        epoch: u32,
        record: TableLeaseRecord,
    ) -> Result<Option<TableLease>, StorageError> {
        let file = DestinationFile::TableLease(epoch);
        let content = record.encode();
        match storage.create(file, &content) {
            Err(StorageError::Exists) => return Ok(None),
            // Only the response is lost. Otherwise each such attempt would leave a lease file.
            Err(StorageError::Unavailable(_))
                if read_whole(storage, file).is_ok_and(|stored| stored == content) => {}
            result => result?,
        }
        // The first renewal is due at once, so that a missing file permission shows early.
        let renewal = Renewal::DueAt(Time(0));
        Ok(Some(TableLease {
            epoch,
            record,
            renewal,
            staged_count: 0,
            actions: [Action::Sweep].into(),
        }))
    }

    /// Queues the atomic creation or replacement of `file`.
    pub(crate) fn publish(&mut self, file: DestinationFile, content: Vec<u8>) {
        self.publish_all(vec![(file, content)]);
    }

    /// Queues the atomic creation or replacement of each of `files`, in any order.
    pub(crate) fn publish_all(&mut self, files: Vec<(DestinationFile, Vec<u8>)>) {
        if files.is_empty() {
            return;
        }
        let mut staged = VecDeque::new();
        let mut renames = VecDeque::new();
        for (to, content) in files {
            self.staged_count += 1;
            let from = DestinationFile::Staged { epoch: self.epoch, sequence: self.staged_count };
            staged.push_back((from, content));
            renames.push_back(Rename { from, to });
        }
        let rename = Action::Rename { renames, attempt: Attempt::First };
        self.actions.extend([Action::Stage(staged), Action::Check, rename]);
    }

    /// Queues a check of the table lease, and then the `renames` of files that this node has read.
    pub(crate) fn rename_all(&mut self, renames: Vec<Rename>) {
        if !failpoints::is_active(Failpoint::RenameAfterLeaseLost) {
            self.actions.push_back(Action::Check);
        }
        self.actions.push_back(Action::Rename { renames: renames.into(), attempt: Attempt::First });
    }

    /// Queues the deletion of `files`, in any order.
    pub(crate) fn delete_all(&mut self, files: impl IntoIterator<Item = DestinationFile>) {
        let files = VecDeque::from_iter(files);
        if !files.is_empty() {
            self.actions.extend([Action::Check, Action::Delete(files)]);
        }
    }

    /// Queues the replacement of the lease file with the current record.
    pub(crate) fn save_record(&mut self) {
        self.publish(DestinationFile::TableLease(self.epoch), self.record.encode());
    }

    /// Queues a renewal if it is due, and returns when this method must be called again.
    pub(crate) fn renew(&mut self, now: Time) -> Time {
        assert!(self.is_idle(), "a renewal follows the other queued changes");
        match self.renewal {
            Renewal::DueAt(due) if now < due => due,
            Renewal::DueAt(_) => {
                // Other runs cannot compare clocks with this node. They only see that the file
                // changes.
                self.record.renewals = self.record.renewals.wrapping_add(1);
                self.save_record();
                self.renewal = Renewal::Queued;
                now
            }
            // The interval begins when a renewal ends. Otherwise the renewals on a slow storage
            // would leave no time for other work.
            Renewal::Queued => {
                self.renewal = Renewal::DueAt(now + RENEWAL_INTERVAL);
                now + RENEWAL_INTERVAL
            }
        }
    }

    /// Returns whether the queued changes are a renewal.
    pub(crate) fn is_renewing(&self) -> bool {
        matches!(self.renewal, Renewal::Queued)
    }

    /// Queues the release of the table lease, after which another run may begin at once. `table`
    /// has the totals of the final table, or is `None` if the run has not finished the table.
    pub(crate) fn release(&mut self, table: Option<PartsSummary>) {
        self.record.is_released = true;
        self.record.table = table;
        self.save_record();
        // A worker that stages a part after this listing sees the release, and deletes its file.
        self.actions.push_back(Action::SweepUncommitted);
    }

    /// Returns whether all queued changes are made.
    pub(crate) fn is_idle(&self) -> bool {
        self.actions.is_empty()
    }

    /// Performs the next queued action, or one batch of its files. After an error that is not
    /// [repeatable](WriteError::is_repeatable), the table lease must not be used any more.
    pub(crate) fn step(&mut self, batches: Batches) -> Result<(), WriteError> {
        let mut action = self.actions.pop_front().expect("the table lease is not idle");
        let result = self.perform(&mut action, batches);
        if result.is_err() || action.has_files() {
            self.actions.push_front(action);
        }
        result
    }

    fn perform(&mut self, action: &mut Action, batches: Batches) -> Result<(), WriteError> {
        let storage = batches.environment().storage();
        match action {
            Action::Stage(files) => batches
                .run(files, &mut Vec::new(), |(file, content)| Ok(stage(storage, *file, content)?)),
            Action::Check => self.check(storage),
            Action::Rename { renames, attempt } => {
                let current = *attempt;
                let result =
                    batches.run(renames, &mut Vec::new(), |item| rename(storage, item, current));
                if result.is_err() {
                    *attempt = Attempt::Repeated;
                }
                // A missing source has counted as renamed, but a successor may have swept it. The
                // check takes the place of this action, which is complete.
                if current == Attempt::Repeated && renames.is_empty() {
                    self.actions.push_front(Action::Check);
                }
                result
            }
            Action::Delete(files) => {
                batches.run(files, &mut Vec::new(), |file| Ok(storage.delete(*file)?))
            }
            Action::Sweep => self.sweep(storage),
            Action::SweepUncommitted => {
                // Spare the files of higher epochs, because the next run may have begun already.
                let staged = list_staged(storage, self.epoch)?;
                self.actions.push_back(Action::Delete(staged));
                Ok(())
            }
            Action::Inherit(epochs) => Ok(self.inherit(storage, epochs)?),
        }
    }

    /// Deletes the files that this writer has staged for the next rename. The next writer deletes
    /// them anyway, but there may be no next writer.
    pub(crate) fn discard_staged(&self, storage: &dyn Storage) {
        for action in &self.actions {
            let Action::Rename { renames, .. } = action else { continue };
            for Rename { from, .. } in renames {
                if matches!(from, DestinationFile::Staged { .. }) && storage.delete(*from).is_err()
                {
                    return;
                }
            }
            return;
        }
    }

    /// Checks that no successor exists. It reads two files, because a listing of a directory takes
    /// longer with each part.
    ///
    /// The first successor creates the next table lease, and old leases are deleted in ascending
    /// order. So if the next lease is missing, and this lease is still there afterwards, the next
    /// lease has never existed.
    fn check(&self, storage: &dyn Storage) -> Result<(), WriteError> {
        if failpoints::is_active(Failpoint::DeposedWriterPublishes) {
            return Ok(());
        }
        if exists(storage, DestinationFile::TableLease(self.epoch + 1))? {
            return Err(WriteError::Deposed);
        }
        let stored =
            match read_json::<TableLeaseRecord>(storage, DestinationFile::TableLease(self.epoch)) {
                Err(StorageError::Missing) => None,
                result => result?,
            };
        // A writer that was paused before it acquired its table lease may have created the file
        // anew.
        let is_own = stored.is_some_and(|stored| {
            stored.run == self.record.run && stored.generation == self.record.generation
        });
        if is_own { Ok(()) } else { Err(WriteError::Deposed) }
    }

    fn sweep(&mut self, storage: &dyn Storage) -> Result<(), WriteError> {
        let prefix = DestinationFile::TABLE_LEASE_PREFIX;
        let mut leases = Contents::list(storage, prefix, IfForeign::Continue)?.leases;
        // Creating the file was no proof yet: while this writer was paused, others may have used
        // this epoch and swept its file away.
        if leases.pop() != Some(self.epoch) {
            return Err(WriteError::Deposed);
        }
        // The staged files are deleted before the old leases are read, because a paused writer
        // could still rename a staged file over its lease.
        let staged = list_staged(storage, self.epoch - 1)?;
        self.actions.extend([Action::Delete(staged), Action::Inherit(leases)]);
        Ok(())
    }

    fn inherit(&mut self, storage: &dyn Storage, epochs: &[u32]) -> Result<(), StorageError> {
        let files = epochs.iter().copied().map(DestinationFile::TableLease);
        for file in files.clone() {
            let Some(mut earlier) = read_json::<TableLeaseRecord>(storage, file)? else { continue };
            // A writer of any unfinished run may be paused before a deletion.
            let pending = &mut self.record.pending_deletions;
            if earlier.table.is_none() && !earlier.pending_deletions.is_subset(pending) {
                pending.append(&mut earlier.pending_deletions);
                self.save_record();
            }
            if earlier.run == self.record.run
                && earlier.first_epoch == self.record.first_epoch
                && earlier.progress() > self.record.progress()
            {
                self.record.is_released = earlier.table.is_some();
                self.record.table = earlier.table;
                self.record.summary = earlier.summary;
                self.record.path_rows = earlier.path_rows;
                self.record.missing_parts = earlier.missing_parts;
                self.record.settings = earlier.settings;
                self.save_record();
            }
        }
        // Each table lease has an action of its own, because `check` relies on their order.
        self.actions.extend(files.map(|file| Action::Delete([file].into())));
        Ok(())
    }
}

/// Lists the files that were staged under the table leases up to `epoch_max`.
fn list_staged(
    storage: &dyn Storage,
    epoch_max: u32,
) -> Result<VecDeque<DestinationFile>, StorageError> {
    let staged = Contents::list(storage, "_staged-", IfForeign::Continue)?.staged;
    Ok(staged.into_iter().filter(|(epoch, _)| *epoch <= epoch_max).map(|(_, file)| file).collect())
}

fn exists(storage: &dyn Storage, file: DestinationFile) -> Result<bool, StorageError> {
    match storage.read(file, ByteRange { offset: 0, length: 1 }) {
        Err(StorageError::Missing) => Ok(false),
        // S3 answers 403 for a missing object if a policy allows listing only some prefixes.
        Err(StorageError::Denied(_)) => {
            Ok(storage.list(&file.to_string())?.next().transpose()?.is_some())
        }
        result => result.map(|_| true),
    }
}

/// Writes a staged file. Only this writer uses its name, so an existing file is from an attempt
/// that has seemed to fail.
fn stage(storage: &dyn Storage, file: DestinationFile, content: &[u8]) -> Result<(), StorageError> {
    match storage.create(file, content) {
        Err(StorageError::Exists) => {}
        result => return result,
    }
    match storage.read(file, ByteRange { offset: 0, length: content.len() as u64 + 1 }) {
        Ok(stored) if stored == content => return Ok(()),
        Ok(_) => storage.delete(file)?,
        // S3 also reports a conflict with a write that is still in progress, and then fails.
        Err(StorageError::Missing) => {}
        Err(error) => return Err(error),
    }
    storage.create(file, content)
}

fn rename(storage: &dyn Storage, rename: &Rename, attempt: Attempt) -> Result<(), WriteError> {
    let may_be_done = attempt == Attempt::Repeated;
    match storage.rename(rename.from, rename.to) {
        Err(StorageError::Missing) if may_be_done && exists(storage, rename.to)? => Ok(()),
        // A successor has swept the staged file since the check. This is the fence.
        Err(StorageError::Missing) => Err(WriteError::Deposed),
        result => Ok(result?),
    }
}
