//! `infer --out DIR/`: the cluster writes the rows as Parquet parts.

use std::path::Path;
use std::time::{Duration, Instant};

use dlc_client::{Client, ClientError, jobs};
use dlc_protocol::address::{is_in_bucket, normalize_root};
use dlc_protocol::client::{JobSummary, Refusal};
use dlc_protocol::scheduler::{JobCommand, JobControl};
use dlc_protocol::types::JobId;
use dlc_util::progress;
use dlc_util::terminal::{counted, notice};
use indicatif::HumanCount;

use crate::error::UsageError;
use crate::report::ReportFile;
use crate::{Caller, CommandError, CommandOutput, NodeKind, command_output, wait};

/// How long `--detach` waits to learn whether the destination is refused. That includes seeing the
/// lease of another job renewed.
const OPENING_TIME_MAX: Duration = Duration::from_secs(8);
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// Returns whether the value of `--out` names a directory or a prefix in a bucket.
pub(super) fn is_destination(out: &str) -> bool {
    out.ends_with('/') || is_in_bucket(out)
}

/// Returns the absolute forms of `out`. The first keeps its symbolic links if possible, because they
/// may lead elsewhere on the nodes.
pub(super) fn roots(out: &str) -> Result<Vec<String>, UsageError> {
    let invalid = || UsageError::InvalidDestination(out.into());
    if is_in_bucket(out) {
        return Ok(vec![normalize_root(out).filter(|_| out.ends_with('/')).ok_or_else(invalid)?]);
    }
    let _watch = progress::watch(out.as_ref());
    let absolute =
        std::path::absolute(out).ok().filter(|_| !out.contains("://")).ok_or_else(invalid)?;
    let resolve =
        |base: &Path| Some(base.canonicalize().ok()?.join(absolute.strip_prefix(base).ok()?));
    let real = absolute.ancestors().find_map(resolve);
    let forms = [Some(&absolute), real.as_ref()].into_iter().flatten();
    let roots = Vec::from_iter(forms.filter_map(|path| normalize_root(path.to_str()?)));
    if roots.is_empty() { Err(invalid()) } else { Ok(roots) }
}

/// Returns the form of `out` to which a node may write.
pub(super) fn resolve(client: &mut Client, out: &str) -> Result<String, CommandError> {
    let roots = roots(out)?;
    for root in &roots {
        match jobs::find_writers(client, root) {
            Err(ClientError::Refused(Refusal::NotWritable(_))) => {}
            result => return Ok(result.map(|_| root.clone())?),
        }
    }
    Err(ClientError::Refused(Refusal::NotWritable(roots[0].clone())).into())
}

/// Returns once the destination of `job` is accepted, or takes long to decide about.
pub(super) fn await_opening(client: &mut Client, job: JobId) -> Result<(), CommandError> {
    let deadline = Instant::now() + OPENING_TIME_MAX;
    loop {
        let latest = jobs::progress(client, job)?;
        wait::check_completed(&latest)?;
        if latest.info.parts.as_ref().is_none_or(|(_, progress)| progress.is_open) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            latest
                .info
                .problem
                .iter()
                .for_each(|problem| notice(&format!("job {job} waits: {problem}")));
            return Ok(());
        }
        std::thread::sleep(POLL_PERIOD);
    }
}

/// Shows the progress of `job`, and then what its destination `out` has.
pub(super) fn wait_for_parts(
    client: &mut Client,
    job: JobId,
    out: &str,
    report: Option<ReportFile>,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let ended = match (wait::follow(client, job, caller.node), caller.node) {
        (Err(CommandError::Client(ClientError::Interrupted)), NodeKind::Lasting) => {
            return Err(CommandError::JobLeftWriting { job, out: out.into() });
        }
        (Err(CommandError::Client(ClientError::Interrupted)), NodeKind::Temporary) => {
            notice("writing the rows so far; press Ctrl-C again to discard them");
            cancel(client, job);
            return Err(CommandError::JobSuspended { out: out.into() });
        }
        (ended, _) => ended?,
    };
    wait::announce_limit(&ended);
    let json = wait::describe(&ended);
    if let Err(error) = wait::check_completed(&ended) {
        if caller.node == NodeKind::Temporary {
            // The writer releases its lease, so that the next run need not wait.
            let _ = jobs::await_summary(client, job);
        }
        return wait::finish(Err(error), json, caller);
    }
    if let Some(report) = report {
        report.write_job(client, job)?;
    }
    let error = match (check_stale(&ended, out), ended.stats.errors) {
        (Ok(()), 0) => return command_output(describe(&ended, out), json),
        (Ok(()), errors) => CommandError::PartsErrorRows { out: out.into(), errors },
        (Err(error), _) => error,
    };
    notice(&describe(&ended, out));
    wait::finish(Err(error), json, caller)
}

/// Fails if a completed job has left stale rows in its destination `out`.
pub(crate) fn check_stale(ended: &JobSummary, out: &str) -> Result<(), CommandError> {
    match ended.info.run().map_or(0, |run| run.stale.total()) {
        0 => Ok(()),
        stale => Err(CommandError::StaleRows { out: out.into(), stale }),
    }
}

/// Ends the job of a temporary node. If that fails, the next run only has more to do.
fn cancel(client: &mut Client, job: JobId) {
    let _ = client.change(JobCommand::Control { job, control: JobControl::Cancel });
    let _ = jobs::await_summary(client, job);
}

/// Says what a completed job has left in its destination `out`.
pub(crate) fn describe(JobSummary { info, stats, .. }: &JobSummary, out: &str) -> String {
    let progress = info.parts.as_ref().map(|(_, progress)| progress.clone()).unwrap_or_default();
    let rows = counted(progress.table.as_ref().map_or(0, |table| table.rows), "row");
    let run = progress.run();
    let computed = run.map_or(stats.count, |run| run.computed);
    let mut text = format!("{out} has {rows}: {} computed", HumanCount(computed));
    for (count, state) in [
        (Some(progress.unchanged), "unchanged"),
        (run.map(|run| run.stale.total()), "stale"),
        (progress.vanished(), "kept by --append"),
    ] {
        if let Some(count @ 1..) = count {
            text += &format!(", {} {state}", HumanCount(count));
        }
    }
    text
}
