//! Resolves the DATASET of `infer` and `train`, and checks it before the model is prepared. The
//! first of these interpretations that applies wins:
//!
//! 1. `-` for a list on standard input, an `s3://` address, or a path that begins with `/`, `./` or
//!    `../`;
//! 2. an uploaded dataset, which is refused if a local directory of its name has other images;
//! 3. a pattern that matches SDFS files;
//! 4. an existing local path, or a glob below an existing directory.
//!
//! A node *shares* a directory if it may read the files there in place (`node --share`). A local
//! list or local images that no node shares are uploaded with the job.
//!
//! A *list* is a file of paths or URLs of images, and a *shard* is a tar or Parquet file that
//! contains images. A *lasting* node belongs to a running cluster. A *temporary* node was started
//! for this command, so it has no uploaded datasets, and shares the dataset's directory.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use dlc_client::datasets::TemporaryDataset;
use dlc_client::jobs::Unshared;
use dlc_client::{Client, ClientError, ErrorKind, datasets, jobs};
use dlc_datasets::{ResultTable, SavedTable, Source};
use dlc_messages::client::Refusal;
use dlc_os::progress;
use dlc_os::terminal::{counted, notice};
use dlc_storage::names::has_image_extension;
use dlc_storage::{Glob, Root, RootError, Store};
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::scheme::{SchemeError, check_scheme};
use dlc_types::source::selection::{
    Format, Selection, UPLOADED_BYTES_MAX, join_glob, split_glob, split_root,
};

use crate::error::Failure;
use crate::{CommandError, NodeKind};

/// The DATASET argument that means a list of paths or URLs on standard input.
pub(crate) const STDIN: &str = "-";

/// Why a local path cannot be the dataset of a job. Paths are as the user typed them.
#[derive(Debug, thiserror::Error)]
pub enum LocalDatasetError {
    /// The directory is missing or inaccessible.
    #[error("cannot open the directory {path}: {cause}")]
    Open {
        /// The path as the user typed it.
        path: String,
        /// The underlying error.
        cause: io::Error,
    },
    /// The path names a file of an unsupported format.
    #[error(
        "{0} is a file, but no image, and no .tar, .parquet, .csv, .tsv, .jsonl or .txt file: name \
         one of these"
    )]
    File(String),
    /// The address has an unsupported URL scheme.
    #[error("cannot read the dataset: {0}")]
    Scheme(#[from] SchemeError),
    /// The directory cannot be listed, or has no entries.
    #[error(transparent)]
    Root(#[from] RootError),
    /// The dataset's table of true labels is unusable.
    #[error(transparent)]
    Labels(#[from] dlc_datasets::LabelsError),
    /// The directory has entries, but neither images nor tar or Parquet files.
    #[error("there are no images in {0}: name a directory that has images or shards, or a list")]
    NoImages(String),
    /// The dataset is a table of results, whose paths are relative to another directory.
    #[error(
        "{0} is a table of results, but `infer` needs images: name the dataset from which the \
         table was computed. If a column of the table has images, or their absolute paths or \
         URLs, name it with --column. A table of embeddings also takes --labels, or a model from \
         `train`"
    )]
    ResultTable(String),
    /// No file matches the glob or the name of the tar, Parquet or list file.
    #[error("no file matches {0}")]
    NoMatch(String),
    /// A list of paths or URLs must be uploaded for the job, but cannot be read.
    #[error("cannot read the list {0}: {1}")]
    ReadList(String, io::Error),
    /// A list of paths or URLs must be uploaded for the job, but exceeds the size limit.
    #[error(
        "the list {0} exceeds {limit} MiB, so the nodes must read it in place: put it below a share",
        limit = UPLOADED_BYTES_MAX >> 20
    )]
    TooLargeToUpload(String),
    /// A list that must be uploaded is a symbolic link that leaves its directory, and so could
    /// expose any file of the user's.
    #[error(
        "the list {0} is a symbolic link that leaves its directory, so it is not uploaded: name its \
         target, if that is the list that you mean"
    )]
    LinkedList(String),
    /// The dataset is `-`, but standard input is a terminal.
    #[error(
        "the dataset - is a list on standard input: pipe one path or address per line into `dlc`"
    )]
    TerminalList,
    /// The absolute path is not valid UTF-8, so it cannot be sent to the nodes.
    #[error("the path {0:?} is not valid UTF-8: rename the directory, or move the images")]
    NotUtf8(PathBuf),
    /// The directory exists, but the nodes of the cluster may not read it.
    #[error(
        "no live node shares {absolute}: restart the nodes that can read it with `--share {}`. \
         A job without --out DIR/ can also read images, but not shards, that you store with \
         `upload_data {}`",
        quote(.absolute), quote(.path)
    )]
    NotShared {
        /// The path as the user typed it.
        path: String,
        /// The absolute path of the directory.
        absolute: String,
    },
}

