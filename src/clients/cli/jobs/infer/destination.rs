//! `infer --out DIR/`: the cluster writes the rows to a *destination*, which is a directory or a
//! prefix in a bucket, as Parquet files (*parts*).
//!
//! A job *opens* its destination by checking any table that is there and taking its lease, the
//! exclusive right to change its files. A *lasting* node belongs to a running cluster, whereas a
//! *temporary* node ends with this command.

use std::path::Path;
use std::time::{Duration, Instant};

use dlc_client::{Client, ClientError, ErrorKind, jobs};
use dlc_messages::client::{JobStatus, JobSummary, Refusal};
use dlc_os::atomic_file::WriteError;
use dlc_os::links::LinkError;
use dlc_os::terminal::{counted, notice};
use dlc_os::{links, parent, progress};
use dlc_types::JobId;
use dlc_types::parts::DestinationFile;
use dlc_types::source::address::{is_in_bucket, normalize_root};

use super::UsageError;
use super::submission::Submission;
use crate::error::{EXIT_BAD_ROWS, EXIT_INTERRUPTED, Failure};
use crate::jobs::wait;
use crate::output::accuracy::add_accuracy;
use crate::output::precision::Suggestion;
use crate::output::report::ReportFile;
use crate::output::summary::{self, Times};
use crate::{Caller, CommandError, CommandOutput, NodeKind};

/// Returns whether the value of `--out` names a directory or a prefix in a bucket.
pub(crate) fn is_destination(out: &str) -> bool {
    out.ends_with('/') || is_in_bucket(out)
}

/// Returns the absolute forms of `out`. The first keeps its symbolic links if possible, because
/// they may lead elsewhere on the nodes. The last has its links resolved.
pub(super) fn roots(out: &str) -> Result<Vec<String>, UsageError> {
    let invalid = || UsageError::InvalidDestination(out.into());
    if is_in_bucket(out) {
        return Ok(vec![normalize_root(out).filter(|_| out.ends_with('/')).ok_or_else(invalid)?]);
    }
    let _watch = progress::watch(out.as_ref());
    let absolute =
        std::path::absolute(out).ok().filter(|_| !out.contains("://")).ok_or_else(invalid)?;
    dlc_storage::refresh_path(&absolute);
    let real = links::resolve(&absolute).ok();
    let is_followed_by_nodes = real.is_none() || !links::has_private_link(&absolute);
    let forms = [is_followed_by_nodes.then_some(&absolute), real.as_ref()].into_iter().flatten();
    let roots = Vec::from_iter(forms.filter_map(|path| normalize_root(path.to_str()?)));
    if roots.is_empty() { Err(invalid()) } else { Ok(roots) }
}

/// Returns `out` as an absolute path or S3 address to which some node may write. A path is tried
/// first with its symbolic links, and then with the links resolved.
pub(super) fn resolve(client: &mut Client, out: &str) -> Result<String, CommandError> {
    let roots = roots(out)?;
    check_links(out)?;
    for root in &roots {
        match jobs::find_writers(client, root) {
            Err(ClientError::Refused(Refusal::NotWritable(_))) => {}
            result => return Ok(result.map(|_| root.clone())?),
        }
    }
    Err(ClientError::Refused(Refusal::NotWritable(roots[0].clone())).into())
}

/// Returns `out` as an absolute path or S3 address to which this process writes itself.
pub(crate) fn resolve_own(out: &str) -> Result<String, CommandError> {
    check_links(out)?;
    Ok(roots(out)?.pop().expect("a destination has a form"))
}

/// Refuses a link of another user. The nodes do that too, but cannot say why.
fn check_links(out: &str) -> Result<(), WriteError> {
    if is_in_bucket(out) {
        return Ok(());
    }
    let _watch = progress::watch(out.as_ref());
    match links::resolve(out.as_ref()) {
        Err(error @ LinkError::Untrusted(_)) => Err(error.into()),
        // Only the nodes need access to the path.
        Ok(_) | Err(LinkError::Io(..)) => Ok(()),
    }
}

/// Returns whether this machine sees a table in the directory `out`.
pub(super) fn has_table(out: &str) -> bool {
    let _watch = progress::watch(out.as_ref());
    !is_in_bucket(out) && Path::new(out).join(DestinationFile::Manifest.to_string()).exists()
}

/// Returns whether `out` may have a table. Only a node looks into a bucket.
pub(super) fn may_have_table(out: &str) -> bool {
    is_in_bucket(out) || has_table(out)
}

/// Measures how long a job has waited for its model before its first task. That is a part of the
/// command's start, and not of its computing.
#[derive(Default)]
struct LoadTimer {
    began: Option<Instant>,
    elapsed: Duration,
}

