//! Where `infer` and `results` write their table: to standard output, a pipe, or a file that
//! appears complete or not at all.

use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use dlc_client::jobs::JobResults;
use dlc_client::jobs::{LastRows, RowLimit};
use dlc_client::{ClientError, ErrorKind};
use dlc_datasets::SavedTable;
use dlc_messages::results::RowSample;
use dlc_model::postprocess::class_names::ClassNames;
use dlc_os::atomic_file::{AtomicFile, WriteError};
use dlc_os::signals::Interruptible;
use dlc_os::{links, parent, progress};
use dlc_rows::{Schema, TableFormat, TableLayout, TableWriter};
use dlc_types::model::ModelKey;
use dlc_types::row::Row;

use crate::error::Failure;
use crate::output::linked_files::LinkSearch;
use crate::output::output_file;
use crate::{Caller, CommandError};

/// The path that means standard output.
pub(crate) const STDOUT: &str = "-";
/// The size of [`WrittenTable::sample`], which the cluster keeps for each job in its history.
const SAMPLE_ROWS: usize = 24;
const SAMPLE_LIMIT: RowLimit = RowLimit::count(SAMPLE_ROWS).within(16 << 10);

/// Returns whether `word` looks like a value of `--out`.
pub(crate) fn is_table_path(word: &str) -> bool {
    word == STDOUT || word.ends_with('/') || TableFormat::of_path(word.as_ref()).is_ok()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PathKind {
    Stdout,
    /// A named pipe or a character device.
    Pipe,
    File,
}

/// The destination of a table, before it is opened.
pub(crate) struct TablePath<'a> {
    path: &'a str,
    kind: PathKind,
    pub(crate) format: TableFormat,
}

impl<'a> TablePath<'a> {
    /// Classifies `path`, and determines the format from its extension. A stream without an
    /// extension gets CSV, or JSON Lines with `--json`.
    ///
    /// # Errors
    /// The extension names no format.
    pub(crate) fn new(path: &'a str, caller: &Caller) -> Result<TablePath<'a>, CommandError> {
        // This guard warns the user if the file system hangs.
        let _watch = progress::watch(path.as_ref());
        let kind = match std::fs::metadata(path) {
            _ if path == STDOUT => PathKind::Stdout,
            Ok(found) if is_stdout(&found) => PathKind::Stdout,
            Ok(found) if is_pipe(&found) => PathKind::Pipe,
            Ok(found) if found.is_dir() => return Err(WriteError::IsDirectory(path.into()).into()),
            _ => PathKind::File,
        };
        let format = if kind == PathKind::File || Path::new(path).extension().is_some() {
            TableFormat::of_path(path.as_ref())?
        } else if caller.wants_json {
            TableFormat::JsonLines
        } else {
            TableFormat::Csv
        };
        Ok(TablePath { path, kind, format })
    }

    /// Returns the path, if it names a regular file.
    pub(crate) fn file(&self) -> Option<&'a Path> {
        (self.kind == PathKind::File).then_some(Path::new(self.path))
    }

    /// Checks the destination before the model is prepared. `schema` has the columns known so far.
    /// Fails only if [`TablePath::open`] would fail whatever further columns the model adds.
    ///
    /// # Errors
    /// As for [`TablePath::open`].
    pub(crate) fn check(&self, schema: Schema) -> Result<(), CommandError> {
        TableLayout::new(self.format, schema)?;
        if self.kind == PathKind::File {
            self.prepare_file()?;
        }
        Ok(())
    }

    /// Checks that the table can be written. For a named pipe, this waits for its reader.
    ///
    /// # Errors
    /// The format cannot hold the columns, or the destination is not writable, or is an existing
    /// file other than an unedited table that dlc has written.
    pub(crate) fn open(self, schema: Schema) -> Result<TableOutput, CommandError> {
        TableLayout::new(self.format, schema)?;
        let destination = match self.kind {
            PathKind::Stdout => Destination::Stdout,
            PathKind::Pipe => {
                Destination::Pipe { path: self.path.into(), pipe: open_pipe(self.path)? }
            }
            PathKind::File => Destination::File(self.prepare_file()?.into()),
        };
        Ok(TableOutput { format: self.format, destination })
    }

    fn prepare_file(&self) -> Result<AtomicFile, CommandError> {
        output_file::prepare(self.path, |path| {
            let is_of_dlc = |table: SavedTable| {
                table.newest().read(|reader| Ok(reader.dlc_version().is_some()))
            };
            self.format == TableFormat::Parquet
                && SavedTable::open(&path.to_string_lossy()).and_then(is_of_dlc).unwrap_or(false)
        })
    }
}