impl Failure for LocalDatasetError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}

/// A dataset is missing, and its name has the form of a repository on Hugging Face.
#[derive(Debug, thiserror::Error)]
#[error(
    "{cause}. If you mean the dataset on Hugging Face, download it first: `hf download {name} \
     --repo-type dataset --local-dir {name}`"
)]
struct NotDownloaded {
    name: String,
    cause: CommandError,
}

impl Failure for NotDownloaded {
    fn kind(&self) -> ErrorKind {
        self.cause.kind()
    }
}

/// Adds the command that downloads `dataset` to `error`, if the dataset is missing and may be
/// `OWNER/NAME` on Hugging Face. The hub is not asked, because a mistyped path may be confidential.
fn suggest_download(dataset: &str, error: CommandError) -> CommandError {
    let is_missing =
        matches!(error, CommandError::Client(ClientError::Refused(Refusal::NoInputs(_))))
            || matches!(error.downcast_ref(), Some(LocalDatasetError::Open { .. }));
    let Some((owner, name)) = dataset.split_once('/') else { return error };
    let is_word = |word: &str| {
        word.starts_with(|letter: char| letter.is_ascii_alphanumeric())
            && word.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-".contains(letter))
    };
    let is_file = has_image_extension(name.as_ref()) || Format::of(name) != Format::Images;
    if is_missing && is_word(owner) && is_word(name) && !is_file && !exists(owner) {
        return NotDownloaded { name: dataset.into(), cause: error }.into();
    }
    error
}

fn quote(word: &str) -> String {
    shlex::try_quote(word).map_or(word.into(), Into::into)
}

/// The dataset of a job.
pub(crate) struct Dataset {
    /// The dataset's name, absolute path or S3 address.
    pub(crate) name: String,
    /// The list of paths or URLs, or the images, to upload with the job, if no node can read them
    /// in place.
    pub(crate) unshared: Option<Unshared>,
}

/// Resolves the argument `dataset` for a job that writes to the destination `out`, or else to SDFS.
/// `selection` holds the values of `--column`, `--keep` and `--limit`.
///
/// # Errors
/// `dataset` names no inputs that the nodes may read, or a request fails.
pub(crate) fn resolve(
    client: &mut Client,
    dataset: &str,
    selection: Selection,
    out: Option<&str>,
    node: NodeKind,
) -> Result<Dataset, CommandError> {
    if dataset == STDIN {
        return Ok(read_stdin(&selection)?);
    }
    check_scheme(dataset).map_err(LocalDatasetError::from)?;
    let (directory, glob) = split(dataset);
    let selection = Selection { glob, ..selection };
    let name = find_name(client, dataset, node);
    let is_path = match &name {
        Ok(name) => split_root(name).is_some(),
        Err(error) => matches!(error.downcast_ref(), Some(LocalDatasetError::NotShared { .. })),
    };
    if is_path && find_result_table(dataset, &selection) == Some(ResultTable::WithoutImages) {
        return Err(LocalDatasetError::ResultTable(dataset.into()).into());
    }
    if is_path {
        warn_of_vanished(&directory);
    }
    if name.is_ok() && node == NodeKind::Temporary && !is_in_bucket(dataset) {
        examine(dataset, &directory, &selection)?;
    }
    if let Err(error) = &name
        && let Some(LocalDatasetError::NotShared { absolute, .. }) = error.downcast_ref()
    {
        let format = examine(dataset, &directory, &selection)?;
        if (format.is_text_list() || format == Format::Parquet) && Path::new(dataset).is_file() {
            return Ok(read_list(dataset, &selection)?);
        }
        // The coordinator refuses `--out DIR/` for uploaded images.
        if format == Format::Images && out.is_none() {
            return list_images(dataset, absolute, &selection);
        }
    }
    let name = name.map_err(|error| suggest_download(dataset, error))?;
    Ok(Dataset { name, unshared: None })
}

