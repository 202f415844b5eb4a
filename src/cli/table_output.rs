//! Where `infer` and `results` write their table: to standard output, a pipe, or a file that
//! appears complete or not at all.

use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;

use dlc_client::ErrorKind;
use dlc_model::postprocess::known_schemas;
use dlc_protocol::model::ModelKey;
use dlc_protocol::results::Row;
use dlc_table::{Schema, TableFormat, TableLayout, TableWriter};
use dlc_util::atomic_file::{AtomicFile, WriteError};
use dlc_util::progress;

use crate::error::Failure;
use crate::{Caller, CommandError, output_file};

/// The path that means standard output.
pub(crate) const STDOUT: &str = "-";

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
    /// Determines the format from the extension. A stream without one gets CSV, or JSON Lines with
    /// `--json`.
    ///
    /// # Errors
    /// The extension names no format.
    pub(crate) fn new(path: &'a str, caller: &Caller) -> Result<TablePath<'a>, CommandError> {
        let _watch = progress::watch(path.as_ref());
        let kind = match std::fs::metadata(path) {
            _ if path == STDOUT => PathKind::Stdout,
            Ok(found) if is_stdout(&found) => PathKind::Stdout,
            Ok(found) if found.file_type().is_fifo() || found.file_type().is_char_device() => {
                PathKind::Pipe
            }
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

    /// Fails early where [`TablePath::open`] would fail for every schema that includes `schema`.
    ///
    /// # Errors
    /// As for [`TablePath::open`].
    pub(crate) fn check(&self, schema: Schema) -> Result<(), CommandError> {
        TableLayout::new(self.format, schema)?;
        if self.kind == PathKind::File {
            output_file::prepare(self.path, |file| dlc_table::may_be_table(file, self.format))?;
        }
        Ok(())
    }

    /// Checks that the table can be written. For a named pipe, this waits for its reader.
    ///
    /// # Errors
    /// The format cannot hold the columns, or the destination is not writable, or is a file of
    /// the user's.
    pub(crate) fn open(self, schema: Schema) -> Result<TableOutput, CommandError> {
        let layout = TableLayout::new(self.format, schema.clone())?;
        let destination = match self.kind {
            PathKind::Stdout => Destination::Stdout,
            PathKind::Pipe => {
                let pipe = File::options().write(true).open(self.path);
                let pipe = pipe.map_err(|error| WriteError::Io(self.path.into(), error))?;
                Destination::Pipe { path: self.path.into(), pipe }
            }
            PathKind::File => {
                let mut known = known_schemas();
                known.push(schema);
                let is_table = |file| dlc_table::is_table(file, self.format, &known);
                Destination::File(output_file::prepare(self.path, is_table)?.into())
            }
        };
        Ok(TableOutput { layout, destination })
    }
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
    layout: TableLayout,
    destination: Destination,
}

impl TableOutput {
    /// Replaces the schema. The types of kept columns are known only once the job has ended.
    ///
    /// # Errors
    /// The format cannot hold the columns.
    pub(crate) fn with_schema(self, schema: Schema) -> Result<TableOutput, CommandError> {
        Ok(TableOutput { layout: TableLayout::new(self.layout.format(), schema)?, ..self })
    }

    /// Begins the table of rows that `model` computes.
    ///
    /// # Errors
    /// The destination is not writable.
    pub(crate) fn begin<'a>(
        self,
        model: &ModelKey,
        caller: &'a mut Caller,
    ) -> Result<RowWriter<'a>, CommandError> {
        let sink = match self.destination {
            Destination::Stdout => Sink::Stdout { print: &mut *caller.print },
            Destination::Pipe { path, pipe } => Sink::Pipe { path, pipe },
            Destination::File(target) => Sink::File { file: target.create()?, target },
        };
        Ok(RowWriter { table: TableWriter::new(sink, self.layout, model) })
    }
}

/// An open destination. Its I/O errors wrap a [`CommandError`].
enum Sink<'a> {
    Stdout { print: &'a mut dyn FnMut(&[u8]) -> io::Result<()> },
    Pipe { path: String, pipe: File },
    File { target: Box<AtomicFile>, file: File },
}

impl Sink<'_> {
    fn write_chunk(&mut self, bytes: &[u8]) -> Result<(), CommandError> {
        match self {
            Sink::Stdout { print } => match progress::suspend(|| print(bytes)) {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                    Err(CommandError::OutputClosed)
                }
                result => result.map_err(CommandError::Stdout),
            },
            Sink::Pipe { path, pipe } => {
                Ok(pipe.write_all(bytes).map_err(|error| WriteError::Io(path.clone(), error))?)
            }
            Sink::File { target, file } => {
                let _watch = progress::watch(target.display_path.as_ref());
                Ok(file.write_all(bytes).map_err(|error| target.error(error))?)
            }
        }
    }
}

impl Write for Sink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_chunk(bytes).map(|()| bytes.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn unwrap_error(error: io::Error) -> CommandError {
    error.downcast().unwrap_or_else(|error| EncodeError(error).into())
}

/// A table that is being written. Dropping it leaves an earlier file in place.
pub(crate) struct RowWriter<'a> {
    table: TableWriter<Sink<'a>>,
}

/// A complete table that did not go to standard output.
pub(crate) struct WrittenTable {
    pub(crate) path: String,
    pub(crate) rows: u64,
}

impl WrittenTable {
    /// Returns the line that tells the user.
    pub(crate) fn to_text(&self) -> String {
        format!("wrote {} to {}", dlc_util::terminal::counted(self.rows, "row"), self.path)
    }
}

impl RowWriter<'_> {
    /// Appends a row of a job.
    ///
    /// # Errors
    /// The destination fails, or its reader has exited.
    pub(crate) fn write_row(&mut self, row: &Row) -> Result<(), CommandError> {
        self.table.write_row(row).map_err(unwrap_error)
    }

    /// See [`TableWriter::describe_coverage`].
    pub(crate) fn describe_coverage(&mut self, skipped: u64, is_complete: bool) {
        self.table.describe_coverage(skipped, is_complete);
    }

    /// Completes the table. Returns `None` for standard output, where nothing may follow it.
    ///
    /// # Errors
    /// The destination fails, or its reader has exited.
    pub(crate) fn finish(self) -> Result<Option<WrittenTable>, CommandError> {
        let rows = self.table.row_count();
        let path = match self.table.finish().map_err(unwrap_error)? {
            Sink::Stdout { .. } => return Ok(None),
            Sink::Pipe { path, .. } => path,
            Sink::File { target, file } => {
                let _watch = progress::watch(target.display_path.as_ref());
                // A network file system may report a full disk only now.
                file.sync_all().map_err(|error| target.error(error))?;
                target.commit()?;
                output_file::record_digest(&target.display_path);
                target.display_path.clone()
            }
        };
        Ok(Some(WrittenTable { path, rows }))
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
