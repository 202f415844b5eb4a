//! The commands that read the rows of a job: `results`, `get JOB.csv` and `tail`.

use std::fs::File;
use std::io::{self, Write};

use dlc_client::jobs::{IfIncomplete, JobResults, ResultsError, Rows};
use dlc_client::{Client, ErrorKind, jobs};
use dlc_os::terminal;
use dlc_rows::{Schema, TableError, TableFormat, TableLayout, TableWriter};
use dlc_types::model::ModelKey;
use dlc_types::row::Row;
use dlc_types::{FileName, JobId};
use serde_json::{Value, json};

use crate::error::Failure;
use crate::output::output_file;
use crate::output::table_output::{EncodeError, TablePath};
use crate::{Caller, CommandError, CommandOutput, command_output};

/// `results`: writes the table of an ended job, with the columns that `infer` asked for.
///
/// # Errors
/// The job has not ended, some inputs have no row and `if_incomplete` refuses that, the format is
/// unknown or cannot hold the rows, or they cannot be read or written.
pub(crate) fn results(
    client: &mut Client,
    job: JobId,
    path: &str,
    if_incomplete: IfIncomplete,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let path = TablePath::new(path, caller)?;
    let mut results = jobs::results(client, job)?;
    results.check_complete(if_incomplete)?;
    let output = path.open(results.rows.schema.clone())?;
    let is_complete = results.summary.is_complete;
    warn_of_vanished(&results.rows);
    let written = output.write(results, None, caller)?;
    if !is_complete {
        warn_of_missing_rows(job);
    }
    // Without a path, the rows went to standard output, where nothing may follow them.
    let Some(path) = written.path else {
        return command_output("", Value::Null);
    };
    let json = json!({ "job": job, "rows": written.rows, "complete": is_complete });
    command_output(format!("wrote {} to {path}", terminal::counted(written.rows, "row")), json)
}

/// `get JOB.csv`: writes the rows of a job. For a running job, writes the rows so far.
pub(crate) fn download_csv(
    client: &mut Client,
    job: JobId,
    local: &str,
) -> Result<CommandOutput, CommandError> {
    let mut text = "File downloaded successfully".to_string();
    let mut json = match jobs::results(client, job) {
        Err(error) if matches!(error.downcast_ref(), Some(ResultsError::NotEnded(_))) => {
            text += &format!(" (the rows of job {job} so far)");
            terminal::notice(&format!(
                "warning: job {job} has not ended, so the table is incomplete: `wait {job}` first"
            ));
            write_csv(job, jobs::rows_so_far(client, job)?, None, local)?
        }
        results => write_final_csv(results?, local)?,
    };
    json["file"] = json!(FileName::for_job_results(job));
    command_output(text, json)
}

/// `get-versions JOB.csv`: writes the rows of an ended job as version 0, the only version.
pub(crate) fn download_csv_version(
    client: &mut Client,
    job: JobId,
    path: &str,
) -> Result<CommandOutput, CommandError> {
    let mut version = write_final_csv(jobs::results(client, job)?, path)?;
    version["path"] = json!(path);
    let json = json!({ "file": FileName::for_job_results(job), "versions": [version] });
    command_output(format!("File downloaded successfully\nversion 0: {path}"), json)
}

fn write_final_csv(results: JobResults, local: &str) -> Result<Value, CommandError> {
    if !results.summary.is_complete {
        warn_of_missing_rows(results.summary.job);
    }
    write_csv(results.summary.job, results.rows, Some(0), local)
}

fn warn_of_missing_rows(job: JobId) {
    terminal::notice(&format!(
        "warning: the table of job {job} is incomplete: it lacks the rows of some inputs"
    ));
}

fn warn_of_vanished(rows: &Rows) {
    if let Some(warning) = rows.vanished {
        terminal::notice(&format!("warning: {warning}"));
    }
}

/// Writes `rows` to the file `local`, and returns the file's `--json` object for `get`. `version`
/// is 0 for an ended job, and `None` while the job runs.
fn write_csv(
    job: JobId,
    rows: Rows,
    version: Option<u64>,
    local: &str,
) -> Result<Value, CommandError> {
    let layout = match TableLayout::new(TableFormat::Csv, rows.schema.clone()) {
        Err(TableError::NestedInCsv(column)) => return Err(UnfitForCsv { job, column }.into()),
        layout => layout?,
    };
    let target = output_file::prepare(local, |_| false)?;
    warn_of_vanished(&rows);
    let file = HashedFile { file: target.create()?, hasher: blake3::Hasher::new() };
    let mut table = TableWriter::new(file, layout, &rows.model);
    for row in rows {
        let row = row?;
        table.write_row(&row).map_err(|error| target.error(error))?;
    }
    let HashedFile { file, hasher } = table.finish().map_err(|error| target.error(error))?;
    output_file::commit(&target, &file)?;
    let digest = hasher.finalize().to_string();
    Ok(json!({ "version": version, "bytes": hasher.count(), "digest": digest }))
}

/// A job has a column that `get JOB.csv` would have to leave out.
#[derive(Debug, thiserror::Error)]
#[error(
    "CSV cannot hold the column `{column}` of job {job}: run `results {job} FILE.parquet`, or name a \
     file that ends in .jsonl"
)]
struct UnfitForCsv {
    job: JobId,
    column: String,
}

impl Failure for UnfitForCsv {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}

/// Computes the digest of what is written to a file.
struct HashedFile {
    file: File,
    hasher: blake3::Hasher,
}

impl Write for HashedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.write(bytes)?;
        self.hasher.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// `tail`: shows the last `count` rows so far, in input order.
pub(crate) fn tail(
    client: &mut Client,
    job: JobId,
    count: u32,
) -> Result<CommandOutput, CommandError> {
    let rows = jobs::rows_so_far(client, job)?;
    warn_of_vanished(&rows);
    let schema = rows.schema.clone().scalars();
    let model = rows.model.clone();
    let rows = rows.last_rows(jobs::RowLimit::count(count as usize))?;
    let text = if rows.is_empty() {
        format!("job {job} has no rows yet")
    } else {
        csv_without_header(&rows, &schema, &model).map_err(EncodeError)?
    };
    let describe =
        |row: &Row| dlc_rows::row_json(&row.file, &row.outcome, row.kept.as_ref(), &schema);
    let rows: io::Result<Vec<Value>> = rows.iter().map(describe).collect();
    let rows = rows.map_err(EncodeError)?;
    command_output(text, json!({ "rows": rows }))
}

fn csv_without_header(rows: &[Row], schema: &Schema, model: &ModelKey) -> io::Result<String> {
    let mut table = TableWriter::new(Vec::new(), TableLayout::plain_csv(schema.clone()), model);
    rows.iter().try_for_each(|row| table.write_row(row))?;
    let text = String::from_utf8(table.finish()?).map_err(io::Error::other)?;
    Ok(text.split_once('\n').unwrap_or_default().1.trim_end().into())
}
