//! One unfinished job on the leader. It owns its parts, and passes the results of each to the
//! others.
//!
//! | module | what happens |
//! |---|---|
//! | this one | the job follows the log, and loses nodes |
//! | [`eligibility`] | it says which nodes can run it |
//! | [`tasks`] | it gets a task on a node |
//! | [`calls`] | it gets such a task differently if its model is an endpoint |
//! | [`results`] | that task ends |
//! | [`reconciling`] | it does everything else that is due |
//! | [`problem`] | it tells the user why it waits |

mod calls;
mod eligibility;
mod problem;
mod reconciling;
mod results;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};

use dlc_messages::client::Refusal;
use dlc_messages::scheduler::leases::LeaseReport;
use dlc_messages::scheduler::splits::ReadReply;
use dlc_types::calls::Usage;
use dlc_types::model::ModelKey;
use dlc_types::{InputSet, JobId, NodeId, Term, Time};

use self::calls::NodeCalls;
pub(crate) use self::tasks::{PREFETCH_INPUTS_MAX, automatic_batch};
use super::discovery::{Discovery, Sender};
use super::failing_runners::RunnerWatchdog;
use super::fairness::{FairShare, Standing};
use super::job_file::{JobFile, JobFileContent};
use super::leases::{Grants, Leases};
use super::nodes::Nodes;
use super::output::Output;
use super::retries::Retries;
use super::source_health::SourceHealth;
use super::speeds::Speeds;
use super::suspects::Suspects;
use crate::state::{BATCH_MAX, Job};

/// Whether the log lets a job have new tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Open,
    /// The job waits for its table to be opened, or for its writer to catch up.
    AheadOfWriter,
    Paused,
    Aborted,
}

impl Phase {
    fn of(job: &Job) -> Phase {
        if job.is_aborted() {
            Phase::Aborted
        } else if job.is_paused() {
            Phase::Paused
        } else if job.is_ahead_of_writer() {
            Phase::AheadOfWriter
        } else {
            Phase::Open
        }
    }
}

/// The settings of a job that each dispatch looks at. They never change.
#[derive(Clone, Debug)]
struct Settings {
    id: JobId,
    model: ModelKey,
    /// The maximum number of inputs per task. If `None`, the scheduler chooses.
    batch: Option<u32>,
    /// Whether the job cuts its images into tiles. One such image may keep a whole node busy.
    is_tiled: bool,
    calls_endpoint: bool,
}

/// The volatile state of an unfinished job.
#[derive(Clone, Debug)]
pub(crate) struct ActiveJob {
    settings: Settings,
    phase: Phase,
    /// The value of [`Job::needs_model`].
    needs_model: bool,
    discovery: Discovery,
    leases: Leases,
    retries: Retries,
    output: Output,
    share: FairShare,
    speeds: Speeds,
    source: SourceHealth,
    suspects: Suspects,
    runners: RunnerWatchdog,
    calls: BTreeMap<NodeId, NodeCalls>,
    /// What the calls have used since the last task with rows, which alone goes into the log.
    unlogged_usage: Usage,
    /// The nodes that have failed to load the model. They retry forever, so no input waits for
    /// them without a limit.
    failed_loaders: BTreeSet<NodeId>,
}

/// The settings and the parts.
impl ActiveJob {
    pub(crate) fn new(job: &Job, term: Term) -> ActiveJob {
        let spec = &job.spec;
        let settings = Settings {
            id: job.id,
            model: spec.model.clone(),
            batch: spec.batch_size,
            is_tiled: spec.output.tiling.is_some(),
            calls_endpoint: spec.output.calls_endpoint(),
        };
        ActiveJob {
            settings,
            phase: Phase::of(job),
            needs_model: job.needs_model(),
            discovery: Discovery::new(job, term),
            leases: Leases::default(),
            retries: Retries::default(),
            output: Output::default(),
            share: FairShare::new(spec.batch_size.unwrap_or(BATCH_MAX), spec.weight, job.row_count),
            speeds: Speeds::default(),
            source: SourceHealth::default(),
            suspects: Suspects::default(),
            runners: RunnerWatchdog::default(),
            calls: BTreeMap::new(),
            unlogged_usage: Usage::default(),
            failed_loaders: BTreeSet::new(),
        }
    }

    pub(crate) fn id(&self) -> JobId {
        self.settings.id
    }

    pub(crate) fn model(&self) -> &ModelKey {
        &self.settings.model
    }

    pub(crate) fn needs_model(&self) -> bool {
        self.needs_model
    }

