//! The right to change a destination, and the fence that keeps earlier writers out.
//!
//! A *destination* is the directory or bucket prefix of a job's output table (`--out DIR/`). A
//! *part* is one Parquet file of the table. Each job that writes to the table is a *run*. The
//! *writer* is the node that manages the table for the job. To *stage* a file is to write it under
//! a temporary name.
//!
//! A writer acquires the lease by creating the lease file with the next number (*epoch*), which
//! only one writer can do. It changes a file in three steps, and its successor begins with two:
//!
//! | the writer | its successor |
//! |---|---|
//! | 1. stages the content under a name of its own | 1. creates the next lease |
//! | 2. checks that its lease is the highest | 2. deletes all staged files |
//! | 3. renames the staged file | |
//!
//! Whenever the writer is paused, either its check fails, or the successor has deleted what it
//! would rename. So safety needs no clock: the lease's time only decides when a successor may
//! begin.
//!
//! For a new part, a worker makes the first step. The same fence holds, because the writer checks
//! its lease only after it has read the staged file.
//!
//! A writer may record more progress in its lease file until its successor has deleted the staged
//! files. So the successor reads the old lease again afterwards, and deletes it only once its own
//! lease has that progress.
//!
//! Deletions are not fenced. That is safe because the name of a deleted file is never used again,
//! and its content is never needed again.

use std::collections::VecDeque;
use std::time::Duration;

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::parts::{DestinationFile, PartName, PartsSummary, RunSummary};
use dlc_protocol::types::Time;
use serde::{Deserialize, Serialize};

use crate::contents::{Contents, IfForeign, read_json};
use crate::environment::{Rename, Storage, StorageError};
use crate::error::WriteError;
use crate::settings::Settings;

/// How often the lease is renewed. A second job that waits for the lease to expire fails as soon as
/// it sees a renewal, provided that the lease has `is_confirmed` set.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(4);
/// Another run may take over a lease that it has seen unchanged for this long.
pub(crate) const LEASE_TIME: Duration = Duration::from_secs(30);

/// The content of a lease file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LeaseRecord {
    /// The unique id of the run (the job) that holds the lease. All its writers share this id.
    pub(crate) run: String,
    pub(crate) job: u64,
    /// The number of writer assignments of the job, up to and including this holder's.
    pub(crate) generation: u32,
    /// The number of the job's first lease of the table. The files of earlier jobs have lower
    /// numbers.
    pub(crate) first_epoch: u32,
    pub(crate) renewals: u64,
    /// Whether the writer has seen in the Raft log that its job has opened the table. Until then,
    /// the writer may be cut off from the log, and working for a job that has already ended.
    pub(crate) is_confirmed: bool,
    pub(crate) is_released: bool,
    /// The totals of the final table. Set once the run has ended, so that none of its writers
    /// starts again.
    pub(crate) table: Option<PartsSummary>,
    pub(crate) settings: Settings,
    pub(crate) removed: Removals,
    /// The counts of a completed run. Set once the run has made the table match its dataset.
    pub(crate) summary: Option<RunSummary>,
}

/// What a run has copied so far to `_removed/`, the backup of the results that it removes from the
/// table. The lease records this, so that the next writer neither copies results twice nor loses
/// their count.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Removals {
    pub(crate) results: u64,
    pub(crate) files: u32,
    /// The Parquet file whose results were most recently copied to `_removed/`.
    pub(crate) last_part: Option<PartName>,
    /// The number of rows that `last_part` had when its removed results were backed up to
    /// `_removed/`. While the number is unchanged, a writer does not repeat that backup. The file's
    /// name is not enough, because a run with `--append` may remove results from one file twice.
    #[serde(default)]
    pub(crate) last_part_rows: u64,
}

