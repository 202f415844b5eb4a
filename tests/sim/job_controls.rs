//! The job control commands `pause`, `resume`, `cancel` and `weight`, and their visibility.
//!
//! After an acknowledged command, `job_info` and `job_stats` must reflect it until a client starts
//! another one for that job. A cancelled job stays cancelled and gains no rows. `convergence`
//! checks that jobs finish and that their rows are correct.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_messages::client::{JobInfo, JobStats, JobStatus, Refusal, Reply, Request};
use dlc_messages::scheduler::{JobCommand, JobControl};
use dlc_types::{JobId, Rng};

use crate::event_loop::Sim;
use crate::network::HostId;

/// The control commands issued for one job.
#[derive(Clone, Copy, Default)]
struct JobControls {
    started: u64,
    /// The number of commands that may still take effect. An unanswered command may do so at any
    /// time.
    in_flight: u64,
    /// Whether no other command was in flight when the last one started.
    is_alone: bool,
    /// The last command, if its effect is certain: it was acknowledged and overlapped no other.
    settled: Option<JobControl>,
    /// The job's row count when it was cancelled.
    rows: Option<u64>,
}

/// The control commands issued for all jobs.
#[derive(Clone, Default)]
pub struct ControlHistory(BTreeMap<JobId, JobControls>);

impl ControlHistory {
    fn begin(&mut self, job: JobId) -> u64 {
        let controls = self.0.entry(job).or_default();
        controls.started += 1;
        controls.is_alone = controls.in_flight == 0;
        controls.in_flight += 1;
        if controls.settled != Some(JobControl::Cancel) {
            controls.settled = None;
        }
        controls.started
    }

    fn end(&mut self, job: JobId, sequence: u64, control: JobControl) {
        let controls = self.0.entry(job).or_default();
        controls.in_flight -= 1;
        let is_alone = controls.started == sequence && controls.is_alone;
        if is_alone && controls.settled != Some(JobControl::Cancel) || control == JobControl::Cancel
        {
            controls.settled = Some(control);
        }
    }

    /// Records that a command was refused and will not take effect.
    fn refuse(&mut self, job: JobId) {
        self.0.entry(job).or_default().in_flight -= 1;
    }

    /// The command that a response must reflect. `before` is the state when the request was sent.
    fn settled(&self, before: &ControlHistory, job: JobId) -> Option<JobControl> {
        let before = before.0.get(&job)?;
        let now = self.0.get(&job)?;
        let is_unchanged =
            before.started == now.started || before.settled == Some(JobControl::Cancel);
        before.settled.filter(|_| is_unchanged)
    }

    /// Returns an error message if a `job_info` response contradicts the last command.
    pub fn find_info_error(&self, before: &ControlHistory, info: &JobInfo) -> Option<String> {
        let settled = self.settled(before, info.job)?;
        let is_consistent = match settled {
            JobControl::Cancel => info.status == JobStatus::Cancelled,
            // The tasks that were running may have been the last ones.
            JobControl::Pause => {
                matches!(info.status, JobStatus::Paused | JobStatus::Completed | JobStatus::Failed)
            }
            JobControl::Resume => !matches!(info.status, JobStatus::Paused | JobStatus::Cancelled),
            JobControl::Weight(_) => info.status != JobStatus::Cancelled,
        };
        let job = info.job;
        let status = info.status;
        (!is_consistent).then(|| format!("job {job} is {status:?} after {settled:?}"))
    }

    /// Returns an error message if `job_stats` shows that a cancelled job's row count has changed.
    pub fn find_stats_error(
        &mut self,
        before: &ControlHistory,
        stats: &JobStats,
        may_fall: bool,
    ) -> Option<String> {
        if self.settled(before, stats.job)? != JobControl::Cancel {
            return None;
        }
        let rows = &mut self.0.get_mut(&stats.job)?.rows;
        let first = *rows.get_or_insert(stats.count);
        let job = stats.job;
        let count = stats.count;
        (count > first || count < first && !may_fall)
            .then(|| format!("the cancelled job {job} has {count} rows, not {first}"))
    }
}

pub fn random_control(rng: &mut Rng) -> JobControl {
    match rng.below(10) {
        0 => JobControl::Cancel,
        1..4 => JobControl::Pause,
        4..7 => JobControl::Resume,
        _ => JobControl::Weight(1 + rng.below(9) as u32),
    }
}

impl Sim {
    /// Sends `control` for one of the submitted jobs.
    pub fn control_random_job(&mut self, host: HostId, pick: u64, control: JobControl) {
        let jobs = &self.clients.jobs;
        if let Some((job, _)) = jobs.get((pick % jobs.len().max(1) as u64) as usize) {
            self.control_job(host, *job, control, |_| {});
        }
    }

    /// Resumes every submitted job.
    pub fn resume_all(&mut self) {
        let jobs: Vec<JobId> = self.clients.jobs.iter().map(|(job, _)| *job).collect();
        jobs.into_iter().for_each(|job| self.resume_job(job));
    }

    /// Resumes a job, retrying until the request is answered.
    fn resume_job(&mut self, job: JobId) {
        let retry = move |sim: &mut Sim| {
            sim.after(Duration::from_millis(500), move |sim| sim.resume_job(job));
        };
        match self.random_member() {
            Some(host) => self.control_job(host, job, JobControl::Resume, retry),
            None => retry(self),
        }
    }

    fn control_job(
        &mut self,
        host: HostId,
        job: JobId,
        control: JobControl,
        on_unanswered: impl Fn(&mut Sim) + 'static,
    ) {
        let command = match control {
            JobControl::Pause => "pause",
            JobControl::Resume => "resume",
            JobControl::Cancel => "cancel",
            JobControl::Weight(_) => "weight",
        };
        self.count_started(command);
        let sequence = self.clients.controls.begin(job);
        let request = JobCommand::Control { job, control }.into();
        let request = Request::Change(self.next_request_id(), request);
        self.send_request(host, request, move |sim, reply| match reply {
            Some(Reply::Status(status)) => {
                sim.count_succeeded(command);
                sim.clients.controls.end(job, sequence, control);
                let is_cancelled = status == JobStatus::Cancelled;
                if is_cancelled != (control == JobControl::Cancel) {
                    sim.report_violation(
                        "P7",
                        format!("job {job} is {status:?} after {control:?}"),
                    );
                }
            }
            Some(Reply::Refused(Refusal::JobEnded(_))) => {
                sim.clients.controls.refuse(job);
                sim.count_succeeded(command);
            }
            Some(Reply::Refused(Refusal::UnknownJob(_))) => {
                sim.report_violation("P11", format!("job {job} was submitted, but is unknown"));
            }
            _ => on_unanswered(sim),
        });
    }
}