fn is_pipe(found: &Metadata) -> bool {
    found.file_type().is_fifo() || found.file_type().is_char_device()
}

/// Opens a named pipe or a character device for writing.
fn open_pipe(path: &str) -> Result<File, WriteError> {
    // The resolved path is of no use, because the target of `/dev/fd/63` has no path.
    links::resolve(path.as_ref())?;
    let failed = |error| WriteError::Io(path.into(), error);
    let pipe = File::options().write(true).open(path).map_err(failed)?;
    // Another user may have replaced the pipe with a link to a file since the check.
    if !is_pipe(&pipe.metadata().map_err(failed)?) {
        return Err(failed(io::Error::other("it is no longer a pipe")));
    }
    Ok(pipe)
}

/// Recognizes `/dev/stdout` and its aliases, also if they lead to a regular file.
fn is_stdout(found: &Metadata) -> bool {
    let stdout = rustix::fs::fstat(rustix::stdio::stdout());
    stdout.is_ok_and(|stat| stat.st_dev == found.dev() && stat.st_ino == found.ino())
}

enum Destination {
    Stdout,
    Pipe { path: String, pipe: File },
    File(Box<AtomicFile>),
}

/// A destination that is ready for a table.
pub(crate) struct TableOutput {
    format: TableFormat,
    destination: Destination,
}

impl TableOutput {
    /// Writes the rows of an ended job. `local_root` is the directory from which its images were
    /// uploaded, if that is known.
    ///
    /// # Errors
    /// The format cannot hold the columns, the rows cannot be read or written, or the user
    /// interrupts. An earlier file then stays in place.
    pub(crate) fn write(
        self,
        mut results: JobResults,
        local_root: Option<&str>,
        caller: &mut Caller,
    ) -> Result<WrittenTable, CommandError> {
        // The types of the kept columns are known only once the job has ended.
        let schema = results.rows.table_schema()?;
        let is_for_duplicates = self.format == TableFormat::Parquet
            && schema.columns.iter().any(|column| column.name == "embedding");
        let mut links =
            if is_for_duplicates { LinkSearch::of(&mut results, local_root)? } else { None };
        let JobResults { summary, mut rows } = results;
        let mut has_links = false;
        let mut table = self.begin(schema, &rows.model, caller)?;
        let bar = progress::files(summary.rows, "writing");
        let names = ClassNames::of_model(&summary.labels);
        let mut sample = LastRows::new(SAMPLE_LIMIT);
        for (position, row) in (0..).zip(bar.wrap_iter(&mut rows)) {
            let row = row?;
            table.write_row(&row)?;
            has_links = has_links || links.as_mut().is_some_and(|links| links.may_be_linked(&row));
            if position as u64 + SAMPLE_ROWS as u64 >= summary.rows {
                // The cluster frees the model's classes with the rows.
                let truth = row.true_label().map(|truth| names.translate(truth).into());
                sample.insert(position, Row { truth, kept: None, ..row });
            }
        }
        let written = table.finish(|writer| {
            writer.record_labels(&summary.labels);
            writer.record_options(&summary.spec.output);
            writer.record_model(rows.model_record(&summary.spec));
            let vanished = summary.vanished_warning().map_or(0, |warning| warning.count());
            writer.record_flaws(vanished, summary.has_other_model());
            if is_for_duplicates {
                writer.record_links(has_links);
            }
            writer.describe_coverage(summary.skipped, summary.is_complete);
        });
        bar.finish_and_clear();
        let sample = RowSample { rows: sample.into_rows(), location: summary.location };
        Ok(WrittenTable { sample: Some(sample.into()), ..written? })
    }

    /// Begins a table with the rows of `model`.
    ///
    /// # Errors
    /// The format cannot hold the columns, or the file cannot be created.
    pub(crate) fn begin<'a>(
        self,
        schema: Schema,
        model: &ModelKey,
        caller: &'a mut Caller,
    ) -> Result<OpenTable<'a>, CommandError> {
        let interruptible = Interruptible::begin();
        let layout = TableLayout::new(self.format, schema)?;
        let file = match &self.destination {
            Destination::File(target) => std::path::absolute(target.path()).ok(),
            Destination::Stdout | Destination::Pipe { .. } => None,
        };
        let sink = match self.destination {
            Destination::Stdout => Sink::Stdout { print: &mut *caller.print },
            Destination::Pipe { path, pipe } => Sink::Pipe { path, pipe },
            Destination::File(target) => Sink::File { file: target.create()?, target },
        };
        let sink = MeasuredSink { sink, bytes: 0, footer_bytes: 0 };
        Ok(OpenTable { writer: TableWriter::new(sink, layout, model), file, interruptible })
    }
}