impl LeaseRecord {
    /// Reads the newest valid lease among the lease files with the sorted numbers `leases`. An
    /// incomplete file is safe to skip, because its writer has done nothing under that lease.
    pub(crate) fn read_latest(
        storage: &dyn Storage,
        leases: &[u32],
    ) -> Result<Option<LeaseRecord>, StorageError> {
        for epoch in leases.iter().rev() {
            if let Some(record) = read_json(storage, DestinationFile::Lease(*epoch))? {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Returns a key that orders the lease records of one run by how far the run has come.
    fn progress(&self) -> impl Ord + use<> {
        let has_baseline = self.settings.baseline_results.is_some();
        (self.table.is_some(), self.summary.is_some(), self.removed.files, has_baseline)
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a lease is valid JSON")
    }
}

/// One access to the output directory.
enum Action {
    /// Writes content under a temporary name.
    Stage(DestinationFile, Vec<u8>),
    /// Fails unless this lease file has the highest number.
    Check,
    /// Gives temporary files their final names. The renames are independent, and may have any
    /// order.
    Rename(Vec<Rename>),
    Delete(DestinationFile),
    /// Queues the deletion of the temporary files from earlier leases.
    Sweep,
    /// Queues the deletion of the Parquet files that workers have left under temporary names, and
    /// that the Raft log has never committed.
    SweepUncommitted,
    /// Reads the older lease files with these numbers, and queues their deletion. If a file records
    /// more progress of this run, such as its final summary, copies that progress into this lease.
    Inherit(Vec<u32>),
}

/// An acquired lease (an expiring lock) on an output table, and the queue of file operations that
/// its holder has yet to carry out.
pub(crate) struct Lease {
    pub(crate) epoch: u32,
    pub(crate) record: LeaseRecord,
    renew_at: Time,
    staged_count: u32,
    /// The last temporary file that was written, which is deleted after a failure.
    staged: Option<DestinationFile>,
    actions: VecDeque<Action>,
}

impl Lease {
    /// Creates the lease file with the number `epoch`, and queues the steps that lock out earlier
    /// holders. Returns `None` if another writer was faster.
    pub(crate) fn acquire(
        storage: &dyn Storage,
        epoch: u32,
        record: LeaseRecord,
    ) -> Result<Option<Lease>, StorageError> {
        match storage.create(DestinationFile::Lease(epoch), &record.encode()) {
            Err(StorageError::Exists) => return Ok(None),
            result => result?,
        }
        // Creating the file is no proof yet: while this writer was paused, others may have used
        // this epoch and swept its file away.
        let actions = [Action::Check, Action::Sweep].into();
        // The first renewal is due at once, so that a missing file permission shows early.
        Ok(Some(Lease { epoch, record, renew_at: Time(0), staged_count: 0, staged: None, actions }))
    }

    /// Queues the atomic replacement of `file`.
    pub(crate) fn publish(&mut self, file: DestinationFile, content: Vec<u8>) {
        self.staged_count += 1;
        let staged = DestinationFile::Staged { epoch: self.epoch, sequence: self.staged_count };
        let rename = Action::Rename(vec![Rename { from: staged, to: file }]);
        self.actions.extend([Action::Stage(staged, content), Action::Check, rename]);
    }

    /// Queues the `renames` of temporary files that workers have written, and that this node has
    /// read.
    pub(crate) fn publish_staged(&mut self, renames: Vec<Rename>) {
        if !failpoints::is_active(Failpoint::RenameAfterLeaseLost) {
            self.actions.push_back(Action::Check);
        }
        self.actions.push_back(Action::Rename(renames));
    }

    /// Queues the deletion of `file`.
    pub(crate) fn delete(&mut self, file: DestinationFile) {
        self.actions.extend([Action::Check, Action::Delete(file)]);
    }

    /// Queues the replacement of the lease file with the current record.
    pub(crate) fn save_record(&mut self) {
        self.publish(DestinationFile::Lease(self.epoch), self.record.encode());
    }

    /// Queues a renewal if it is due, and returns the time of the next renewal.
    pub(crate) fn renew(&mut self, now: Time) -> Time {
        if self.renew_at <= now {
            self.renew_at = now + RENEWAL_INTERVAL;
            // Other runs cannot compare clocks with this node. They only see that the file changes.
            self.record.renewals = self.record.renewals.wrapping_add(1);
            self.save_record();
        }
        self.renew_at
    }

    /// Queues the release of the lease, after which another run may begin at once. `table` has the
    /// totals of the final table, or is `None` if the run has not finished the table.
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

    /// Performs the next queued action. After an error, the lease must not be used any more.
    pub(crate) fn step(&mut self, storage: &dyn Storage) -> Result<(), WriteError> {
        // This is false only if the simulator injects a bug.
        let is_fenced = !failpoints::is_active(Failpoint::DeposedWriterPublishes);
        let result = match self.actions.pop_front() {
            Some(Action::Stage(file, content)) => {
                self.staged = Some(file);
                Ok(storage.create(file, &content)?)
            }
            Some(Action::Check) if is_fenced => self.check(storage),
            Some(Action::Rename(renames)) => match storage.rename_all(&renames) {
                // A successor has swept the staged file since the check. This is the fence.
                Err(StorageError::Missing) => Err(WriteError::Deposed),
                result => Ok(result?),
            },
            Some(Action::Delete(file)) => Ok(storage.delete(file)?),
            Some(Action::Sweep) => Ok(self.sweep(storage)?),
            Some(Action::SweepUncommitted) => Ok(self.sweep_uncommitted(storage)?),
            Some(Action::Inherit(epochs)) => Ok(self.inherit(storage, &epochs)?),
            Some(Action::Check) | None => Ok(()),
        };
        if result.is_err()
            && let Some(staged) = self.staged.take()
        {
            // The next writer deletes it anyway, but there may be none.
            let _ = storage.delete(staged);
        }
        result
    }

    fn check(&self, storage: &dyn Storage) -> Result<(), WriteError> {
        let contents = Contents::list(storage, DestinationFile::LEASE_PREFIX, IfForeign::Continue)?;
        if contents.leases.last() == Some(&self.epoch) { Ok(()) } else { Err(WriteError::Deposed) }
    }

    fn sweep(&mut self, storage: &dyn Storage) -> Result<(), StorageError> {
        let Contents { staged, leases, .. } = Contents::list(storage, "_", IfForeign::Continue)?;
        // The staged files are deleted before the old leases are read, because a paused writer
        // could still rename a staged file over its lease.
        let older = staged.into_iter().filter(|(epoch, _)| *epoch < self.epoch);
        self.actions.extend(older.map(|(_, file)| Action::Delete(file)));
        let epochs = leases.into_iter().filter(|epoch| *epoch < self.epoch).collect();
        self.actions.push_back(Action::Inherit(epochs));
        Ok(())
    }

    fn sweep_uncommitted(&mut self, storage: &dyn Storage) -> Result<(), StorageError> {
        let staged = Contents::list(storage, "_staged-", IfForeign::Continue)?.staged;
        // Spare the files of higher epochs, because the next run may have begun already.
        let own = staged.into_iter().filter(|(epoch, _)| *epoch <= self.epoch);
        self.actions.extend(own.map(|(_, file)| Action::Delete(file)));
        Ok(())
    }

    fn inherit(&mut self, storage: &dyn Storage, epochs: &[u32]) -> Result<(), StorageError> {
        let files = epochs.iter().copied().map(DestinationFile::Lease);
        for file in files.clone() {
            if let Some(earlier) = read_json::<LeaseRecord>(storage, file)?
                && earlier.run == self.record.run
                && earlier.first_epoch == self.record.first_epoch
                && earlier.progress() > self.record.progress()
            {
                self.record.is_released = earlier.table.is_some();
                self.record.table = earlier.table;
                self.record.summary = earlier.summary;
                self.record.removed = earlier.removed;
                self.record.settings.baseline_results = earlier.settings.baseline_results;
                self.record.settings.dataset_format = earlier.settings.dataset_format;
                self.save_record();
            }
        }
        self.actions.extend(files.map(Action::Delete));
        Ok(())
    }
}
