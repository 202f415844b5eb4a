//! The output of `classify` and `find`: result rows as CSV or JSON Lines, and optionally an HTML
//! report and a sorted directory.

use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use dlc_client::images::classifier::{Prediction, row_json, split_prediction};
use dlc_client::images::files;
use dlc_photos::report;
use dlc_photos::report::ClassifiedImage;
use dlc_photos::sort::{OutputFolder, Placement};
use dlc_protocol::result_csv::{csv_line, escape_csv_label};
use dlc_protocol::scheduler::Model;
use dlc_protocol::types::Digest;
use dlc_util::atomic_file::AtomicFile;
use dlc_util::signals::Interruptible;
use dlc_util::{atomic_file, dirs, progress, terminal};
use serde_json::json;

use crate::error::ImagesError;
use crate::{Caller, CommandError, CommandOutput, command_output};

/// Bytes read from an existing file to recognize it as earlier output.
const SIGNATURE_BYTES_MAX: u64 = 100;

/// The input paths and output options of `classify` and `find`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct OutputOptions {
    /// Write the rows to this file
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
    pub paths: Vec<PathBuf>,
}

/// The validated destinations of a command. Nothing is replaced until the results are complete.
pub(crate) struct Destinations {
    /// The `--out` file, for a [`RowWriter`].
    pub(crate) rows: Option<AtomicFile>,
    pub(crate) artifacts: Artifacts,
}

impl Destinations {
    /// Validates the destinations, so that the command fails before any inference.
    ///
    /// # Errors
    /// A destination is not writable, or would replace a file of the user's.
    pub(crate) fn open(output: &OutputOptions) -> Result<Destinations, CommandError> {
        let report = output.report.as_deref();
        if let Some(path) = report
            && output.out.as_deref() == report
        {
            return Err(ImagesError::SameOutput(path.into()).into());
        }
        let rows = output.out.as_deref().map(|path| open_output(path, &["file,", "{\""]));
        let rows = rows.transpose()?;
        let report = report.map(|path| open_output(path, &[report::SIGNATURE])).transpose()?;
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
    /// Writes the report and sorts the images. Returns how many could not be sorted.
    ///
    /// # Errors
    /// A destination is not writable, an input directory is lost, or the user interrupts the
    /// command.
    pub(crate) fn write(
        self,
        model: &str,
        shown: &[ClassifiedImage],
        interruptible: &Interruptible,
    ) -> Result<usize, CommandError> {
        if let Some(target) = self.report {
            report::write(&target, model, shown, interruptible)?;
            record_digest(&target.display_path);
            terminal::notice(&format!("the report is in {}", target.display_path));
        }
        let sorted = self.sorted.map(|it| it.sort(shown, interruptible));
        Ok(sorted.transpose()?.unwrap_or_default())
    }
}

/// What a command wants from its [`RowWriter`].
pub(crate) struct RowOptions {
    /// The maximum number of labels per row.
    pub(crate) top: u8,
    /// Whether CSV rows end with the model's name and digest.
    pub(crate) has_provenance: bool,
    /// Whether the command also writes keywords, which a broken pipe must not cut short.
    pub(crate) writes_keywords: bool,
}

/// Formats result rows, and writes them to standard output or to the `--out` file.
pub(crate) struct RowWriter<'a, 'b> {
    top: usize,
    model: Model,
    has_provenance: bool,
    /// Whether another output needs the labels, so that a broken pipe must not end the command.
    has_other_outputs: bool,
    is_pipe_closed: bool,
    caller: &'a mut Caller<'b>,
    /// `None` if the rows are printed.
    file: Option<(AtomicFile, std::io::BufWriter<File>)>,
}

impl<'a, 'b> RowWriter<'a, 'b> {
    /// Opens `target`, or else standard output, and writes any CSV header.
    ///
    /// # Errors
    /// The destination is not writable.
    pub(crate) fn new(
        target: Option<AtomicFile>,
        output: &OutputOptions,
        RowOptions { top, has_provenance, writes_keywords }: RowOptions,
        model: &Model,
        caller: &'a mut Caller<'b>,
    ) -> Result<RowWriter<'a, 'b>, CommandError> {
        let file = target.map(|target| {
            let file = std::io::BufWriter::new(target.create()?);
            Ok::<_, CommandError>((target, file))
        });
        let mut rows = RowWriter {
            top: top.into(),
            model: model.clone(),
            has_provenance,
            has_other_outputs: writes_keywords
                || output.sort_into.is_some()
                || output.report.is_some(),
            is_pipe_closed: false,
            file: file.transpose()?,
            caller,
        };
        if !rows.caller.wants_json {
            let more = (2..=top).flat_map(|n| [format!("label{n}"), format!("confidence{n}")]);
            let provenance = ["model", "digest"].into_iter().filter(|_| has_provenance);
            let header = ["file", "label", "confidence", "error"].map(String::from);
            let header = header.into_iter().chain(more);
            rows.write(&csv_line(header.chain(provenance.map(String::from))))?;
        }
        Ok(rows)
    }

