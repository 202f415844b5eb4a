//! Saves the answers of a job with `--endpoint` that ends early, because they may have cost money.

use std::path::Path;

use dlc_client::jobs::IfIncomplete;
use dlc_client::{Client, jobs};
use dlc_model::postprocess;
use dlc_os::terminal::{counted, notice};
use dlc_types::JobId;

use crate::jobs::wait;
use crate::output::table_output::TablePath;
use crate::{Caller, CommandError, NodeKind};

/// The name of the file for the answers, before its extensions, if the output is not a file.
const FALLBACK_STEM: &str = "dlc-answers";

/// Writes the rows of `job`, whose command has failed or `is_interrupted`, to a new file beside
/// `out`, and names that file. If `out` is `None`, the file is in the working directory.
pub(super) fn rescue(
    client: &mut Client,
    job: JobId,
    out: Option<&Path>,
    is_interrupted: bool,
    caller: &mut Caller,
) {
    let Ok(latest) = jobs::progress(client, job) else { return };
    if !latest.info.status.has_ended() {
        // The job goes on, and the cluster keeps its rows.
        if caller.node == NodeKind::Lasting {
            return;
        }
        if is_interrupted {
            wait::await_calls(client, job);
        }
        wait::cancel(client, job);
    }
    let path = choose_path(out);
    match write(client, job, &path, caller) {
        Ok(0) => {}
        Ok(rows) => notice(&format!("saved {} in {path}", counted(rows, "row"))),
        Err(error) => {
            notice(&format!("warning: cannot save the answers so far in {path}: {error}"))
        }
    }
}

/// Returns a path such as `rows.partial.csv`. It never replaces the answers of an earlier attempt.
fn choose_path(out: Option<&Path>) -> String {
    let fallback = Path::new(FALLBACK_STEM).with_extension("parquet");
    let out = out.unwrap_or(&fallback);
    let extension = out.extension().unwrap_or_default().display();
    let mut path = out.with_extension(format!("partial.{extension}"));
    let mut number = 1;
    while path.symlink_metadata().is_ok() {
        number += 1;
        path = out.with_extension(format!("partial-{number}.{extension}"));
    }
    path.display().to_string()
}

/// Returns the number of rows. Writes no file if the job has no answer.
fn write(
    client: &mut Client,
    job: JobId,
    path: &str,
    caller: &mut Caller,
) -> Result<u64, CommandError> {
    let stats = jobs::progress(client, job)?.stats;
    if stats.count == stats.errors {
        return Ok(0);
    }
    let mut results = jobs::results(client, job)?;
    results.check_complete(IfIncomplete::Accept)?;
    let schema = postprocess::schema(&results.summary.spec.output);
    let output = TablePath::new(path, caller)?.open(schema)?;
    Ok(output.write(results, caller)?.rows)
}
