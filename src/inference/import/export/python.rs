//! Runs the exporter, a Python package that is embedded in this program. It converts a checkpoint
//! to ONNX, or embeds texts.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use dlc_os::fetch;
use dlc_os::process::TiedChild;
use dlc_os::progress::StepClock;
use dlc_os::signals::Interruptible;
use dlc_sandbox::{NOT_STARTED_STATUS, OWN_PROGRAM};
use dlc_types::Digest;

use super::checkpoint::Checkpoint;
use super::confinement::{self, Installation, Interpreter};
use super::error::ExportError;
use super::limits::Limits;
use super::{cache, environment};

const PACKAGE: &str = "dlc_export";
const INSTALLATION_MODULE: &str = "dlc_export.installation";
/// The subdirectory of the work directory that holds links to the checkpoint's files.
const CHECKPOINT_DIRECTORY: &str = "checkpoint";
/// How much is read of the exporter's messages, in bytes.
const MESSAGES_BYTES_MAX: u64 = 64 << 10;
/// The interpreters that are tried on the `PATH`.
pub(super) const PROGRAMS: [&str; 2] = ["python3", "python"];
const POLL_PERIOD: Duration = Duration::from_millis(50);

macro_rules! embed {
    ($($name:literal),*) => {
        [$(($name, include_str!(concat!("../python/dlc_export/", $name)))),*]
    };
}

/// The name and the text of each file of the package that its command line needs.
const SOURCES: [(&str, &str); 25] = embed!(
    "__init__.py",
    "__main__.py",
    "adapters.py",
    "branches.py",
    "convert.py",
    "from_open_clip.py",
    "from_timm.py",
    "from_transformers.py",
    "installation.py",
    "outputs.py",
    "packages.py",
    "pipeline.py",
    "preprocessing/__init__.py",
    "preprocessing/filters.py",
    "preprocessing/guesses.py",
    "preprocessing/modes.py",
    "preprocessing/obstacles.py",
    "preprocessing/order.py",
    "preprocessing/probes.py",
    "preprocessing/search.py",
    "preprocessing/steps.py",
    "preprocessing/summary.py",
    "preprocessing/values.py",
    "reference.py",
    "test_images.py"
);

/// Returns a text that changes with each release, and with each change to the exporter.
pub(super) fn exporter_version() -> String {
    let sources = SOURCES.map(|(_, text)| text).concat();
    format!("{} {}", env!("CARGO_PKG_VERSION"), Digest::of(sources.as_bytes()))
}

/// A subcommand of the exporter. `dlc_export/__main__.py` describes each subcommand.
#[derive(Clone, Copy)]
pub(super) enum Task<'a> {
    Check,
    Export,
    /// The work directory must have a file with these texts.
    EmbedTexts(&'a [String]),
}

impl Task<'_> {
    fn name(self) -> &'static str {
        match self {
            Task::Check => "check",
            Task::Export => "export",
            Task::EmbedTexts(_) => "embed-texts",
        }
    }
}

/// Runs `task` on a checkpoint. The results, and temporary files, go into the absolute path `work`.
pub(super) fn run(
    task: Task,
    display_name: &str,
    checkpoint: &Checkpoint,
    work: &Path,
    clock: &mut StepClock,
) -> Result<(), ExportError> {
    let source = &work.join(CHECKPOINT_DIRECTORY);
    checkpoint.link_into(source).map_err(ExportError::io(source))?;
    unpack(&work.join(PACKAGE)).map_err(ExportError::io(work))?;
    confinement::warn_if_incomplete();
    let limits = match task {
        Task::Check | Task::Export => Limits::of_export(checkpoint.bytes()),
        Task::EmbedTexts(texts) => Limits::of_texts(checkpoint.bytes(), texts),
    };
    let mut exporter = Exporter { clock, checkpoint, work, limits, log: log_path(display_name)? };
    let interpreter = exporter.choose_interpreter()?;
    exporter.clock.begin("loading the model in Python");
    exporter.run(&interpreter, task)
}

/// The state for running the Python package `dlc_export` on one checkpoint.
struct Exporter<'a> {
    clock: &'a mut StepClock,
    checkpoint: &'a Checkpoint,
    work: &'a Path,
    limits: Limits,
    log: PathBuf,
}