    pub(crate) fn is_tiled(&self) -> bool {
        self.settings.is_tiled
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.phase == Phase::Paused
    }

    pub(crate) fn is_aborted(&self) -> bool {
        self.phase == Phase::Aborted
    }

    pub(crate) fn discovery(&self) -> &Discovery {
        &self.discovery
    }

    pub(crate) fn discovery_mut(&mut self) -> &mut Discovery {
        &mut self.discovery
    }

    pub(crate) fn leases(&self) -> &Leases {
        &self.leases
    }

    pub(crate) fn output(&self) -> &Output {
        &self.output
    }

    pub(crate) fn output_mut(&mut self) -> &mut Output {
        &mut self.output
    }

    pub(crate) fn share(&self) -> &FairShare {
        &self.share
    }

    pub(crate) fn share_mut(&mut self) -> &mut FairShare {
        &mut self.share
    }

    pub(crate) fn speeds(&self) -> &Speeds {
        &self.speeds
    }

    pub(crate) fn source(&self) -> &SourceHealth {
        &self.source
    }

    fn grants(&self) -> Grants<'_> {
        let described = self.discovery.pages().described();
        Grants { kind: self.discovery.kind(), leases: &self.leases, described }
    }

    /// Leases `inputs`, whose pages must be open, to `node`.
    fn grant(&mut self, job: &Job, node: &NodeId, inputs: &InputSet) {
        self.leases.grant(node, self.discovery.pages().describe(job, inputs));
    }
}

/// The events that concern several parts.
impl ActiveJob {
    /// Brings all parts in line with the log, and with the loaded pages.
    pub(crate) fn catch_up(&mut self, term: Term, job: &Job, nodes: &Nodes) {
        self.phase = Phase::of(job);
        self.needs_model = job.needs_model();
        if job.is_aborted() {
            return self.cancel();
        }
        self.share.set_weight(job.spec.weight);
        if self.leases.has_lost_rows(job) {
            // The job must enter anew. Otherwise it would take all nodes until it had made up for
            // minutes of lost rows.
            self.share.demote(Standing::Idle);
        }
        let known_inputs = self.leases.total();
        self.leases.catch_up(job);
        self.output.catch_up(job);
        self.retries.forget(&job.done);
        for (name, node) in nodes.iter() {
            // A node may report the task of an earlier leader before this leader knows its inputs.
            if let Some(task) = node.timely_task(job.id).filter(|task| task.id().term < term) {
                self.leases.start(name, task.inputs());
            }
        }
        let settled = self.discovery.catch_up(job, known_inputs, nodes, &mut self.leases);
        self.output.settle(settled);
    }

    /// Forgets everything about computing. The job still stores the rows that it has.
    fn cancel(&mut self) {
        self.discovery.cancel();
        self.output.cancel();
        self.leases = Leases::default();
        self.retries = Retries::default();
        self.source = SourceHealth::default();
    }

    /// Updates the job's virtual time after its leases have changed.
    pub(crate) fn charge(&mut self) {
        self.share.set_served(self.leases.served());
    }

    pub(crate) fn handle_takeover(&mut self, job: &Job) {
        self.suspects.handle_takeover(job, self.discovery.in_shards());
    }

    /// Ends the lease of `node`, which one of its inputs may have crashed or hung.
    pub(crate) fn handle_crash_or_hang(&mut self, node: &NodeId) {
        self.suspects.add(&self.leases.touched_by(node));
        self.lose_calls(node);
        self.leases.revoke_all(node);
    }

    pub(crate) fn remove_node(&mut self, node: &NodeId) {
        self.lose_calls(node);
        self.leases.remove_node(node);
        self.source.remove_node(node);
        self.failed_loaders.remove(node);
    }

    pub(crate) fn handle_lease_report(&mut self, node: &NodeId, report: LeaseReport) {
        self.leases.handle_report(node, report);
    }

    pub(crate) fn handle_shards_read(
        &mut self,
        now: Time,
        job: &Job,
        nodes: &Nodes,
        node: &NodeId,
        replies: Vec<ReadReply>,
    ) {
        let sender = Sender { now, job, node, readers: &self.readers(nodes) };
        for reply in replies {
            let lost = self.discovery.handle_shard_read(sender, reply, &mut self.leases);
            self.output.settle(lost);
        }
    }

    pub(crate) fn handle_stored(&mut self, now: Time, file: &JobFile, result: Result<(), Refusal>) {
        if result.is_err() && matches!(file.content, JobFileContent::Page { .. }) {
            self.discovery.handle_failed_store(now);
        }
        self.output.handle_stored(now, file, result);
    }
}
