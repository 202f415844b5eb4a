//! The output of `classify` and `find`: a table of result rows, and optionally an HTML report and a
//! sorted directory.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use clap::builder::{OsStringValueParser, TypedValueParser as _};
use dlc_client::table::{self, Columns, TableFormat};
use dlc_photos::report;
use dlc_photos::report::ClassifiedImage;
use dlc_photos::sort::{OutputFolder, Placement};
use dlc_protocol::types::Digest;
use dlc_util::atomic_file::AtomicFile;
use dlc_util::signals::Interruptible;
use dlc_util::{atomic_file, dirs, progress, terminal};
use serde_json::json;

use crate::error::ImagesError;
use crate::table_output::{RowWriter, STDOUT, TableOutput, TablePath, prepare_file};
use crate::{Caller, CommandError, CommandOutput, command_output};

/// The input paths and output options of `classify` and `find`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct OutputOptions {
    /// Write the rows to this file or pipe: NAME.csv, NAME.jsonl or NAME.parquet
    #[arg(long, value_name = "FILE")]
    pub(crate) out: Option<String>,
    /// Copy each image into a subdirectory of DIR named after its label. An earlier copy is moved
    /// if its label has changed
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
    pub paths: Vec<PathBuf>,
}

/// The validated destinations of a command. Nothing is replaced until the results are complete.
pub(crate) struct Destinations {
    pub(crate) rows: TableOutput,
    pub(crate) artifacts: Artifacts,
}

impl Destinations {
    /// Validates the destinations, so that the command fails before any inference.
    ///
    /// # Errors
    /// The format is unknown or cannot hold `columns`, or a destination is not writable or would
    /// replace a file of the user's.
    pub(crate) fn open(
        output: &OutputOptions,
        mut columns: Columns,
        caller: &Caller,
    ) -> Result<Destinations, CommandError> {
        let report = output.report.as_deref();
        if let Some(path) = report
            && output.out.as_deref() == report
        {
            return Err(ImagesError::SameOutput(path.into()).into());
        }
        let table_path = TablePath::new(output.out.as_deref().unwrap_or(STDOUT), caller)?;
        if let Some(path) = table_path.as_file() {
            check_replaceable(path, table::is_table)?;
        }
        // The objects of `--json` always name their model.
        columns.has_provenance |= caller.wants_json && table_path.format == TableFormat::JsonLines;
        let rows = table_path.open(columns)?;
        let report = report.map(|path| open_report(path, report::SIGNATURE)).transpose()?;
        let placement = if output.link { Placement::Link } else { Placement::Copy };
        let open_folder = |directory: &PathBuf| {
            let _watch = progress::watch(directory);
            OutputFolder::open(directory, &output.paths, placement)
        };
        let sorted = output.sort_into.as_ref().map(open_folder).transpose()?;
        Ok(Destinations { rows, artifacts: Artifacts { sorted, report } })
    }
}

/// The report and the sorted directory, which are written once all images have labels.
pub(crate) struct Artifacts {
    sorted: Option<OutputFolder>,
    report: Option<AtomicFile>,
}

impl Artifacts {
    /// Returns whether the user asked for any of them.
    pub(crate) fn are_wanted(&self) -> bool {
        self.sorted.is_some() || self.report.is_some()
    }

    /// Writes the report, if the user asked for one.
    ///
    /// # Errors
    /// It is not writable, an input directory is lost, or the user interrupts the command.
    pub(crate) fn write_report(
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
    pub(crate) fn sort(
        self,
        images: &[ClassifiedImage],
        interruptible: &Interruptible,
    ) -> Result<usize, CommandError> {
        let sorted = self.sorted.map(|it| it.sort(images, interruptible));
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
    record_digest(&written.path);
    command_output(written.to_text(), json!({ "images": written.rows, "out": written.path }))
}

/// Returns the path of the cache file that records the digest of the output file `result`.
fn record_path(result: &str) -> Option<PathBuf> {
    let path = std::path::absolute(result).ok()?;
    let name = Digest::of(path.as_os_str().as_bytes()).to_string();
    let directory = dirs::cache_dir("outputs")?;
    dirs::create_private(&directory).ok()?;
    Some(directory.join(name))
}

/// Opens `path` only if it is a regular file, because reading a pipe would block.
fn open_regular(path: &str) -> Option<File> {
    std::fs::metadata(path).ok().filter(|it| it.is_file()).and_then(|_| File::open(path).ok())
}

fn digest(result: &str) -> Option<String> {
    let mut hasher = blake3::Hasher::new();
    Some(hasher.update_reader(open_regular(result)?).ok()?.finalize().to_string())
}

/// Records the digest of an output file, so that a later run does not overwrite the user's edits.
pub(crate) fn record_digest(result: &str) {
    if let (Some(record_file), Some(digest)) = (record_path(result), digest(result))
        && atomic_file::write(&record_file, digest.as_bytes()).is_err()
    {
        // Without a record, the file is not protected. With a stale one, it would look edited.
        let _ = std::fs::remove_file(record_file);
    }
}

fn starts_with(file: &File, signature: &str) -> io::Result<bool> {
    let mut start = Vec::new();
    file.take(signature.len() as u64).read_to_end(&mut start)?;
    Ok(start == signature.as_bytes())
}

/// Prepares an HTML report, which may replace an earlier one that begins with `signature`.
///
/// # Errors
/// The path is not writable, or names a file of the user's.
pub(crate) fn open_report(path: &str, signature: &str) -> Result<AtomicFile, CommandError> {
    check_replaceable(path, |file| starts_with(file, signature))?;
    Ok(prepare_file(path)?)
}

/// Allows an existing file to be replaced only if it is empty, or is unmodified earlier output, as
/// `is_output` recognizes it. Otherwise `--report *.jpg` would destroy an image.
fn check_replaceable(
    path: &str,
    is_output: impl Fn(&File) -> io::Result<bool>,
) -> Result<(), ImagesError> {
    let _watch = progress::watch(path.as_ref());
    // `AtomicFile` reports what cannot be replaced at all.
    let Some(file) = open_regular(path).filter(|it| it.metadata().is_ok_and(|it| it.len() > 0))
    else {
        return Ok(());
    };
    if !is_output(&file).unwrap_or(false) {
        return Err(ImagesError::ForeignOutput(path.into()));
    }
    let recorded =
        record_path(path).and_then(|record_file| std::fs::read_to_string(record_file).ok());
    if recorded.is_some() && recorded != digest(path) {
        return Err(ImagesError::OutputEdited(path.into()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unmodified_earlier_output_is_replaced() {
        let directory = tempfile::tempdir().expect("created");
        let path = directory.path().join("out").display().to_string();
        let is_writable = || {
            check_replaceable(&path, table::is_table).is_ok()
                || open_report(&path, report::SIGNATURE).is_ok()
        };
        assert!(is_writable());
        for (content, may_be_replaced) in [
            ("", true),
            ("file,label,confidence,error\n", true),
            (report::SIGNATURE, true),
            ("<!doctype html>\n<html>", false),
            ("\u{fffd}JFIF", false),
            ("notes", false),
        ] {
            std::fs::write(&path, content).expect("written");
            assert_eq!(is_writable(), may_be_replaced, "{content}");
        }
        std::fs::write(&path, "file,label,confidence,error\n").expect("written");
        record_digest(&path);
        assert!(is_writable());
        std::fs::write(&path, "file,label,confidence,error,mine\n").expect("written");
        assert!(!is_writable());
    }
}
