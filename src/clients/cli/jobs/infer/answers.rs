//! Saves the answers of a job with `--endpoint` that ends early, because they may have cost money.

use std::path::{Path, PathBuf};

use dlc_client::jobs::IfIncomplete;
use dlc_client::{Client, ErrorKind, jobs};
use dlc_model::postprocess;
use dlc_os::terminal::{counted, notice};
use dlc_types::JobId;

use crate::error::Failure;
use crate::jobs::wait;
use crate::output::table_output::TablePath;
use crate::temporary_disk::free_bytes;
use crate::{Caller, CommandError, NodeKind};

/// The name of the file for the answers, before its extensions, if the output is not a file.
const FALLBACK_STEM: &str = "dlc-answers";
/// A disk with less room counts as full.
const ROOM_BYTES_MIN: u64 = 16 << 10;

/// Writes the rows of `job`, whose command has failed or `is_interrupted`, to a new file, and names
/// that file. It is beside `out`, or else in the working directory, the home directory or `TMPDIR`.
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
    let fallback = Path::new(FALLBACK_STEM).with_extension("parquet");
    let directories = [Some(PathBuf::new()), std::env::home_dir(), Some(std::env::temp_dir())];
    let elsewhere = directories.into_iter().flatten().map(|directory| directory.join(&fallback));
    for place in out.map(PathBuf::from).into_iter().chain(elsewhere) {
        let path = choose_path(&place);
        match write(client, job, &path, caller) {
            Ok(0) => return,
            Ok(rows) => return notice(&format!("saved {} in {path}", counted(rows, "row"))),
            Err(error) => {
                notice(&format!("warning: cannot save the answers so far in {path}: {error}"));
                // Another place helps only if the file has failed, and not the cluster.
                if matches!(error, CommandError::Client(_)) {
                    return;
                }
            }
        }
    }
}

/// Fails if the disk of the file `out` has no room, so that no answer is paid for.
pub(super) fn check_room(out: &Path) -> Result<(), DiskFull> {
    let directory = std::path::absolute(out).unwrap_or_default().with_file_name("");
    if free_bytes(&directory).is_ok_and(|free| free < ROOM_BYTES_MIN) {
        return Err(DiskFull(out.into()));
    }
    Ok(())
}

/// The disk of this file is full.
#[derive(Debug, thiserror::Error)]
#[error("the disk of {0} is full: free some space, or choose another --out")]
pub(super) struct DiskFull(PathBuf);

impl Failure for DiskFull {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Internal
    }
}

/// Returns a path such as `rows.partial.csv`. It never replaces the answers of an earlier attempt.
fn choose_path(out: &Path) -> String {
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
    Ok(output.write(results, None, caller)?.rows)
}
