//! The output of `classify` and `find`: result rows as CSV or JSON Lines, and optionally an HTML
//! report and a sorted directory.

use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use dlc_client::ClientError;
use dlc_client::images::classifier::{Ranked, row_json, split};
use dlc_client::images::files;
use dlc_photos::report;
use dlc_photos::report::Shown;
use dlc_photos::sort::Sorted;
use dlc_protocol::client::{csv_label, csv_line};
use dlc_protocol::scheduler::Model;
use dlc_protocol::types::Digest;
use dlc_util::atomic_file::AtomicFile;
use dlc_util::signals::Interruptible;
use dlc_util::{atomic_file, terminal};
use serde_json::json;

use crate::{Answer, Caller, answer};

/// Bytes read from an existing file to recognize it as earlier output.
const START_MAX: u64 = 100;

/// The input paths and output options of `classify` and `find`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Output {
    /// Write the rows to this file
    #[arg(long, value_name = "FILE")]
    pub out: Option<String>,
    /// Copy each image into a subdirectory of DIR named after its label. An earlier copy is moved
    /// if its label has changed
    #[arg(long, value_name = "DIR")]
    pub sort_into: Option<PathBuf>,
    /// Create hard links instead of copies. They take no space, but editing an image in DIR may
    /// change the original. Across file systems they are symbolic links, which break if the
    /// originals move
    #[arg(long, requires = "sort_into")]
    pub link: bool,
    /// Write an HTML report that shows the images by label
    #[arg(long, value_name = "FILE.html")]
    pub report: Option<String>,
    /// Image files and directories; put `--` before a path that begins with a dash
    #[arg(value_name = "PATH", required = true)]
    pub paths: Vec<PathBuf>,
}

/// The report and the sorted directory, which are written once all images have labels.
pub struct Results {
    sorted: Option<Sorted>,
    report: Option<AtomicFile>,
}

impl Results {
    /// Validates the destinations, so that the command fails before any inference.
    pub fn open(output: &Output) -> Result<Results, ClientError> {
        let sorted = output.sort_into.as_ref();
        let sorted = sorted.map(|folder| Sorted::open(folder, &output.paths, output.link));
        let report = output.report.as_deref();
        if let Some(path) = report
            && output.out.as_deref() == report
        {
            let why = "is given for both --out and --report: name two files";
            return Err(ClientError::local(path, why));
        }
        let report = report.map(|path| writable(path, &[report::START]));
        Ok(Results { sorted: sorted.transpose()?, report: report.transpose()? })
    }

    /// Writes the report and sorts the images. Returns how many could not be sorted.
    pub fn write(
        self,
        model: &str,
        shown: &[Shown],
        interruptible: &Interruptible,
    ) -> Result<usize, ClientError> {
        if let Some(target) = self.report {
            report::write(&target, model, shown, interruptible)?;
            remember(&target.local);
            terminal::notice(&format!("the report is in {}", target.local));
        }
        let sorted = self.sorted.map(|it| it.sort(shown, interruptible));
        Ok(sorted.transpose()?.unwrap_or_default())
    }
}

/// Formats result rows, and writes them to standard output or to the `--out` file.
pub struct Rows<'a, 'b> {
    top: usize,
    model: Model,
    has_provenance: bool,
    /// Whether another output needs the labels, so that a broken pipe must not end the command.
    has_other_use: bool,
    is_unread: bool,
    caller: &'a mut Caller<'b>,
    /// `None` if the rows are printed.
    file: Option<(AtomicFile, std::io::BufWriter<File>)>,
}

