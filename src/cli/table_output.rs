//! Where `infer` and `results` write their table: to standard output, a pipe, or a file that
//! appears complete or not at all.

use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;

use dlc_client::jobs::JobResults;
use dlc_client::{ClientError, ErrorKind};
use dlc_model::postprocess::known_schemas;
use dlc_table::{Schema, TableFormat, TableLayout, TableWriter};
use dlc_util::atomic_file::{AtomicFile, WriteError};
use dlc_util::progress;
use dlc_util::signals::Interruptible;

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
        TableLayout::new(self.format, schema.clone())?;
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
        Ok(TableOutput { format: self.format, destination })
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
    format: TableFormat,
    destination: Destination,
}

impl TableOutput {
    /// Writes the rows of an ended job. Returns `None` if they went to standard output, where
    /// nothing may follow them.
    ///
    /// # Errors
    /// The format cannot hold the columns, the rows cannot be read or written, or the user
    /// interrupts. An earlier file then stays in place.
    pub(crate) fn write(
        self,
        JobResults { summary, mut rows }: JobResults,
        caller: &mut Caller,
    ) -> Result<Option<WrittenTable>, CommandError> {
        let interruptible = Interruptible::begin();
        // The types of kept columns are known only once the job has ended.
        let layout = TableLayout::new(self.format, rows.table_schema()?)?;
        let sink = match self.destination {
            Destination::Stdout => Sink::Stdout { print: &mut *caller.print },
            Destination::Pipe { path, pipe } => Sink::Pipe { path, pipe },
            Destination::File(target) => Sink::File { file: target.create()?, target },
        };
        let mut table = TableWriter::new(sink, layout, &rows.model);
        let bar = progress::files(summary.rows, "writing");
        for row in bar.wrap_iter(rows) {
            interruptible.check().map_err(ClientError::from)?;
            table.write_row(&row?).map_err(unwrap_error)?;
        }
        table.describe_coverage(summary.skipped, summary.is_complete);
        let rows = table.row_count();
        let path = table.finish().map_err(unwrap_error)?.commit()?;
        bar.finish_and_clear();
        Ok(path.map(|path| WrittenTable { path, rows }))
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

/// The encoder of a table failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot encode the table: {0}: report this as a bug")]
pub(crate) struct EncodeError(pub(crate) io::Error);

impl Failure for EncodeError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Internal
    }
}
