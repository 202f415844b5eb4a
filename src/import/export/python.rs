//! Runs the exporter, a Python package that is embedded in this program.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use dlc_protocol::types::Digest;
use dlc_util::process::TiedChild;
use dlc_util::signals::Interruptible;
use dlc_util::{fetch, progress};

use super::checkpoint::Checkpoint;
use super::error::ExportError;
use super::{cache, environment};

const PACKAGE: &str = "dlc_export";
/// The interpreters that are tried on the `PATH`.
pub(super) const PROGRAMS: [&str; 2] = ["python3", "python"];
const POLL_PERIOD: Duration = Duration::from_millis(50);

macro_rules! embed {
    ($($name:literal),*) => {
        [$(($name, include_str!(concat!("../../python/dlc_export/", $name)))),*]
    };
}

/// The name and the text of each file of the package that its command line needs.
const SOURCES: [(&str, &str); 23] = embed!(
    "__init__.py",
    "__main__.py",
    "adapters.py",
    "branches.py",
    "convert.py",
    "from_open_clip.py",
    "from_timm.py",
    "from_transformers.py",
    "outputs.py",
    "packages.py",
    "pipeline.py",
    "preprocessing/__init__.py",
    "preprocessing/filters.py",
    "preprocessing/guesses.py",
    "preprocessing/modes.py",
    "preprocessing/probes.py",
    "preprocessing/search.py",
    "preprocessing/steps.py",
    "preprocessing/summary.py",
    "preprocessing/values.py",
    "reference.py",
    "test_images.py",
    "zero_shot.py"
);

/// Returns a text that changes with each release, and with each change to the exporter.
pub(super) fn exporter_version() -> String {
    let sources = SOURCES.map(|(_, text)| text).concat();
    format!("{} {}", env!("CARGO_PKG_VERSION"), Digest::of(sources.as_bytes()))
}

/// A command of the exporter. Its `__main__.py` describes them.
#[derive(Clone, Copy)]
pub(super) enum Task {
    Check,
    Export,
    EmbedLabels,
}

/// Runs `task` on a checkpoint. The results, and temporary files, go into the absolute path `work`.
pub(super) fn run(
    task: Task,
    display_name: &str,
    checkpoint: &Checkpoint,
    work: &Path,
) -> Result<(), ExportError> {
    let source = &work.join("checkpoint");
    checkpoint.link_into(source).map_err(ExportError::io(source))?;
    unpack(&work.join(PACKAGE)).map_err(ExportError::io(work))?;
    let mut command = exporter(interpreter(source, work)?, task, source, work);
    let log = log_path(display_name)?;
    let messages = work.join("messages");
    command.stdout(File::create(&messages).map_err(ExportError::io(&messages))?);
    command.stderr(File::create(&log).map_err(ExportError::io(&log))?);
    let read = |prefix: &str| -> Vec<String> {
        let text = fs::read_to_string(&messages).unwrap_or_default();
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        lines.filter_map(|line| line.strip_prefix(prefix)).map(String::from).collect()
    };
    let mut shown = 0;
    let status = wait(&mut command, work, || {
        for step in read("step: ").into_iter().skip(shown) {
            progress::notice(&format!("{display_name}: {step}"));
            shown += 1;
        }
    })?;
    let refusal = read("refused: ").pop();
    if !status.success() && refusal.is_none() {
        let reason = read("failed: ").pop().unwrap_or_else(|| status.to_string());
        return Err(ExportError::Failed { reason, log });
    }
    let _ = fs::remove_file(log);
    refusal.map_or(Ok(()), |reason| Err(ExportError::Refused(reason)))
}

/// Returns the file for the output of a program, which stays if the program fails.
pub(super) fn log_path(subject: &str) -> Result<PathBuf, ExportError> {
    let name = Path::new(subject).file_name().unwrap_or_default().to_string_lossy();
    cache::file("logs", &format!("{name}.log"))
}

/// Runs `command`, and calls `poll` regularly until it ends. Ctrl-C kills it.
///
/// It runs in `directory`, which must be our own. Python imports modules from its working directory,
/// and relative entries of `PATH` and `PYTHONPATH` lead there too.
pub(super) fn wait(
    command: &mut Command,
    directory: &Path,
    mut poll: impl FnMut(),
) -> Result<ExitStatus, ExportError> {
    let interruptible = Interruptible::begin();
    let program = PathBuf::from(command.get_program());
    let failed = |cause| ExportError::Spawn { program: program.clone(), cause };
    let mut child =
        TiedChild::spawn(command.current_dir(directory).stdin(Stdio::null())).map_err(failed)?;
    loop {
        let status = child.try_wait().map_err(failed)?;
        poll();
        interruptible.check()?;
        match status {
            Some(status) => return Ok(status),
            None => std::thread::sleep(POLL_PERIOD),
        }
    }
}

/// Returns whether the program exists, and ends with status 0. Its output is discarded.
pub(super) fn succeeds(command: &mut Command, directory: &Path) -> Result<bool, ExportError> {
    match wait(command.stdout(Stdio::null()).stderr(Stdio::null()), directory, || {}) {
        Ok(status) => Ok(status.success()),
        Err(ExportError::Spawn { .. }) => Ok(false),
        Err(interrupted) => Err(interrupted),
    }
}

fn unpack(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory.join("preprocessing"))?;
    SOURCES.iter().try_for_each(|(name, text)| fs::write(directory.join(name), text))
}

/// Returns `DLC_PYTHON`, or else the wheel's Python or one on the `PATH` that has the packages, or
/// else that of the pinned environment.
fn interpreter(source: &Path, work: &Path) -> Result<Command, ExportError> {
    if let Some(program) = std::env::var_os("DLC_PYTHON").filter(|program| !program.is_empty()) {
        // The exporter runs in another directory.
        let is_path = program.as_encoded_bytes().contains(&b'/');
        let absolute = std::path::absolute(&program).ok().filter(|_| is_path);
        return Ok(Command::new(absolute.unwrap_or(program.into())));
    }
    for program in fetch::wheel_python().into_iter().chain(PROGRAMS.map(PathBuf::from)) {
        if succeeds(&mut exporter(Command::new(&program), Task::Check, source, work), work)? {
            return Ok(Command::new(program));
        }
    }
    environment::python()
}

fn exporter(mut python: Command, task: Task, source: &Path, work: &Path) -> Command {
    let task = match task {
        Task::Check => "check",
        Task::Export => "export",
        Task::EmbedLabels => "embed-labels",
    };
    python.args(["-m", PACKAGE, task]).args([source, work]);
    // Whatever a checkpoint says, nothing more is downloaded.
    python.env("HF_HUB_OFFLINE", "1").env("NO_COLOR", "1").env_remove("PYTHONSAFEPATH");
    python
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_but_those_of_the_python_api_is_embedded() {
        let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("../python/dlc_export");
        let mut missing = Vec::new();
        for directory in ["", "preprocessing/"] {
            for file in std::fs::read_dir(package.join(directory)).unwrap() {
                let name = format!("{directory}{}", file.unwrap().file_name().display());
                if name.ends_with(".py") && SOURCES.iter().all(|(embedded, _)| *embedded != name) {
                    missing.push(name);
                }
            }
        }
        missing.sort();
        assert_eq!(missing, ["from_onnx.py", "from_torch.py"]);
    }
}