impl Exporter<'_> {
    /// Chooses the Python for the exporter: `DLC_PYTHON`, or else the first Python with the
    /// required packages (the wheel's, then from the `PATH`), or else the Python of an environment
    /// that dlc installs in the user's cache.
    fn choose_interpreter(&mut self) -> Result<Interpreter, ExportError> {
        if let Some(program) = std::env::var_os("DLC_PYTHON").filter(|program| !program.is_empty())
        {
            // Make a path absolute, because the exporter runs in another directory.
            let is_path = program.as_encoded_bytes().contains(&b'/');
            let absolute = std::path::absolute(&program).ok().filter(|_| is_path);
            return self.inspect(Command::new(absolute.unwrap_or(program.into())));
        }
        for program in fetch::wheel_python().into_iter().chain(PROGRAMS.map(PathBuf::from)) {
            let checked = self
                .inspect(Command::new(program))
                .and_then(|interpreter| self.run(&interpreter, Task::Check).map(|()| interpreter));
            match checked {
                // This Python is missing, too old or broken, or it lacks a package. Try the next
                // Python.
                Err(
                    ExportError::Spawn { .. }
                    | ExportError::Failed { .. }
                    | ExportError::Refused(_),
                ) => {}
                checked => return checked,
            }
        }
        self.inspect(environment::python()?)
    }

    /// Asks `python` where it is installed, to build its sandbox. This query runs outside the
    /// sandbox, and so must not touch the untrusted checkpoint.
    fn inspect(&mut self, mut python: Command) -> Result<Interpreter, ExportError> {
        if dlc_sandbox::is_off() {
            return Ok(Interpreter::Unconfined(python));
        }
        // No module on the `PYTHONPATH` runs outside the sandbox, not even `sitecustomize`.
        let search_path = std::env::var_os("PYTHONPATH").unwrap_or_default();
        python.env_remove("PYTHONPATH").env_remove("PYTHONSAFEPATH");
        python.args(["-m", INSTALLATION_MODULE]).arg(search_path);
        // Unpack a fresh copy, because a confined run may have changed the package in the work
        // directory.
        let parent = self.work.with_file_name("");
        let directory = tempfile::tempdir_in(&parent).map_err(ExportError::io(parent))?;
        let directory = directory.path();
        unpack(&directory.join(PACKAGE)).map_err(ExportError::io(directory))?;
        self.execute(python, directory)?;
        Ok(Interpreter::Confined(Installation::read(directory)?))
    }

    fn run(&mut self, interpreter: &Interpreter, task: Task) -> Result<(), ExportError> {
        let mut python = interpreter.command(self.checkpoint, self.work)?;
        python.args(["-m", PACKAGE, task.name()]);
        python.arg(self.work.join(CHECKPOINT_DIRECTORY)).arg(self.work);
        // Whatever a checkpoint says, the libraries must not try to download anything.
        python.env("HF_HUB_OFFLINE", "1").env("NO_COLOR", "1");
        self.execute(python, self.work)
    }

    /// Runs `command`, and shows the steps that it reports. The log file is kept only after an
    /// unexpected failure.
    fn execute(&mut self, mut command: Command, directory: &Path) -> Result<(), ExportError> {
        let log = &self.log;
        let path = directory.join("messages");
        command.stdout(File::create(&path).map_err(ExportError::io(&path))?);
        command.stderr(File::create(log).map_err(ExportError::io(log))?);
        let messages = File::open(&path).map_err(ExportError::io(&path))?;
        let mut shown = 0;
        let status = wait(&mut command, directory, |child| {
            for step in read_lines(&messages, "step: ").into_iter().skip(shown) {
                self.clock.begin(&step);
                shown += 1;
            }
            self.limits.check(child.usage())
        })?;
        let error = match read_lines(&messages, "refused: ").pop() {
            Some(reason) => Some(ExportError::Refused(reason)),
            None if status.success() => None,
            None if is_launcher_failure(&command, status) => {
                let output = File::open(log).map_err(ExportError::io(log))?;
                Some(ExportError::Sandbox(read_lines(&output, "").pop().unwrap_or_default()))
            }
            None => {
                let reason = read_lines(&messages, "failed: ").pop();
                let reason = reason.unwrap_or_else(|| status.to_string());
                return Err(ExportError::Failed { reason, log: log.clone() });
            }
        };
        let _ = fs::remove_file(log);
        error.map_or(Ok(()), Err)
    }
}

/// Returns whether `command` ran this program to start Python in a sandbox, and that failed before
/// Python started.
fn is_launcher_failure(command: &Command, status: ExitStatus) -> bool {
    command.get_program() == OWN_PROGRAM && status.code() == Some(NOT_STARTED_STATUS)
}

/// Returns the rest of each complete line that begins with `prefix`, near the start of `file`.
fn read_lines(mut file: &File, prefix: &str) -> Vec<String> {
    let mut bytes = Vec::new();
    let _ = file.rewind().and_then(|()| file.take(MESSAGES_BYTES_MAX).read_to_end(&mut bytes));
    let text = String::from_utf8_lossy(&bytes);
    let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
    lines.filter_map(|line| line.strip_prefix(prefix)).map(String::from).collect()
}

/// Returns the path of a subprocess's log file, which is named after `subject`. The log is kept if
/// the subprocess fails.
pub(super) fn log_path(subject: &str) -> Result<PathBuf, ExportError> {
    let name = Path::new(subject).file_name().unwrap_or_default().to_string_lossy();
    cache::file("logs", &format!("{name}.log"))
}

/// Runs `command`, and calls `poll` regularly until it ends. Ctrl-C or an error of `poll` kills the
/// command.
///
/// The command runs in `directory`, which must not hold untrusted files. Python imports modules
/// from its working directory, and relative entries of `PATH` and `PYTHONPATH` lead there too.
pub(super) fn wait(
    command: &mut Command,
    directory: &Path,
    mut poll: impl FnMut(&TiedChild) -> Result<(), ExportError>,
) -> Result<ExitStatus, ExportError> {
    let interruptible = Interruptible::begin();
    let program = PathBuf::from(command.get_program());
    let failed = |cause| ExportError::Spawn { program: program.clone(), cause };
    let mut child =
        TiedChild::spawn(command.current_dir(directory).stdin(Stdio::null())).map_err(failed)?;
    loop {
        let status = child.try_wait().map_err(failed)?;
        poll(&child)?;
        interruptible.check()?;
        match status {
            Some(status) => return Ok(status),
            None => std::thread::sleep(POLL_PERIOD),
        }
    }
}

/// Returns whether the program exists, and ends with status 0. Its output is discarded.
pub(super) fn succeeds(command: &mut Command, directory: &Path) -> Result<bool, ExportError> {
    match wait(command.stdout(Stdio::null()).stderr(Stdio::null()), directory, |_| Ok(())) {
        Ok(status) => Ok(status.success()),
        Err(ExportError::Spawn { .. }) => Ok(false),
        Err(interrupted) => Err(interrupted),
    }
}

fn unpack(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory.join("preprocessing"))?;
    SOURCES.iter().try_for_each(|(name, text)| fs::write(directory.join(name), text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_but_those_of_the_python_api_is_embedded() {
        let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/dlc_export");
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