/// Examines whether the local `dataset` is a table of results that lacks images or true labels.
pub(crate) fn find_result_table(dataset: &str, selection: &Selection) -> Option<ResultTable> {
    if is_in_bucket(dataset) {
        return None;
    }
    let (directory, glob) = split(dataset);
    let _watch = progress::watch(directory.as_ref());
    ResultTable::find(directory.as_ref(), glob.as_deref(), selection.column.as_deref())
}

/// Warns if the dataset in `directory` is a table of results, some of whose inputs have vanished.
fn warn_of_vanished(directory: &str) {
    let _watch = progress::watch(directory.as_ref());
    if let Some(warning) = SavedTable::vanished_warning(directory.as_ref()) {
        notice(&format!(
            "warning: the dataset is a table with {} of vanished inputs, which this job reads too: \
             first run the job of {directory} with --prune",
            counted(warning.count(), "result")
        ));
    }
}

/// Detects the format of the files that `selection` selects in `directory`. Fails if there are no
/// inputs, unless `selection` has a glob. `dataset` is the name for the error message.
fn examine(
    dataset: &str,
    directory: &str,
    selection: &Selection,
) -> Result<Format, LocalDatasetError> {
    let source = Source::local(directory.as_ref(), selection.clone())?.detect_format()?;
    // If a glob matches no inputs, the job itself reports what the glob did match.
    if !source.has_inputs()? && selection.glob.is_none() {
        return Err(LocalDatasetError::NoImages(dataset.into()));
    }
    Ok(source.format())
}

/// Resolves a `dataset` that this process reads itself: a path, an `s3://` address, or `-`.
///
/// # Errors
/// `dataset` names no files.
pub(crate) fn resolve_without_node(dataset: &str) -> Result<Dataset, CommandError> {
    if dataset == STDIN {
        return Ok(read_stdin(&Selection::default())?);
    }
    check_scheme(dataset).map_err(LocalDatasetError::from)?;
    if is_in_bucket(dataset) {
        return Ok(Dataset { name: dataset.into(), unshared: None });
    }
    let name = resolve_local(dataset).map_err(|error| suggest_download(dataset, error.into()))?;
    Ok(Dataset { name, unshared: None })
}

/// Returns the local `dataset` with the real path of its directory.
fn resolve_local(dataset: &str) -> Result<String, LocalDatasetError> {
    let (directory, glob) = split(dataset);
    if glob.is_none() && has_image_extension(dataset.as_ref()) && !exists(dataset) {
        return Err(LocalDatasetError::NoMatch(dataset.into()));
    }
    let real = real_directory(&directory)?;
    if glob.is_some() && !has_match(&directory, glob.as_deref()) {
        return Err(LocalDatasetError::NoMatch(dataset.into()));
    }
    Ok(join_glob(&real, glob.as_deref()))
}

/// Lists the images of `dataset`, which is `selection` below the absolute `directory`.
fn list_images(
    dataset: &str,
    directory: &str,
    selection: &Selection,
) -> Result<Dataset, CommandError> {
    let name = join_glob(directory, selection.glob.as_deref());
    let images = TemporaryDataset::list(directory, selection).map_err(ClientError::from)?;
    if images.is_empty() {
        return Err(LocalDatasetError::NoImages(dataset.into()).into());
    }
    Ok(Dataset { name, unshared: Some(Unshared::Images(images.into())) })
}

fn read_list(path: &str, selection: &Selection) -> Result<Dataset, LocalDatasetError> {
    let _watch = progress::watch(path.as_ref());
    let list = read_limited(path, File::open(path), selection)?;
    let (directory, name) = split(path);
    // Refuse a symbolic link that leaves its directory: in a stranger's dataset it may lead to any
    // of the user's files, and any text would be uploaded as a list. Parquet files (magic number
    // `PAR1`) are exempt, because the cache of Hugging Face consists of such links.
    let target = std::fs::canonicalize(path)
        .map_err(|cause| LocalDatasetError::ReadList(path.into(), cause))?;
    let is_parquet = selection.format() == Format::Parquet && list.starts_with(b"PAR1");
    if !is_parquet && !target.starts_with(real_directory(&directory)?) {
        return Err(LocalDatasetError::LinkedList(path.into()));
    }
    uploaded(&directory, name.as_deref(), list)
}

/// Reads a text or Parquet list from standard input, as if it were a file in the working directory.
fn read_stdin(selection: &Selection) -> Result<Dataset, LocalDatasetError> {
    if io::stdin().is_terminal() {
        return Err(LocalDatasetError::TerminalList);
    }
    let list = read_limited("on standard input", Ok(io::stdin()), selection)?;
    let name = if list.starts_with(b"PAR1") { "stdin.parquet" } else { "stdin.txt" };
    uploaded(".", Some(name), list)
}