/// A table that is being written. If it is dropped, an earlier file stays in place.
pub(crate) struct OpenTable<'a> {
    writer: TableWriter<MeasuredSink<'a>>,
    file: Option<PathBuf>,
    interruptible: Interruptible,
}

impl<'a> OpenTable<'a> {
    /// Appends a row, unless the user has interrupted the command.
    pub(crate) fn write_row(&mut self, row: &Row) -> Result<(), CommandError> {
        self.interruptible.check().map_err(ClientError::from)?;
        self.writer.write_row(row).map_err(unwrap_error)
    }

    /// Lets `annotate` add the metadata, and completes the table.
    pub(crate) fn finish(
        mut self,
        annotate: impl FnOnce(&mut TableWriter<MeasuredSink<'a>>),
    ) -> Result<WrittenTable, CommandError> {
        annotate(&mut self.writer);
        let rows = self.writer.row_count();
        let MeasuredSink { sink, bytes, footer_bytes } =
            self.writer.finish().map_err(unwrap_error)?;
        Ok(WrittenTable {
            path: sink.commit()?,
            file: self.file,
            rows,
            bytes,
            footer_bytes,
            sample: None,
        })
    }
}

/// An open destination.
enum Sink<'a> {
    Stdout { print: &'a mut dyn FnMut(&[u8]) -> io::Result<()> },
    Pipe { path: String, pipe: File },
    File { target: Box<AtomicFile>, file: File },
}

impl Sink<'_> {
    fn write_chunk(&mut self, bytes: &[u8]) -> Result<(), CommandError> {
        match self {
            Sink::Stdout { print } => {
                progress::suspend(|| print(bytes)).map_err(CommandError::from_stdout)
            }
            Sink::Pipe { path, pipe } => {
                Ok(pipe.write_all(bytes).map_err(|error| WriteError::Io(path.clone(), error))?)
            }
            Sink::File { target, file } => {
                let _watch = progress::watch(target.display_path.as_ref());
                Ok(file.write_all(bytes).map_err(|error| target.error(error))?)
            }
        }
    }

    /// Completes the output, and returns its path unless it is standard output.
    fn commit(self) -> Result<Option<String>, WriteError> {
        match self {
            Sink::Stdout { .. } => Ok(None),
            Sink::Pipe { path, .. } => Ok(Some(path)),
            Sink::File { target, file } => {
                let _watch = progress::watch(target.display_path.as_ref());
                output_file::commit(&target, &file)?;
                Ok(Some(target.display_path.clone()))
            }
        }
    }
}

/// Measures what is written to a [`Sink`]. Its I/O errors wrap a [`CommandError`].
pub(crate) struct MeasuredSink<'a> {
    sink: Sink<'a>,
    bytes: u64,
    footer_bytes: u64,
}

impl Write for MeasuredSink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.sink.write_chunk(bytes).map_err(io::Error::other)?;
        self.bytes += bytes.len() as u64;
        // A Parquet file ends with the length of its footer and with its magic number. The encoder
        // returns the whole footer at once.
        let length = bytes.strip_suffix(b"PAR1").and_then(<[u8]>::last_chunk);
        self.footer_bytes = length.map_or(0, |length| u32::from_le_bytes(*length).into());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Recovers the `CommandError` that `MeasuredSink` has wrapped in `error`. Any other error comes
/// from the table's encoder.
fn unwrap_error(error: io::Error) -> CommandError {
    error.downcast().unwrap_or_else(|error| EncodeError(error).into())
}

/// A complete table.
pub(crate) struct WrittenTable {
    /// The table's path. `None` if the table went to standard output, where nothing may follow it.
    pub(crate) path: Option<String>,
    /// The absolute path of the table, if it is a regular file.
    pub(crate) file: Option<PathBuf>,
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    /// The size of the Parquet footer, which `bytes` includes. 0 for other formats.
    pub(crate) footer_bytes: u64,
    /// The last rows, if the table is that of a job.
    pub(crate) sample: Option<Box<RowSample>>,
}

impl WrittenTable {
    /// Returns the path to show to the user. When the Python package runs the command, the path is
    /// a temporary file that means nothing to them.
    pub(crate) fn shown_path(&self) -> Option<&str> {
        self.path.as_deref().filter(|_| !parent::is_program())
    }
}

/// The encoder of a table failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot encode the table: {0}: report this as a bug")]
pub(crate) struct EncodeError(pub(crate) io::Error);

impl Failure for EncodeError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Internal
    }
}