impl LoadTimer {
    fn observe(&mut self, running: &JobSummary) {
        if running.info.status == JobStatus::Queued && running.loading.is_some() {
            self.elapsed = self.began.get_or_insert_with(Instant::now).elapsed();
        }
    }
}

/// Shows the progress of the submitted job until it ends, and then summarizes the table in `out`.
pub(super) fn wait_for_parts(
    client: &mut Client,
    mut submission: Submission,
    out: &str,
    report: Option<ReportFile>,
    suggestion: Suggestion,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let job = submission.job();
    let calls_endpoint = submission.calls_endpoint();
    let started = Instant::now();
    let followed = submission.check_interrupt().map_err(CommandError::from);
    let mut load = LoadTimer::default();
    let followed = followed.and_then(|()| {
        wait::follow_with(client, job, caller.node, suggestion, |running| load.observe(running))
    });
    let ended = match (followed, caller.node) {
        (Ok(ended), _) => ended,
        (Err(error), NodeKind::Lasting) => return Err(submission.leave(client, error, out)),
        (Err(CommandError::Client(ClientError::Interrupted)), NodeKind::Temporary) => {
            drop(submission);
            if calls_endpoint {
                wait::await_calls(client, job);
            } else {
                notice("writing the rows so far; press Ctrl-C again to discard them");
            }
            wait::cancel(client, job);
            return Err(DestinationError::JobSuspended { out: out.into() }.into());
        }
        (Err(error), NodeKind::Temporary) => {
            // The job would wait for its model forever, and the next run for this job's lease.
            if matches!(
                error,
                CommandError::Client(ClientError::Refused(Refusal::ModelNotLoaded { .. }))
            ) {
                wait::cancel(client, job);
            }
            return Err(error);
        }
    };
    drop(submission);
    wait::announce_limit(&ended);
    let times = Times::until_now(caller.started, started + load.elapsed);
    let mut json = wait::describe(&ended);
    times.add_to(&mut json);
    if let Err(error) = wait::check_completed(&ended) {
        if caller.node == NodeKind::Temporary {
            // Keep the node alive until it has released its lease on the table, so that the next
            // run need not wait for the lease to expire.
            let _ = jobs::await_summary(client, job);
        }
        return wait::finish(Err(error), json, caller);
    }
    if let Some(report) = report {
        report.write_job(client, job)?;
    }
    let errors = ended.stats.errors;
    let mut verdict = wait::check_table(ended.info.run(), out);
    if verdict.is_ok() && errors > 0 {
        verdict = Err(DestinationError::PartsErrorRows { out: out.into(), errors }.into());
    }
    let times = times.with_total_since(caller.started);
    times.add_to(&mut json);
    let mut text = summary::of_parts(&ended, out, times);
    add_accuracy(client, &ended, &mut text, &mut json);
    text += &summary::name_listers(&ended);
    if caller.node == NodeKind::Lasting {
        text += &summary::locate_table(&ended);
    }
    // Print the summary on standard error if the command ends with an error instead of its text, or
    // if Python reads standard output.
    if verdict.is_err() || parent::is_program() {
        notice(&text);
    }
    wait::finish(verdict.map(|()| text), json, caller)
}

/// Why `infer --out DIR/` has not written a result for each input.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DestinationError {
    /// A job has written its table, but some of the rows are errors.
    #[error(
        "{out} has {} for this dataset: see the column `error`. The same command tries those inputs \
         again, except for broken images that have not changed", counted(*.errors, "error row")
    )]
    PartsErrorRows { out: String, errors: u64 },
    /// The user has interrupted `infer --out DIR/`, whose job remains in the cluster.
    #[error(
        "interrupted: job {job} goes on writing to {out}. `wait {job}` shows its progress, and \
         `cancel {job}` cancels it"
    )]
    JobLeftWriting { job: JobId, out: String },
    /// The user has interrupted `infer --out DIR/`, whose job ends with the node that was started
    /// just for this command.
    #[error("interrupted: {out} keeps the rows that were written, and the same command continues")]
    JobSuspended { out: String },
    /// The user has interrupted `infer --out DIR/` before any node was found to see the directory.
    #[error("interrupted: job {job} is cancelled, because no node has found {out} yet")]
    JobWithdrawn { job: JobId, out: String },
}

impl Failure for DestinationError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Conflict
    }

    fn exit_status(&self) -> u8 {
        match self {
            Self::PartsErrorRows { .. } => EXIT_BAD_ROWS,
            Self::JobLeftWriting { .. } | Self::JobSuspended { .. } | Self::JobWithdrawn { .. } => {
                EXIT_INTERRUPTED
            }
        }
    }
}