impl<'a, 'b> Rows<'a, 'b> {
    /// Opens the destination and writes any CSV header. Each row has up to `top` labels.
    pub fn new(
        output: &Output,
        (top, has_provenance, has_other_use): (u8, bool, bool),
        model: &Model,
        caller: &'a mut Caller<'b>,
    ) -> Result<Rows<'a, 'b>, ClientError> {
        let target = output.out.as_deref();
        let target = target.map(|path| writable(path, &["file,", "{\""]));
        let file = target.transpose()?.map(|target| {
            let file = std::io::BufWriter::new(target.create()?);
            Ok::<_, ClientError>((target, file))
        });
        let mut rows = Rows {
            top: top.into(),
            model: model.clone(),
            has_provenance,
            has_other_use: has_other_use || output.sort_into.is_some() || output.report.is_some(),
            is_unread: false,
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
    pub fn line(&self, path: &Path, row: &Ranked) -> Vec<u8> {
        if self.caller.wants_json {
            let file = Some(files::readable(path));
            format!("{}\n", row_json(file, row, self.top, &self.model)).into_bytes()
        } else {
            let (labels, error) = split(row);
            let mut fields = vec![path.as_os_str().as_bytes().to_vec()];
            for place in 0..self.top {
                let (label, share) = match labels.get(place) {
                    Some((label, share)) => (csv_label(label), format!("{share:.6}")),
                    None => Default::default(),
                };
                fields.extend([label.into_bytes(), share.into_bytes()]);
                if place == 0 {
                    fields.push(error.unwrap_or_default().into());
                }
            }
            if self.has_provenance {
                let digest = self.model.digest.to_string();
                fields.extend([self.model.name.clone().into_bytes(), digest.into_bytes()]);
            }
            csv_line(fields)
        }
    }

    /// Writes formatted rows.
    ///
    /// # Errors
    /// An I/O error, or [`ClientError::OutputClosed`] if the pipe is broken and no other output
    /// needs the labels.
    pub fn write(&mut self, line: &[u8]) -> Result<(), ClientError> {
        match &mut self.file {
            Some((target, file)) => {
                Ok(file.write_all(line).map_err(|error| target.error(error))?)
            }
            None if self.is_unread => Ok(()),
            None => match (self.caller.print)(line) {
                // As with `| head`.
                Err(error) if error.kind() == ErrorKind::BrokenPipe => {
                    self.is_unread = true;
                    self.has_other_use.then_some(()).ok_or(ClientError::Unread)
                }
                result => result.map_err(|error| ClientError::local("standard output", error)),
            },
        }
    }

    /// Commits the `--out` file, if any, and returns a summary of it.
    pub fn finish(self, images: usize) -> Result<Answer, ClientError> {
        let Some((target, mut file)) = self.file else {
            return answer("", json!(null));
        };
        file.flush().map_err(|error| target.error(error))?;
        target.commit()?;
        remember(&target.local);
        let text = format!("{images} images: the rows are in {}", target.local);
        answer(text, json!({ "images": images, "out": target.local }))
    }
}

/// Returns the path of the cache file that records the digest of the output file `result`.
fn record(result: &str) -> Option<PathBuf> {
    let path = std::path::absolute(result).ok()?;
    let name = Digest::of(path.as_os_str().as_bytes()).to_string();
    let folder = dlc_util::dirs::user_folder("XDG_CACHE_HOME", ".cache")?;
    Some(folder.join("dlc/results").join(name))
}

fn digest(result: &str) -> Option<String> {
    Some(Digest::of(&std::fs::read(result).ok()?).to_string())
}

/// Records the digest of an output file, so that a later run does not overwrite the user's edits.
fn remember(result: &str) {
    if let (Some(record), Some(digest)) = (record(result), digest(result)) {
        // Best effort: without a record, the file is not protected.
        let _ = std::fs::create_dir_all(record.with_file_name(""));
        let _ = atomic_file::write(record, digest.as_bytes());
    }
}

/// Opens an output file. An existing file is replaced only if it is empty, or is unmodified earlier
/// output that begins with one of `signatures`. Otherwise `--out *.jpg` would destroy an image.
fn writable(path: &str, starts: &[&str]) -> Result<AtomicFile, ClientError> {
    let mut start = Vec::new();
    // `AtomicFile` reports what cannot be replaced at all.
    let _ = File::open(path).and_then(|file| file.take(START_MAX).read_to_end(&mut start));
    let is_own = starts.iter().any(|own| start.starts_with(own.as_bytes()));
    let known = record(path).and_then(|record| std::fs::read_to_string(record).ok());
    let is_changed = known.is_some() && known != digest(path);
    if start.is_empty() || is_own && !is_changed {
        // Create it now, to detect a missing directory early.
        let target = AtomicFile::new(path)?;
        target.create()?;
        return Ok(target);
    }
    let why = match is_own {
        true => "has changed since `classify` wrote it: name another file, or remove it",
        false => "exists and was not written by `classify`: name another file, or remove it",
    };
    Err(ClientError::local(path, why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_replace_only_older_ones() {
        let folder = tempfile::tempdir().expect("created");
        let path = folder.path().join("out").display().to_string();
        let is_writable = || writable(&path, &["file,", report::START]).is_ok();
        assert!(is_writable());
        for (content, may_be_replaced) in [
            ("", true),
            ("file,label,confidence,error\n", true),
            (report::START, true),
            ("<!doctype html>\n<html>", false),
            ("\u{fffd}JFIF", false),
            ("notes", false),
        ] {
            std::fs::write(&path, content).expect("written");
            assert_eq!(is_writable(), may_be_replaced, "{content}");
        }
        std::fs::write(&path, "file,label,confidence,error\n").expect("written");
        remember(&path);
        assert!(is_writable());
        std::fs::write(&path, "file,label,confidence,error,mine\n").expect("written");
        assert!(!is_writable());
    }
}