fn read_limited(
    name: &str,
    file: io::Result<impl Read>,
    selection: &Selection,
) -> Result<Vec<u8>, LocalDatasetError> {
    let read = file.and_then(|file| read_entries(file.take(UPLOADED_BYTES_MAX + 1), selection));
    let list = read.map_err(|cause| LocalDatasetError::ReadList(name.into(), cause))?;
    if list.len() as u64 > UPLOADED_BYTES_MAX {
        return Err(LocalDatasetError::TooLargeToUpload(name.into()));
    }
    Ok(list)
}

/// Reads the bytes of a list. Plain text with one entry per line is read only up to `--limit`.
fn read_entries(file: impl Read, selection: &Selection) -> io::Result<Vec<u8>> {
    let mut file = BufReader::new(file);
    let mut list = Vec::new();
    // Standard input has no file name and hence no glob. Assume that it has lines.
    let has_lines =
        selection.glob.is_none() || matches!(selection.format(), Format::Lines | Format::JsonLines);
    let mut entries = 0;
    while selection.room_after(entries) > 0 {
        let start = list.len();
        file.read_until(b'\n', &mut list)?;
        match str::from_utf8(&list[start..]) {
            Ok(line) if has_lines && !line.is_empty() && !list.starts_with(b"PAR1") => {
                entries += u64::from(line.contains(char::is_alphanumeric));
            }
            // The file has ended, or its format cannot be cut at a line.
            _ => return file.read_to_end(&mut list).map(|_| list),
        }
    }
    Ok(list)
}

/// Returns a dataset whose `list` of images will be uploaded with the job. The dataset's name is
/// the absolute path of `directory`, joined with `name` if given.
fn uploaded(
    directory: &str,
    name: Option<&str>,
    list: Vec<u8>,
) -> Result<Dataset, LocalDatasetError> {
    let directory = absolute_with_links(directory).map_or_else(|| real_directory(directory), Ok)?;
    Ok(Dataset { name: join_glob(&directory, name), unshared: Some(Unshared::List(list)) })
}

/// Returns the name or the absolute path under which the nodes find `dataset`.
fn find_name(client: &mut Client, dataset: &str, node: NodeKind) -> Result<String, CommandError> {
    let (directory, glob) = split(dataset);
    let glob = glob.as_deref();
    let is_path = ["/", "./", "../"].iter().any(|start| dataset.starts_with(start));
    if !is_path && !is_in_bucket(dataset) && node == NodeKind::Lasting {
        let is_local = || exists(dataset) || glob.is_some() && has_match(&directory, glob);
        match jobs::check_dataset(client, dataset) {
            // The cluster stores nothing under this name, so go on with the local path.
            Err(ClientError::Refused(Refusal::NoInputs(_))) if is_local() => {}
            Ok(()) if Path::new(dataset).is_dir() => {
                datasets::check_same_as_directory(client, dataset)?;
                return Ok(dataset.into());
            }
            Ok(()) if is_local() => {
                notice(&format!(
                    "{dataset} names files that the cluster stores. For the local files, write \
                     ./{dataset}"
                ));
                return Ok(dataset.into());
            }
            result => return Ok(result.map(|()| dataset.into())?),
        }
    }
    if let Some(text) = glob
        && let Err(cause) = Glob::new(text)
    {
        return Err(LocalDatasetError::Root(RootError::Glob(text.into(), cause)).into());
    }
    if is_in_bucket(dataset) {
        jobs::check_dataset(client, dataset)?;
        return Ok(dataset.into());
    }
    if node == NodeKind::Lasting {
        return resolve_shared(client, &directory, glob);
    }
    Ok(resolve_local(dataset)?)
}

/// Returns the directory or the S3 address that contains `dataset`, if the dataset is a path.
pub(crate) fn root(dataset: &str) -> String {
    if dataset == STDIN { ".".into() } else { split(dataset).0 }
}

