//! Creates the pinned Python environment of the exporter, in the user's cache.
//!
//! The build of torch that pip finds by default does not import without 3.4 GB of CUDA libraries.
//! So torch comes from conda-forge if a conda client is installed. pip installs the other packages,
//! with the user's configuration.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use dlc_os::progress;

use super::cache::Entry;
use super::error::ExportError;
use super::python;

const REQUIREMENTS: &str = include_str!("../python/dlc_export/requirements.txt");
const CONDA_PROGRAMS: [&str; 3] = ["micromamba", "mamba", "conda"];
const CONDA_PACKAGES: [&str; 4] =
    ["python=3.11", "pip", "pytorch-cpu=2.12.1", "torchvision=0.27.1=cpu*"];
const PIP_PACKAGES: [&str; 2] = ["torch==2.13.0", "torchvision==0.28.0"];
/// A script that succeeds only in a Python that can install the requirements.
const VERSION_CHECK: &str = "import sys, ensurepip, venv; sys.exit(sys.version_info < (3, 11))";
/// The directory of the Python environment within its cache entry.
const PREFIX: &str = "environment";
/// The interval at which the progress bar measures the size of the growing environment.
const MEASURE_PERIOD: Duration = Duration::from_secs(3);

/// A program that creates an environment.
#[derive(Clone, Copy)]
enum Installer {
    Conda(&'static str),
    /// A Python, with its module `venv`.
    Venv(&'static str),
}

/// Returns the command that starts the environment's Python. Creates the environment if necessary.
pub(super) fn python() -> Result<Command, ExportError> {
    let key = [REQUIREMENTS, &CONDA_PACKAGES.concat(), &PIP_PACKAGES.concat()];
    let entry = Entry::new("environments", "python", &key)?;
    // A virtual environment links to the Python that has created it, which may be gone.
    if entry.is_complete() && !program(entry.path()).exists() {
        entry.remove();
    }
    entry.ensure(create)?;
    Ok(isolated_python(entry.path()))
}

fn program(directory: &Path) -> PathBuf {
    directory.join(PREFIX).join("bin/python")
}

/// Returns a command for the environment's Python that ignores the user's own packages and
/// `PYTHONPATH`.
fn isolated_python(directory: &Path) -> Command {
    let mut command = Command::new(program(directory));
    command.args(["-E", "-s"]);
    command
}

fn create(directory: &Path) -> Result<(), ExportError> {
    let log = python::log_path("environment")?;
    let output = File::create(&log).map_err(ExportError::io(&log))?;
    let mut error = ExportError::NoInstaller;
    // Try each installer, because a mirror may serve only conda-forge or only PyPI.
    for installer in installers(directory)? {
        if installer.install(directory, &output)? {
            let _ = fs::remove_file(log);
            return Ok(());
        }
        let _ = fs::remove_dir_all(directory.join(PREFIX));
        error = ExportError::Install(log.clone());
    }
    Err(error)
}

/// Returns the first conda client and the first suitable Python on the `PATH`.
fn installers(directory: &Path) -> Result<Vec<Installer>, ExportError> {
    let first = |programs: &[&'static str], arguments: &[&str]| {
        for program in programs {
            if python::succeeds(Command::new(program).args(arguments), directory)? {
                return Ok::<_, ExportError>(Some(*program));
            }
        }
        Ok(None)
    };
    let conda = first(&CONDA_PROGRAMS, &["--version"])?.map(Installer::Conda);
    let venv = first(&python::PROGRAMS, &["-I", "-c", VERSION_CHECK])?.map(Installer::Venv);
    Ok(conda.into_iter().chain(venv).collect())
}

impl Installer {
    /// Returns the approximate sizes in bytes of the download, and of the finished environment.
    fn sizes(self) -> [u64; 2] {
        match self {
            Installer::Conda(_) => [400_000_000, 2_200_000_000],
            Installer::Venv(_) => [2_700_000_000, 5_300_000_000],
        }
    }

    fn announce(self, directory: &Path) {
        let [download, installed] = self.sizes().map(|bytes| bytes as f64 / 1e9);
        let method = match self {
            Installer::Conda(program) => format!("{program} and pip (torch for the CPU)"),
            Installer::Venv(_) => "pip (with micromamba or conda it would be smaller)".into(),
        };
        progress::notice(&format!(
            "exporting needs Python with torch, so {method} will download about {download:.1} GB, \
             once, and install {installed:.1} GB in {}. Set DLC_PYTHON to use a Python of your own",
            directory.display()
        ));
    }

    fn commands(self, directory: &Path) -> [Command; 2] {
        let (Installer::Conda(program) | Installer::Venv(program)) = self;
        let mut create = Command::new(program);
        let mut install = isolated_python(directory);
        install.args(["-m", "pip", "install", "--no-input", "--no-cache-dir"]);
        install.args(REQUIREMENTS.lines().filter(|line| !line.starts_with('#')));
        // pip does not count a conda environment as a virtual environment.
        install.env("PIP_REQUIRE_VIRTUALENV", "0").env("PIP_USER", "0");
        match self {
            Installer::Conda(_) => {
                create.args(["create", "--yes", "--override-channels", "--channel", "conda-forge"]);
                create.args(CONDA_PACKAGES).arg("--prefix");
            }
            Installer::Venv(_) => {
                create.args(["-I", "-m", "venv"]);
                install.args(PIP_PACKAGES);
            }
        }
        create.arg(directory.join(PREFIX));
        [create, install]
    }

    /// Creates the environment in `directory`, and returns whether that succeeded. The installers'
    /// output goes to `log`.
    fn install(self, directory: &Path, log: &File) -> Result<bool, ExportError> {
        self.announce(directory);
        let downloads = tempfile::tempdir_in(directory).map_err(ExportError::io(directory))?;
        let total = self.sizes().iter().sum();
        let bar = progress::steps(total, "install");
        let mut measured = Instant::now();
        let mut measure = |_: &_| {
            if measured.elapsed() > MEASURE_PERIOD {
                bar.set_position(size_of_tree(directory).clamp(bar.position(), total - 1));
                measured = Instant::now();
            }
            Ok(())
        };
        for mut command in self.commands(directory) {
            let output = || log.try_clone().map_err(ExportError::io(directory));
            command.stdout(output()?).stderr(output()?);
            command.env("TMPDIR", downloads.path()).env("CONDA_PKGS_DIRS", downloads.path());
            if !python::wait(&mut command, directory, &mut measure)?.success() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns the bytes below `directory`. A file with several hard links counts once in total.
fn size_of_tree(directory: &Path) -> u64 {
    let Ok(children) = fs::read_dir(directory) else { return 0 };
    let mut bytes = 0;
    for child in children.flatten() {
        let Ok(metadata) = child.metadata() else { continue };
        if metadata.is_dir() {
            bytes += size_of_tree(&child.path());
        } else {
            bytes += metadata.len() / metadata.nlink().max(1);
        }
    }
    bytes
}
