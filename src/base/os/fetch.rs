//! Downloads the large libraries and weights on first use, since the Python wheel omits them.
//!
//! The work is done by the Python package `dlc.fetch`, which `make` runs too. The wheel's launcher
//! names its Python in `DLC_WHEEL_PYTHON`. Other installations have all files, and fetch nothing.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::process::TiedChild;

/// The longest time for which [`poll`] blocks.
const POLL_TIME: Duration = Duration::from_secs(1);

static FETCHES: Mutex<BTreeMap<Component, Result<Fetch, FetchError>>> = Mutex::new(BTreeMap::new());
static HAS_CHANGED: Condvar = Condvar::new();

/// A dependency that is downloaded on demand into a directory in the user's cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Component {
    /// The shared libraries that `torch-runner` needs, in the subdirectory `lib`.
    Libtorch,
    /// OpenVINO and its plugin for ONNX Runtime, in the subdirectory `lib`.
    OpenVino,
    /// The pretrained weights of ResNet-50, in the file `imagenet.safetensors`.
    Resnet50,
}

impl Component {
    fn name(self) -> &'static str {
        match self {
            Component::Libtorch => "libtorch",
            Component::OpenVino => "openvino",
            Component::Resnet50 => "resnet50",
        }
    }
}

/// The state of a [`Component`]'s download.
#[derive(Clone, Debug)]
pub enum Fetch {
    /// The download is running. The field is its latest progress message, which may be empty.
    Running(String),
    /// The component is downloaded and verified, and is in this directory.
    Done(PathBuf),
}

/// Why a component is unavailable, and what to do.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct FetchError(String);

/// Returns the wheel's Python interpreter, or `None` if this program was not started by the wheel.
pub fn wheel_python() -> Option<PathBuf> {
    std::env::var_os("DLC_WHEEL_PYTHON").filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Returns the state of `component`'s download, which is started with `python` if necessary. Waits
/// up to a second for progress.
///
/// # Errors
///
/// Fails if the download has failed. The next call tries again.
pub fn poll(python: &Path, component: Component) -> Result<Fetch, FetchError> {
    let mut fetches = FETCHES.lock();
    // The user may have emptied the cache.
    fetches.retain(|_, fetch| !matches!(fetch, Ok(Fetch::Done(path)) if !path.exists()));
    let fetch = fetches.entry(component).or_insert_with(|| start(python.into(), component));
    if let Ok(Fetch::Running(_)) = fetch {
        HAS_CHANGED.wait_for(&mut fetches, POLL_TIME);
    }
    let fetch = fetches.get(&component).cloned().unwrap_or(Ok(Fetch::Running(String::new())));
    if fetch.is_err() {
        // Forget the failure, so that the next call starts a new download.
        fetches.remove(&component);
    }
    fetch
}

/// Blocks until `component` is installed, and returns its directory.
///
/// # Errors
///
/// Fails if the download fails. The next call tries again.
pub fn wait(python: &Path, component: Component) -> Result<PathBuf, FetchError> {
    loop {
        if let Fetch::Done(directory) = poll(python, component)? {
            return Ok(directory);
        }
    }
}

fn start(python: PathBuf, component: Component) -> Result<Fetch, FetchError> {
    let failed = move |error| FetchError(format!("cannot fetch {}: {error}", component.name()));
    let work = move || {
        record(component, run(&python, component).unwrap_or_else(|error| Err(failed(error))))
    };
    std::thread::Builder::new().name("fetch".into()).spawn(work).map_err(failed)?;
    Ok(Fetch::Running(String::new()))
}

fn record(component: Component, fetch: Result<Fetch, FetchError>) {
    FETCHES.lock().insert(component, fetch);
    HAS_CHANGED.notify_all();
}

/// Runs `python -m dlc.fetch` to completion, and records its progress. That program writes progress
/// to stderr, and the component's directory or an error to stdout.
fn run(python: &Path, component: Component) -> io::Result<Result<Fetch, FetchError>> {
    let (messages, stderr) = io::pipe()?;
    let (output, stdout) = io::pipe()?;
    let mut command = Command::new(python);
    // Run in `/`, because a package `dlc` in the working directory would shadow the installed one.
    command.args(["-m", "dlc.fetch", "--errors-to-stdout", component.name()]).current_dir("/");
    let mut child = TiedChild::spawn(command.stdin(Stdio::null()).stdout(stdout).stderr(stderr))?;
    // Close this process's write ends of the pipes, so that reading ends when the child exits.
    drop(command);
    let mut last_line = format!("fetching {} was interrupted", component.name());
    for line in BufReader::new(messages).lines() {
        last_line = line?;
        log::info!("{last_line}");
        record(component, Ok(Fetch::Running(last_line.clone())));
    }
    Ok(match io::read_to_string(output)?.trim_end_matches('\n') {
        // Python has crashed, or was killed.
        "" => Err(FetchError(last_line)),
        directory if child.wait()?.success() => Ok(Fetch::Done(directory.into())),
        error => Err(FetchError(error.into())),
    })
}