/// Returns the directory of `dataset`, and the glob below it. Whatever exists on this machine is
/// taken literally, even if its name has brackets.
pub(super) fn split(dataset: &str) -> (String, Option<String>) {
    let _watch = progress::watch(dataset.as_ref());
    let path = Path::new(dataset);
    dlc_storage::refresh_path(path);
    let mut existing =
        path.ancestors().filter(|ancestor| !is_in_bucket(dataset) && ancestor.is_dir());
    let literal = existing.next().and_then(Path::to_str).unwrap_or_default();
    let rest = dataset[literal.len()..].trim_start_matches('/');
    let (directory, glob) = match rest {
        "" => (literal.into(), None),
        name if path.is_file() && Format::of(name) != Format::Images => {
            // Without a glob, `join_glob` escapes the wildcard characters in `name`.
            (literal.into(), Some(join_glob(name, None).trim_end_matches('/').into()))
        }
        name if path.is_file() && has_image_extension(path) => {
            (literal.into(), Some(glob_of(name)))
        }
        _ if path.is_file() => (dataset.into(), None),
        _ if literal.is_empty() => split_glob(dataset),
        _ => split_glob(&join_glob(literal, Some(rest))),
    };
    (if directory.is_empty() { ".".into() } else { directory }, glob)
}

/// Returns a glob that matches only the image `name`, such as `cat.pn[g]`. The nodes would take a
/// path without a wildcard for a directory.
fn glob_of(name: &str) -> String {
    let mut glob = join_glob(name, None);
    let last = glob.pop().expect("the name has an extension");
    format!("{glob}[{last}]")
}

fn has_match(directory: &str, glob: Option<&str>) -> bool {
    let Ok(root) = Root::local(directory.as_ref()) else { return false };
    let Some(Ok(glob)) = glob.map(Glob::new) else { return false };
    let root: Arc<dyn Store> = Arc::new(root);
    root.preview(Some(glob)).is_ok_and(|mut entries| entries.next().is_some())
}

/// Returns whether `dataset` is a single image on this machine.
pub(super) fn is_image(dataset: &str) -> bool {
    let _watch = progress::watch(dataset.as_ref());
    has_image_extension(dataset.as_ref()) && Path::new(dataset).is_file()
}

fn exists(path: &str) -> bool {
    let _watch = progress::watch(path.as_ref());
    Path::new(path).symlink_metadata().is_ok()
}

/// Joins `glob` to an absolute form of the directory `path` that a node may read. Prefers the form
/// that keeps symbolic links, because they may lead elsewhere on the nodes.
fn resolve_shared(
    client: &mut Client,
    path: &str,
    glob: Option<&str>,
) -> Result<String, CommandError> {
    let absolute = absolute_with_links(path);
    let real = match (real_directory(path), &absolute) {
        // The nodes may have a mount that this machine lacks.
        (Err(LocalDatasetError::Open { .. }), Some(_)) if path.starts_with('/') => {
            let dataset = join_glob(path, glob);
            jobs::check_dataset(client, &dataset)?;
            return Ok(dataset);
        }
        (real, _) => real?,
    };
    for candidate in absolute.iter().chain([&real]).map(|directory| join_glob(directory, glob)) {
        match jobs::check_dataset(client, &candidate) {
            Ok(()) => return Ok(candidate),
            Err(ClientError::Refused(Refusal::NotShared(_))) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(LocalDatasetError::NotShared { path: path.into(), absolute: real }.into())
}

/// Makes `path` absolute without resolving symbolic links. Returns `None` for a path with `..`,
/// whose meaning depends on the links before it.
fn absolute_with_links(path: &str) -> Option<String> {
    let absolute = std::path::absolute(path).ok()?;
    if absolute.components().any(|component| component == Component::ParentDir) {
        return None;
    }
    // Collecting the components drops a final slash.
    PathBuf::from_iter(absolute.components()).into_os_string().into_string().ok()
}

fn real_directory(path: &str) -> Result<String, LocalDatasetError> {
    let _watch = progress::watch(path.as_ref());
    let real = std::fs::canonicalize(path)
        .map_err(|cause| LocalDatasetError::Open { path: path.into(), cause })?;
    if !real.is_dir() {
        return Err(LocalDatasetError::File(path.into()));
    }
    real.into_os_string().into_string().map_err(|real| LocalDatasetError::NotUtf8(real.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_ends_the_upload_only_of_plain_lines() {
        let read = |name: &str, list: &[u8]| {
            let limit = std::num::NonZero::new(2);
            let selection = Selection { glob: Some(name.into()), limit, ..Selection::default() };
            read_entries(list, &selection).unwrap()
        };
        assert_eq!(read("a.txt", b"a\n\nb\nc\n"), b"a\n\nb\n");
        for (name, list) in [("a.csv", &b"url\na\nb\n"[..]), ("a.txt.gz", b"\x1f\x8b\na\nb\nc")] {
            assert_eq!(read(name, list), list);
        }
    }
}
