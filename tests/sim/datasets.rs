//! An uploaded dataset that clients replace and delete while jobs run on it.
//!
//! Uploads overlap in time and in their file names, and some are interrupted. The inputs of every
//! job must be exactly one complete upload (P7), and the last upload must survive (P11).

use std::time::Duration;

use dlc_messages::client::{Refusal, Reply, Request};
use dlc_messages::datasets::{DatasetCommand, DatasetEntry, DatasetUpload};
use dlc_types::{BlobId, FileName, RequestId, Rng, Time};

use crate::event_loop::Sim;
use crate::network::HostId;
use crate::workload::{HEAL_AT, Operation};

const NAME: &str = "photos";
/// The number of file names that the uploads choose from.
const FILE_COUNT: u64 = 16;
/// Maximum number of files in an `Append`. Real batches are larger, which would hide their
/// boundaries.
const BATCH_FILES_MAX: u64 = 5;
/// Maximum number of times that a client sends a request that gets no answer.
const ATTEMPTS_MAX: u32 = 3;

/// A command that changes the dataset.
#[derive(Clone, Debug)]
pub enum DatasetOperation {
    /// `upload_data` of the files with these numbers.
    Upload { first: u64, end: u64, is_interrupted: bool },
    /// `delete --dataset`
    Delete,
}

/// What the clients have done to the dataset.
#[derive(Default)]
pub struct DatasetHistory {
    uploads: Vec<Upload>,
    has_deletes: bool,
}

struct Upload {
    id: DatasetUpload,
    began: Time,
    /// The numbers of the files that are still to append.
    remaining: std::ops::Range<u64>,
    /// Whether the client exits instead of committing the upload.
    is_interrupted: bool,
    /// The appended files, each with its number.
    files: Vec<(u64, DatasetEntry)>,
    is_commit_sent: bool,
    acknowledged: Option<Time>,
}

impl Upload {
    /// Returns whether the upload is complete, and has exactly these files and labels.
    fn is(&self, files: impl Iterator<Item = DatasetEntry>) -> bool {
        self.is_commit_sent && self.files.iter().map(|(_, entry)| entry.clone()).eq(files)
    }
}

/// Generates uploads, each of which a job or a deletion may follow closely.
pub fn operations(rng: &mut Rng) -> Vec<(Duration, Operation)> {
    let mut operations = Vec::new();
    for _ in 0..2 + rng.below(4) {
        let at = rng.duration_between(Duration::from_secs(9), HEAL_AT - Duration::from_secs(5));
        let first = rng.below(FILE_COUNT / 2);
        let end = first + 1 + rng.below(FILE_COUNT / 2);
        let upload = DatasetOperation::Upload { first, end, is_interrupted: rng.chance(25) };
        operations.push((at, Operation::Dataset(upload)));
        if rng.chance(20) {
            // A concurrent upload.
            let upload = DatasetOperation::Upload { first: 0, end, is_interrupted: false };
            operations.push((at + soon(rng), Operation::Dataset(upload)));
        }
        if rng.chance(20) {
            operations.push((at + soon(rng), Operation::Dataset(DatasetOperation::Delete)));
        }
        if rng.chance(60) {
            let batch = 1 + rng.below(4) as u32;
            operations.push((at + soon(rng), Operation::Infer(NAME.into(), batch, 1)));
        }
    }
    operations
}

/// Draws a delay that may end before, during or after the steps of an upload.
fn soon(rng: &mut Rng) -> Duration {
    let longest = Duration::from_millis([20, 200, 2_000][rng.below(3) as usize]);
    rng.duration_between(Duration::ZERO, longest)
}

fn dataset_name() -> FileName {
    FileName::new(NAME).expect("valid name")
}

fn file_name(number: u64) -> FileName {
    FileName::new(&format!("{NAME}/{number}.png")).expect("valid name")
}

impl Sim {
    pub fn change_dataset(&mut self, operation: DatasetOperation) {
        let DatasetOperation::Upload { first, end, is_interrupted } = operation else {
            self.count_started("delete --dataset");
            self.clients.dataset.has_deletes = true;
            self.expect_deleted_files();
            let delete = DatasetCommand::Delete(dataset_name());
            return self.send_step(delete, |sim| sim.count_succeeded("delete --dataset"));
        };
        self.count_started("upload_data DIR");
        let upload = DatasetUpload { name: dataset_name(), id: self.next_request_id() };
        let index = self.clients.dataset.uploads.len();
        self.clients.dataset.uploads.push(Upload {
            id: upload.clone(),
            began: self.now,
            remaining: first..end,
            is_interrupted,
            files: Vec::new(),
            is_commit_sent: false,
            acknowledged: None,
        });
        let begin = DatasetCommand::Begin { upload, is_prefixed: true, origin: None };
        self.send_step(begin, move |sim| sim.continue_upload(index));
    }

    /// Stores the next batch of the upload at `index`, or commits the upload.
    fn continue_upload(&mut self, index: usize) {
        let count = 1 + self.streams.workload.below(BATCH_FILES_MAX) as usize;
        let uploads = &mut self.clients.dataset.uploads;
        let numbers: Vec<u64> = uploads[index].remaining.by_ref().take(count).collect();
        if numbers.is_empty() {
            return self.commit_upload(index);
        }
        // Like `upload_data`, skip files that an earlier upload has stored.
        let stored = |number: &u64| {
            let mut files = uploads.iter().rev().flat_map(|upload| &upload.files);
            files.find(|(other, _)| other == number).map(|(_, entry)| entry.blob)
        };
        let stored: Option<Vec<BlobId>> = numbers.iter().map(stored).collect();
        if let Some(blobs) = stored.filter(|_| self.streams.workload.chance(50)) {
            return self.append_files(index, numbers, blobs);
        }
        let Some(host) = self.random_member() else { return };
        let files =
            numbers.iter().map(|number| self.generate_content(file_name(*number), 200)).collect();
        self.put(
            host,
            files,
            Box::new(move |sim, receipts| {
                if let Some(receipts) = receipts {
                    let blobs = receipts.iter().map(|receipt| receipt.blob.id).collect();
                    sim.append_files(index, numbers, blobs);
                }
            }),
        );
    }

