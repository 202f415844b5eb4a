//! Resolves the DATASET of `infer`, and checks it before the model is prepared. It is, in order:
//!
//! 1. `-` for a list on standard input, an `s3://` address, or a path that begins with `/`, `./` or `../`;
//! 2. an uploaded dataset;
//! 3. a pattern that matches SDFS files;
//! 4. an existing local path, or a glob below an existing directory.
//!
//! A local list or local images that no node shares are uploaded with the job.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use dlc_client::datasets::TemporaryDataset;
use dlc_client::jobs::Unshared;
use dlc_client::{Client, ClientError, ErrorKind, jobs};
use dlc_protocol::address::is_in_bucket;
use dlc_protocol::client::Refusal;
use dlc_protocol::job::SinkSpec;
use dlc_protocol::omissions::Skipped;
use dlc_protocol::selection::{Format, UPLOADED_BYTES_MAX, join_glob, split_glob};
use dlc_source::names::has_image_extension;
use dlc_source::{Entry, EntryKind, Glob, Labels, Root, RootError, Store};
use dlc_util::progress;

use crate::error::Failure;
use crate::{CommandError, NodeKind};

/// The dataset that is a list on standard input.
pub(super) const STDIN: &str = "-";

/// Why a local path cannot be the dataset of a job. Paths are as the user typed them.
#[derive(Debug, thiserror::Error)]
pub enum LocalDatasetError {
    /// It is missing or inaccessible.
    #[error("cannot open the directory {path}: {cause}")]
    Open {
        /// The path.
        path: String,
        /// The underlying error.
        cause: io::Error,
    },
    /// It is a file of an unknown kind.
    #[error(
        "{0} is a file, but no image, and no .tar, .parquet, .csv or .txt file: name one of these"
    )]
    File(String),
    /// It cannot be listed, or has no entries.
    #[error(transparent)]
    Root(#[from] RootError),
    /// Its table of true labels is unusable.
    #[error(transparent)]
    Labels(#[from] dlc_source::LabelsError),
    /// It has entries, but no images.
    #[error(
        "there are no images in {path}: {}",
        .hint.as_deref().unwrap_or("name a directory that has some")
    )]
    NoImages {
        /// The path.
        path: String,
        /// How to read the shards in it.
        hint: Option<String>,
    },
    /// It is a glob or the name of a shard, and there is no such file.
    #[error("no file matches {0}")]
    NoMatch(String),
    /// It is a list that no node shares, and cannot be read.
    #[error("cannot read the list {0}: {1}")]
    ReadList(String, io::Error),
    /// It is a list that no node shares, and is too large.
    #[error(
        "the list {0} exceeds {limit} MiB, so the nodes must read it in place: put it below a share",
        limit = UPLOADED_BYTES_MAX >> 20
    )]
    TooLargeToUpload(String),
    /// It is standard input, which is a terminal.
    #[error(
        "the dataset - is a list on standard input: pipe one path or address per line into `dlc`"
    )]
    TerminalList,
    /// Its absolute path cannot be sent to the nodes.
    #[error("the path {0:?} is not valid UTF-8: rename the directory, or move the images")]
    NotUtf8(PathBuf),
    /// It exists, but the nodes of the cluster may not read it.
    #[error(
        "no live node shares {absolute}: restart the nodes that can read it with `--share {}`. \
         Images, but not shards, can also be stored as a dataset with `upload_data {}`",
        quote(.absolute), quote(.path)
    )]
    NotShared {
        /// The path.
        path: String,
        /// Its absolute path.
        absolute: String,
    },
}

impl Failure for LocalDatasetError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}

fn quote(word: &str) -> String {
    shlex::try_quote(word).map_or(word.into(), Into::into)
}

/// The dataset of a job.
pub(crate) struct Dataset {
    /// Its name or its absolute path.
    pub(crate) name: String,
    /// Its content, if that must be uploaded.
    pub(crate) unshared: Option<Unshared>,
}

/// Finds the `dataset` of a job with this `sink`.
///
/// # Errors
/// It names no inputs that the nodes may read, or a request fails.
pub(crate) fn resolve(
    client: &mut Client,
    dataset: &str,
    sink: &SinkSpec,
    node: NodeKind,
) -> Result<Dataset, CommandError> {
    if dataset == STDIN {
        return Ok(read_stdin()?);
    }
    let is_list = Format::of(dataset).is_text_list() || Format::of(dataset) == Format::Parquet;
    let (_, glob) = split(dataset);
    let has_images = glob.as_deref().is_none_or(|glob| Format::of(glob) == Format::Images);
    let name = find_name(client, dataset, node);
    if let Err(error) = &name
        && let Some(LocalDatasetError::NotShared { absolute, .. }) = error.downcast_ref()
    {
        if is_list && Path::new(dataset).is_file() {
            return Ok(read_list(dataset)?);
        }
        // A table of parts follows its dataset from run to run, so that must outlive the job.
        if has_images && *sink == SinkSpec::Sdfs {
            return list_images(dataset, absolute, glob);
        }
    }
    Ok(Dataset { name: name?, unshared: None })
}