    /// Formats one row as CSV or JSON, including the line terminator.
    pub(crate) fn format_row(&self, path: &Path, row: &Prediction) -> Vec<u8> {
        if self.caller.wants_json {
            let file = Some(files::escape_path(path));
            format!("{}\n", row_json(file, row, self.top, &self.model)).into_bytes()
        } else {
            let (labels, error) = split_prediction(row);
            let mut fields = vec![path.as_os_str().as_bytes().to_vec()];
            for rank in 0..self.top {
                let (label, probability) = match labels.get(rank) {
                    Some((label, probability)) => {
                        (escape_csv_label(label), format!("{probability:.6}"))
                    }
                    None => Default::default(),
                };
                fields.extend([label.into_bytes(), probability.into_bytes()]);
                if rank == 0 {
                    fields.push(error.unwrap_or_default().into());
                }
            }
            if self.has_provenance {
                let digest = self.model.digest.to_string();
                fields.extend([self.model.name.to_string().into_bytes(), digest.into_bytes()]);
            }
            csv_line(fields)
        }
    }

    /// Writes formatted rows.
    ///
    /// # Errors
    /// An I/O error, or [`CommandError::OutputClosed`] if the pipe is broken and no other output
    /// needs the labels.
    pub(crate) fn write(&mut self, line: &[u8]) -> Result<(), CommandError> {
        match &mut self.file {
            Some((target, file)) => {
                let _watch = progress::watch(target.display_path.as_ref());
                Ok(file.write_all(line).map_err(|error| target.error(error))?)
            }
            None if self.is_pipe_closed => Ok(()),
            None => match progress::suspend(|| (self.caller.print)(line)) {
                // As with `| head`.
                Err(error) if error.kind() == ErrorKind::BrokenPipe => {
                    self.is_pipe_closed = true;
                    self.has_other_outputs.then_some(()).ok_or(CommandError::OutputClosed)
                }
                result => result.map_err(CommandError::Stdout),
            },
        }
    }

    /// Commits the `--out` file, if any, and returns a summary of it.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn finish(self, images: usize) -> Result<CommandOutput, CommandError> {
        let Some((target, mut file)) = self.file else {
            return command_output("", json!(null));
        };
        let _watch = progress::watch(target.display_path.as_ref());
        // A network file system may report a full disk only now.
        let written = file.flush().and_then(|()| file.get_ref().sync_all());
        written.map_err(|error| target.error(error))?;
        target.commit()?;
        record_digest(&target.display_path);
        let noun = if images == 1 { "row" } else { "rows" };
        let text = format!("wrote {images} {noun} to {}", target.display_path);
        command_output(text, json!({ "images": images, "out": target.display_path }))
    }
}

/// Returns the path of the cache file that records the digest of the output file `result`.
fn record_path(result: &str) -> Option<PathBuf> {
    let path = std::path::absolute(result).ok()?;
    let name = Digest::of(path.as_os_str().as_bytes()).to_string();
    let directory = dirs::cache_dir("outputs")?;
    dirs::create_private(&directory).ok()?;
    Some(directory.join(name))
}

fn digest(result: &str) -> Option<String> {
    let mut hasher = blake3::Hasher::new();
    Some(hasher.update_reader(File::open(result).ok()?).ok()?.finalize().to_string())
}

/// Records the digest of an output file, so that a later run does not overwrite the user's edits.
fn record_digest(result: &str) {
    if let (Some(record_file), Some(digest)) = (record_path(result), digest(result))
        && atomic_file::write(&record_file, digest.as_bytes()).is_err()
    {
        // Without a record, the file is not protected. With a stale one, it would look edited.
        let _ = std::fs::remove_file(record_file);
    }
}

/// Opens an output file. An existing file is replaced only if it is empty, or is unmodified earlier
/// output that begins with one of `signatures`. Otherwise `--out *.jpg` would destroy an image.
fn open_output(path: &str, signatures: &[&str]) -> Result<AtomicFile, CommandError> {
    let _watch = progress::watch(path.as_ref());
    // Reading a pipe would block.
    if std::fs::metadata(path).is_ok_and(|it| !it.is_file() && !it.is_dir()) {
        return Err(ImagesError::SpecialOutput(path.into()).into());
    }
    let mut start = Vec::new();
    // `AtomicFile` reports what cannot be replaced at all.
    let _ =
        File::open(path).and_then(|file| file.take(SIGNATURE_BYTES_MAX).read_to_end(&mut start));
    let is_earlier_output =
        signatures.iter().any(|signature| start.starts_with(signature.as_bytes()));
    let recorded =
        record_path(path).and_then(|record_file| std::fs::read_to_string(record_file).ok());
    let is_changed = recorded.is_some() && recorded != digest(path);
    if start.is_empty() || is_earlier_output && !is_changed {
        // Detect a missing directory early, but leave nothing for the scan of the inputs to find.
        AtomicFile::new(path)?.create()?;
        return Ok(AtomicFile::new(path)?);
    }
    let error =
        if is_earlier_output { ImagesError::OutputEdited } else { ImagesError::ForeignOutput };
    Err(error(path.into()).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unmodified_earlier_output_is_replaced() {
        let directory = tempfile::tempdir().expect("created");
        let path = directory.path().join("out").display().to_string();
        let is_writable = || open_output(&path, &["file,", report::SIGNATURE]).is_ok();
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
