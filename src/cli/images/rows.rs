//! What `classify` and `find` write: a row for each image, and if the user wants them, a report and sorted folders.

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

/// Bytes that tell who has written a file.
const START_MAX: u64 = 100;

/// Where the answers go besides the rows.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Output {
    /// Write the rows to this file
    #[arg(long, value_name = "FILE")]
    pub out: Option<String>,
    /// Copy each photograph into a folder in DIR that is named after its label, or move its copy there from the folder of an
    /// earlier label
    #[arg(long, value_name = "DIR")]
    pub sort_into: Option<PathBuf>,
    /// Make links in place of copies. They take no room, but who changes a photograph in DIR may also change yours. On another disk,
    /// they are symbolic links, and lead nowhere if you move your photographs
    #[arg(long, requires = "sort_into")]
    pub link: bool,
    /// Write a page that shows the images by label
    #[arg(long, value_name = "FILE.html")]
    pub report: Option<String>,
    /// Images, and folders with images; put `--` before a path that begins with a dash
    #[arg(value_name = "PATH", required = true)]
    pub paths: Vec<PathBuf>,
}

/// What is made of the photographs when all of them have their labels.
pub struct Results {
    sorted: Option<Sorted>,
    report: Option<AtomicFile>,
}

impl Results {
    /// Finds out what cannot be written before any work begins.
    pub fn open(output: &Output) -> Result<Results, ClientError> {
        let sorted = output.sort_into.as_ref();
        let sorted = sorted.map(|folder| Sorted::open(folder, &output.paths, output.link));
        let report = output.report.as_deref();
        if let Some(path) = report
            && output.out.as_deref() == report
        {
            let why = "is for the rows and for the report: name two files";
            return Err(ClientError::local(path, why));
        }
        let report = report.map(|path| writable(path, &[report::START]));
        Ok(Results { sorted: sorted.transpose()?, report: report.transpose()? })
    }

    /// Returns how many photographs could not be sorted.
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

/// Where the rows go, and how they look.
pub struct Rows<'a, 'b> {
    top: usize,
    model: Model,
    has_provenance: bool,
    /// Whether the labels are needed even if nobody reads the rows.
    has_other_use: bool,
    is_unread: bool,
    caller: &'a mut Caller<'b>,
    /// `None` if the rows are printed.
    file: Option<(AtomicFile, std::io::BufWriter<File>)>,
}

impl<'a, 'b> Rows<'a, 'b> {
    /// Each row has up to `top` labels.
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

/// Where the digest of a file with results is kept.
fn record(result: &str) -> Option<PathBuf> {
    let path = std::path::absolute(result).ok()?;
    let name = Digest::of(path.as_os_str().as_bytes()).to_string();
    let folder = dlc_util::dirs::user_folder("XDG_CACHE_HOME", ".cache")?;
    Some(folder.join("dlc/results").join(name))
}

fn digest(result: &str) -> Option<String> {
    Some(Digest::of(&std::fs::read(result).ok()?).to_string())
}

/// Notes what a file with results says, so that a later run does not replace what a person has changed in it.
fn remember(result: &str) {
    if let (Some(record), Some(digest)) = (record(result), digest(result)) {
        // Without a note, the file can be replaced.
        let _ = std::fs::create_dir_all(record.with_file_name(""));
        let _ = atomic_file::write(record, digest.as_bytes());
    }
}

/// A file for results. Refuses to replace anything but unchanged older ones, which begin with one of `starts`. With `--out *.jpg`,
/// the first photograph would be lost.
fn writable(path: &str, starts: &[&str]) -> Result<AtomicFile, ClientError> {
    let mut start = Vec::new();
    // `AtomicFile` reports what cannot be replaced at all.
    let _ = File::open(path).and_then(|file| file.take(START_MAX).read_to_end(&mut start));
    let is_own = starts.iter().any(|own| start.starts_with(own.as_bytes()));
    let known = record(path).and_then(|record| std::fs::read_to_string(record).ok());
    let is_changed = known.is_some() && known != digest(path);
    if start.is_empty() || is_own && !is_changed {
        // Its folder may be missing.
        let target = AtomicFile::new(path)?;
        target.create()?;
        return Ok(target);
    }
    let why = match is_own {
        true => "has changed since `classify` wrote it: name another file, or remove it",
        false => "exists, and `classify` has not written it: name another file, or remove it",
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