/// Lists the images of `dataset`, which is `glob` below the absolute `directory`.
fn list_images(
    dataset: &str,
    directory: &str,
    glob: Option<String>,
) -> Result<Dataset, CommandError> {
    let name = join_glob(directory, glob.as_deref());
    let images = TemporaryDataset::list(directory, glob).map_err(ClientError::from)?;
    if let Ok(Err(error)) = Root::local(directory.as_ref()).map(|root| Labels::load(Arc::new(root)))
    {
        progress::notice(&format!("warning: the images get no true labels: {error}"));
    }
    if images.is_empty() {
        let hint = images.skipped().shard_hint();
        return Err(LocalDatasetError::NoImages { path: dataset.into(), hint }.into());
    }
    Ok(Dataset { name, unshared: Some(Unshared::Images(images)) })
}

fn read_list(path: &str) -> Result<Dataset, LocalDatasetError> {
    let _watch = progress::watch(path.as_ref());
    let list = read_limited(path, File::open(path))?;
    let (directory, name) = split(path);
    uploaded(&directory, name.as_deref(), list)
}

/// Reads lines or a Parquet file, as if that were in the working directory.
fn read_stdin() -> Result<Dataset, LocalDatasetError> {
    if io::stdin().is_terminal() {
        return Err(LocalDatasetError::TerminalList);
    }
    let list = read_limited("on standard input", Ok(io::stdin()))?;
    let name = if list.starts_with(b"PAR1") { "stdin.parquet" } else { "stdin.txt" };
    uploaded(".", Some(name), list)
}

fn read_limited(name: &str, file: io::Result<impl Read>) -> Result<Vec<u8>, LocalDatasetError> {
    let mut list = Vec::new();
    let read = file.and_then(|file| file.take(UPLOADED_BYTES_MAX + 1).read_to_end(&mut list));
    read.map_err(|cause| LocalDatasetError::ReadList(name.into(), cause))?;
    if list.len() as u64 > UPLOADED_BYTES_MAX {
        return Err(LocalDatasetError::TooLargeToUpload(name.into()));
    }
    Ok(list)
}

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
            Err(ClientError::Refused(Refusal::NoInputs(_))) if is_local() => {}
            result => return Ok(result.map(|()| dataset.into())?),
        }
    }
    if let Some((text, Err(cause))) = glob.map(|text| (text, Glob::new(text))) {
        return Err(LocalDatasetError::Root(RootError::Glob(text.into(), cause)).into());
    }
    if is_in_bucket(dataset) {
        jobs::check_dataset(client, dataset)?;
        return Ok(dataset.into());
    }
    if node == NodeKind::Lasting {
        return resolve_shared(client, &directory, glob);
    }
    let real = real_directory(&directory)?;
    match glob {
        None => check_has_images(dataset)?,
        Some(_) if has_match(&directory, glob) => {}
        Some(_) => return Err(LocalDatasetError::NoMatch(dataset.into()).into()),
    }
    Ok(join_glob(&real, glob))
}

/// Returns the directory of `dataset`, and the glob below it. Whatever exists on this machine is
/// taken literally, even if its name has brackets.
pub(super) fn split(dataset: &str) -> (String, Option<String>) {
    let _watch = progress::watch(dataset.as_ref());
    let path = Path::new(dataset);
    let mut existing =
        path.ancestors().filter(|ancestor| !is_in_bucket(dataset) && ancestor.is_dir());
    let literal = existing.next().and_then(Path::to_str).unwrap_or_default();
    let rest = dataset[literal.len()..].trim_start_matches('/');
    let (directory, glob) = match rest {
        "" => (literal.into(), None),
        name if path.is_file() && Format::of(name) != Format::Images => {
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

/// Returns a glob that matches only the image `name`, such as `cat.pn[g]`. The nodes would take a path
/// without a wildcard for a directory.
fn glob_of(name: &str) -> String {
    let mut glob = join_glob(name, None);
    let last = glob.pop().expect("the name has an extension");
    format!("{glob}[{last}]")
}

fn has_match(directory: &str, glob: Option<&str>) -> bool {
    let list = || {
        let root: Arc<dyn Store> = Arc::new(Root::local(directory.as_ref()).ok()?);
        root.list(None, Some(Glob::new(glob?).ok()?)).ok()?.next()
    };
    list().is_some()
}

fn exists(path: &str) -> bool {
    let _watch = progress::watch(path.as_ref());
    Path::new(path).symlink_metadata().is_ok()
}

/// Returns `glob` below an absolute path of the directory that is shared. It prefers one that keeps the
/// symbolic links, because they may lead elsewhere on the nodes.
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

/// Returns `None` for a path with `..`, whose meaning depends on the links before it.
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

/// Lists the directory up to its first image.
fn check_has_images(path: &str) -> Result<(), LocalDatasetError> {
    let mut skipped = Skipped::default();
    for entry in dlc_source::local_images(path.as_ref())? {
        let Entry { path, kind: EntryKind::Skipped(skip) } = entry? else { return Ok(()) };
        skip.count(&path, &mut skipped);
    }
    Err(LocalDatasetError::NoImages { path: path.into(), hint: skipped.shard_hint() })
}
