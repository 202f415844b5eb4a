//! The output of `classify` and `find`: a table of result rows, and optionally an HTML report and a
//! sorted directory.

use std::path::PathBuf;

use clap::builder::{OsStringValueParser, TypedValueParser as _};
use dlc_client::images::files::{self, InputError, InputFile};
use dlc_table::{Schema, TableFormat};
use dlc_util::atomic_file::AtomicFile;
use dlc_util::signals::Interruptible;
use dlc_util::terminal;
use serde_json::json;

use super::classified::ClassifiedImage;
use super::report;
use super::sort::{Placement, SortedDirectory};
use crate::error::ImagesError;
use crate::output_file::{open_report, record_digest};
use crate::table_output::{RowWriter, STDOUT, TableOutput, TablePath};
use crate::{Caller, CommandError, CommandOutput, command_output};

/// The input paths and output options of `classify` and `find`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct OutputOptions {
    /// Write the rows to this file or pipe: NAME.csv, NAME.jsonl or NAME.parquet
    #[arg(long, value_name = "FILE")]
    pub(crate) out: Option<String>,
    /// Copy each image into a subdirectory of DIR named after its label. Nothing in DIR is
    /// overwritten or deleted
    #[arg(long, value_name = "DIR")]
    pub(crate) sort_into: Option<PathBuf>,
    /// Create hard links instead of copies. They take no space, but editing an image in DIR may
    /// change the original. Across file systems they are symbolic links, which break if the
    /// originals move
    #[arg(long, requires = "sort_into")]
    pub(crate) link: bool,
    /// Write an HTML report that shows the images by label
    #[arg(long, value_name = "FILE.html")]
    pub(crate) report: Option<String>,
    /// Image files and directories; put `--` before a path that begins with a dash
    #[arg(value_name = "PATH", required = true)]
    // `Command::check_usage` rejects empty ones, because the first may be the text of `find`.
    #[arg(value_parser = OsStringValueParser::new().map(PathBuf::from))]
    pub(crate) paths: Vec<PathBuf>,
}

impl OutputOptions {
    /// Checks the destination of the table as far as that is possible without its columns.
    ///
    /// # Errors
    /// The format is unknown, or the report has the same path.
    pub(crate) fn table_path(&self, caller: &Caller) -> Result<TablePath<'_>, CommandError> {
        match &self.out {
            Some(path) if self.report == self.out => {
                Err(ImagesError::SameOutput(path.into()).into())
            }
            out => TablePath::new(out.as_deref().unwrap_or(STDOUT), caller),
        }
    }
}

/// Opens the table of a command. Nothing is replaced until the results are complete.
///
/// # Errors
/// The format cannot hold `schema`, or the file is not writable or is one of the user's.
pub(crate) fn open_table(
    path: TablePath,
    mut schema: Schema,
    caller: &Caller,
) -> Result<TableOutput, CommandError> {
    // The objects of `--json` always name their model.
    schema.has_provenance |= caller.wants_json && path.format == TableFormat::JsonLines;
    path.open(schema)
}

/// The report and the sorted directory, which are written once all images have labels.
pub(crate) struct Artifacts {
    sorted: Option<SortedDirectory>,
    report: Option<AtomicFile>,
}

impl Artifacts {
    /// Validates their destinations, so that the command fails before any inference.
    ///
    /// # Errors
    /// A destination is not writable, or would replace a file of the user's.
    pub(crate) fn open(output: &OutputOptions) -> Result<Artifacts, CommandError> {
        let report = output.report.as_deref();
        let report = report.map(|path| open_report(path, report::SIGNATURE)).transpose()?;
        let placement = if output.link { Placement::Link } else { Placement::Copy };
        let open = |path| SortedDirectory::open(path, &output.paths, placement);
        let sorted = output.sort_into.as_deref().map(open).transpose()?;
        Ok(Artifacts { sorted, report })
    }

    /// Returns whether the user asked for any of them.
    pub(crate) fn are_wanted(&self) -> bool {
        self.sorted.is_some() || self.report.is_some()
    }

    /// Lists the files under `paths`, without those in the sorted directory.
    ///
    /// # Errors
    /// As for [`files::find`].
    pub(super) fn find_inputs(&self, paths: &[PathBuf]) -> Result<Vec<InputFile>, InputError> {
        let mut files = files::find(paths)?;
        if let Some(sorted) = &self.sorted {
            sorted.exclude_from(&mut files);
        }
        Ok(files)
    }

    /// Writes the report, if the user asked for one.
    ///
    /// # Errors
    /// It is not writable, an input directory is lost, or the user interrupts the command.
    pub(super) fn write_report(
        &mut self,
        model: &str,
        images: &[ClassifiedImage],
        interruptible: &Interruptible,
    ) -> Result<(), CommandError> {
        if let Some(target) = self.report.take() {
            report::write(&target, model, images, interruptible)?;
            record_digest(&target.display_path);
            terminal::notice(&format!("the report is in {}", target.display_path));
        }
        Ok(())
    }

    /// Sorts the images, if the user asked for it. Returns how many could not be sorted.
    ///
    /// # Errors
    /// As for [`Artifacts::write_report`].
    pub(super) fn sort(
        self,
        images: &[ClassifiedImage],
        interruptible: &Interruptible,
    ) -> Result<usize, CommandError> {
        let sorted = self.sorted.map(|directory| directory.sort(images, interruptible));
        Ok(sorted.transpose()?.unwrap_or_default())
    }
}

/// Completes the table, and returns a summary of it unless it went to standard output.
///
/// # Errors
/// The table cannot be written.
pub(crate) fn finish_table(rows: RowWriter) -> Result<CommandOutput, CommandError> {
    let Some(written) = rows.finish()? else {
        return command_output("", json!(null));
    };
    command_output(written.to_text(), json!({ "images": written.rows, "out": written.path }))
}
