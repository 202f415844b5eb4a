//! Checks of the files that jobs write. Each file is committed with enough replicas (guarantee P3).
//! The parts of a job have exactly one correct row per input (P7), and a readable input gets no
//! error row (P19).

use std::collections::BTreeSet;

use dlc_messages::client::JobStatus;
use dlc_messages::log::{Change, LogCommand};
use dlc_messages::results::{ResultSummary, page_name, stored_parts_prefix};
use dlc_messages::scheduler::JobCommand;
use dlc_messages::scheduler::splits::SplitContent;
use dlc_messages::scheduler::writer::WriterEvent;
use dlc_raft::{Entry, Payload};
use dlc_scheduler::state::Job;
use dlc_types::encoding::stored::Stored as _;
use dlc_types::row::Row;
use dlc_types::{FileName, JobId, REPLICAS, UploadedFile};

use crate::event_loop::Sim;
use crate::network::HostId;
use crate::parts::read_part;
use crate::runners::FAULTY_TASKS;
use crate::{shares, web};

impl Sim {
    /// Checks an `entry` when the first node applies it, and records which rows it drops.
    pub fn check_job_entry(&mut self, entry: &Entry) {
        let Payload::Command(bytes) = &entry.payload else { return };
        let change = LogCommand::from_stored(bytes).expect("a command").change;
        let Change::Job(command) = change else { return };
        match command {
            JobCommand::AddSplits(splits) => {
                for split in splits {
                    match split.content {
                        SplitContent::Page { file, .. } => self.check_job_file_durability(file),
                        SplitContent::Shard(_) => self.count("splits without a page"),
                    }
                }
            }
            JobCommand::Completed { summary, .. } => self.check_job_file_durability(summary),
            JobCommand::CommitPart(part) => {
                self.check_job_file_durability(part.kind.is_in_sdfs().then_some(part.file));
                self.pass_crash_point();
            }
            JobCommand::DropHeldRows { job, .. } => self.record_loss(job, "losses of held rows"),
            JobCommand::DropRows { job, .. } => {
                self.devices.has_dropped_part = true;
                self.record_loss(job, "losses of a part in SDFS");
            }
            JobCommand::Writer { job, event: WriterEvent::Lost(_), .. } => {
                self.record_loss(job, "losses of a staged part");
            }
            JobCommand::Writer { job, event: WriterEvent::Closed(table), .. }
                if table.as_ref().is_none_or(|table| table.run.is_none()) =>
            {
                self.record_loss(job, "abandoned runs");
            }
            _ => {}
        }
    }

    fn record_loss(&mut self, job: JobId, counter: &'static str) {
        self.count(counter);
        self.devices.jobs_with_losses.insert(job);
    }

    /// Checks that a job's file, when its log entry is first applied, is synced to half of the
    /// members or to [`REPLICAS`] disks, whichever is fewer (guarantee P3).
    fn check_job_file_durability(&mut self, file: Option<UploadedFile>) {
        let Some(UploadedFile { blob, .. }) = file else { return };
        self.count("files of jobs committed");
        let started = self.devices.pushed_at[&blob.id];
        if self.checker.replicas_lost_at.iter().any(|at| *at >= started) {
            return;
        }
        let members = self.checker.smallest_leader_view(started, self.now).unwrap_or(1);
        let required = members.div_ceil(2).min(REPLICAS);
        let hosts = self.hosts.iter();
        let replicas =
            hosts.filter(|host| host.disk.has_intact_replica(blob.id, blob.digest)).count();
        if replicas < required {
            let name = blob.name;
            let message = format!("{name} was committed with {replicas} of {required} replicas");
            self.report_violation("P3", message);
        }
    }

    /// Checks that an ended job has exactly one correct row per input (guarantee P7), according to
    /// the state of `leader`.
    pub fn find_result_error(&self, leader: HostId, job: JobId) -> Result<(), String> {
        let state = self.hosts[leader].process().expect("the leader runs").node.state();
        let record = state.jobs.job(job).expect("the job is in the history");
        if record.spec.parts().is_some() {
            return self.find_parts_error(leader, record);
        }
        let summary =
            ResultSummary::from_stored(&self.read_stored(leader, &FileName::for_job_results(job))?)
                .map_err(|error| format!("{job}.csv: {error}"))?;
        let mut rows = Vec::new();
        for name in state.catalog.names_with_prefix(&stored_parts_prefix(job), None) {
            let part = read_part(self.read_stored(leader, name)?, &record.spec.output);
            rows.extend(part.map_err(|error| format!("{name}: {error}"))?);
        }
        let found = rows.len() as u64;
        let inputs = if record.spec.dataset.starts_with(shares::ROOT) {
            record.spec.limit.map_or(u64::MAX, u64::from).min(shares::FILES.into())
        } else {
            record.total
        };
        if found != record.row_count || found != summary.rows {
            return Err(format!("job {job} has {found} rows for {inputs} inputs: {summary:?}"));
        }
        // Only a scripted device is faulty for long enough to fail a job.
        let may_fail = self.shares.was_unusable
            || self.counter(FAULTY_TASKS) > 0 && self.model_loads.is_scripted()
            || self.endpoints.has_refused();
        if record.status(true) == JobStatus::Failed && !may_fail {
            return Err(format!("job {job} has failed, although its directory was always there"));
        }
        if state.catalog.has_been_put(&page_name(job, 0)) {
            return Err(format!("the pages of job {job}, or their tombstones, outlive it"));
        }
        let files = BTreeSet::from_iter(rows.iter().map(|row| &row.file));
        if [shares::SHARDS, web::LIST].contains(&&*record.spec.dataset) && files.len() < rows.len()
        {
            return Err(format!("job {job} has listed a member of a shard twice"));
        }
        let inputs = Some(inputs).filter(|_| !record.is_aborted());
        test_checkers::rows::check(&rows, inputs, |row| self.is_correct(record, row))
            .map_err(|problem| format!("job {job} {problem}"))
    }

    /// Reads a file of the leader's catalog from any disk that has it.
    fn read_stored(&self, leader: HostId, name: &FileName) -> Result<Vec<u8>, String> {
        let catalog = &self.hosts[leader].process().expect("the leader runs").node.state().catalog;
        let blob = &catalog.newest(name).ok_or_else(|| format!("{name} is missing"))?.blob;
        let disks = self.hosts.iter().map(|host| &host.disk);
        let mut holders = disks.filter(|disk| disk.has_intact_replica(blob.id, blob.digest));
        let replica = holders.find_map(|disk| disk.blob(blob.id));
        replica
            .map(|replica| replica.bytes.to_vec())
            .ok_or_else(|| format!("{name} cannot be read"))
    }

    fn is_correct(&self, job: &Job, Row { index, file, truth, outcome, .. }: &Row) -> bool {
        if job.spec.dataset.starts_with(shares::ROOT) {
            let Some(number) = shares::file_number(file) else { return false };
            let is_unordered = job.spec.dataset != shares::ROOT && job.spec.limit.is_none();
            return (number == *index || is_unordered)
                && *truth == Some(shares::truth(number))
                && (self.poison.explains_shared_row(*index, outcome)
                    || web::explains_row(job, number, outcome)
                    || self.shares.is_correct(job.id, number, outcome));
        }
        let list = &self.checker.inputs[&(job.id, job.submitted)];
        let input = &list.files[*index as usize];
        format!("{}{file}", list.prefix) == input.name.as_str()
            && truth.as_deref() == list.truths.get(*index as usize).and_then(Option::as_deref)
            && *outcome == self.poison.expected_row(input.digest)
    }
}