    fn append_files(&mut self, index: usize, numbers: Vec<u64>, blobs: Vec<BlobId>) {
        // Each upload has its own labels.
        let entry = |(number, blob): (&u64, BlobId)| DatasetEntry {
            blob,
            truth: (number % 4 > 0).then(|| format!("{index}-{}", number % 2)),
            original: None,
        };
        let files: Vec<DatasetEntry> = numbers.iter().zip(blobs).map(entry).collect();
        let upload = &mut self.clients.dataset.uploads[index];
        let offset = upload.files.len();
        upload.files.extend(numbers.into_iter().zip(files.clone()));
        let append = DatasetCommand::Append { upload: upload.id.clone(), offset, files };
        self.send_step(append, move |sim| sim.continue_upload(index));
    }

    fn commit_upload(&mut self, index: usize) {
        let upload = &mut self.clients.dataset.uploads[index];
        if upload.is_interrupted {
            return;
        }
        upload.is_commit_sent = true;
        let total = upload.files.len();
        let commit = DatasetCommand::Commit {
            upload: upload.id.clone(),
            total,
            labelled_files: 0,
            skipped: Default::default(),
        };
        self.expect_deleted_files();
        self.send_step(commit, move |sim| {
            sim.count_succeeded("upload_data DIR");
            sim.clients.dataset.uploads[index].acknowledged = Some(sim.now);
        });
    }

    /// Tells the files' histories that any of them may be deleted from now on.
    fn expect_deleted_files(&mut self) {
        for number in 0..FILE_COUNT {
            self.clients.histories.begin_delete(self.now, &file_name(number));
        }
    }

    /// Sends `command`, and calls `on_success` unless it is refused or never answered.
    pub fn send_step(
        &mut self,
        command: DatasetCommand,
        on_success: impl FnOnce(&mut Sim) + 'static,
    ) {
        let id = self.next_request_id();
        self.send_attempt(id, command, 1, Box::new(on_success));
    }

    fn send_attempt(
        &mut self,
        id: RequestId,
        command: DatasetCommand,
        attempt: u32,
        on_success: Box<dyn FnOnce(&mut Sim)>,
    ) {
        let Some(host) = self.random_member() else { return };
        let request = Request::Change(id, command.clone().into());
        self.send_request(host, request, move |sim, reply| match reply {
            Some(Reply::Done | Reply::Deleted(_)) => on_success(sim),
            Some(Reply::Refused(Refusal::Dataset(_))) => sim.count("dataset changes refused"),
            Some(Reply::Refused(Refusal::ProtocolViolation)) => {
                sim.report_violation("P4", format!("{command:?} does not fit its draft"));
            }
            None | Some(Reply::Refused(Refusal::NoQuorum(_))) if attempt < ATTEMPTS_MAX => {
                sim.send_attempt(id, command, attempt + 1, on_success);
            }
            _ => {}
        });
    }

    /// Checks that each job on the dataset has the files and labels of exactly one complete upload
    /// (guarantee P7).
    pub fn check_dataset_jobs(&self, leader: HostId) -> Result<(), String> {
        let history = &self.clients.dataset;
        let state = self.hosts[leader].process().expect("the leader runs").node.state();
        for job in state.jobs.jobs().filter(|job| job.spec.dataset == NAME) {
            let inputs = &self.checker.inputs[&(job.id, job.submitted)];
            let entry = |index: usize| DatasetEntry {
                blob: inputs.files[index].id,
                truth: inputs.truths.get(index).and_then(Option::as_deref).map(String::from),
                original: None,
            };
            let is_upload = |upload: &Upload| upload.is((0..inputs.files.len()).map(entry));
            if !history.uploads.iter().any(is_upload) {
                return Err(format!("job {} has no complete upload: {inputs:?}", job.id));
            }
        }
        Ok(())
    }

    /// Checks that the final dataset is a complete upload, and that no later upload was
    /// acknowledged (guarantee P11).
    pub fn check_final_dataset(&self, leader: HostId) -> Result<(), String> {
        let history = &self.clients.dataset;
        let state = self.hosts[leader].process().expect("the leader runs").node.state();
        let mut acknowledged =
            history.uploads.iter().filter(|upload| upload.acknowledged.is_some());
        let Ok(Some(dataset)) = state.datasets.find(NAME) else {
            let is_lost = acknowledged.next().is_some() && !history.has_deletes;
            return if is_lost { Err(format!("dataset {NAME} is lost")) } else { Ok(()) };
        };
        let entry = |(index, blob): (usize, &BlobId)| DatasetEntry {
            blob: *blob,
            truth: dataset.truth(index).map(|truth| truth.to_string()),
            original: None,
        };
        let mut uploads = history.uploads.iter().filter(|upload| upload.id.id == dataset.upload);
        let upload = uploads.find(|upload| upload.is(dataset.blobs.iter().enumerate().map(entry)));
        let upload = upload.ok_or_else(|| format!("{NAME} is no complete upload: {dataset:?}"))?;
        if acknowledged.any(|later| upload.acknowledged.is_some_and(|at| at < later.began)) {
            return Err(format!("dataset {NAME} is an upload that a later one has replaced"));
        }
        Ok(())
    }
}
