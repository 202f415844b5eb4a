//! Decides which files and environment variables the exporter gets in its
//! [sandbox](dlc_sandbox::ExporterProfile).
//!
//! The exporter is confined because the checkpoint is untrusted.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use dlc_os::progress;
use dlc_sandbox::ExporterProfile;
use serde::Deserialize;

use super::checkpoint::Checkpoint;
use super::error::{ExportError, invalid};

const INSTALLATION_FILE: &str = "installation.json";

/// A Python that has been chosen for the exporter.
pub(super) enum Interpreter {
    Confined(Installation),
    /// The command that starts Python without a sandbox (`DLC_SANDBOX=off`). The user's program is
    /// not resolved to an interpreter, so it may be a wrapper that starts a container.
    Unconfined(Command),
}

/// What `dlc_export/installation.py` reports about the Python that runs it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Installation {
    /// The interpreter itself, and not a script that starts it, such as a shim of pyenv.
    program: PathBuf,
    /// The environment variables that the interpreter needs to find its modules and libraries in
    /// the sandbox.
    environment: BTreeMap<String, String>,
    /// The paths of the installation that the sandbox must let the exporter read.
    readable: Vec<PathBuf>,
    library_directories: Vec<PathBuf>,
}

impl Installation {
    /// Reads the description of a Python installation that `dlc_export/installation.py` has written
    /// into `directory`.
    pub(super) fn read(directory: &Path) -> Result<Installation, ExportError> {
        let path = directory.join(INSTALLATION_FILE);
        let bytes = fs::read(&path).map_err(ExportError::io(&path))?;
        serde_json::from_slice(&bytes).map_err(|error| invalid(INSTALLATION_FILE, error))
    }

    fn confined_command(
        &self,
        checkpoint: &Checkpoint,
        work: &Path,
    ) -> Result<Command, ExportError> {
        let profile = ExporterProfile {
            work: work.into(),
            readable: [self.readable.clone(), checkpoint.readable_files()].concat(),
            library_directories: self.library_directories.clone(),
        };
        // Give the libraries a private home for their caches and temporary files.
        let home = work.join("home");
        let hub_cache = home.join("hub");
        checkpoint.create_hub_cache(&hub_cache)?;
        let mut command = profile.command(&self.program);
        command.envs(&self.environment);
        command.env("HOME", &home).env("TMPDIR", &home).env("HF_HUB_CACHE", hub_cache);
        // Without a name, torch would look the user up in `/etc/passwd`.
        command.env("USER", "exporter");
        command.env("CUDA_VISIBLE_DEVICES", "").env("PYTHONDONTWRITEBYTECODE", "1");
        Ok(command)
    }
}

impl Interpreter {
    /// Returns the command that starts Python to export `checkpoint`, with `work` as the directory
    /// for its output. The caller adds its arguments.
    pub(super) fn command(
        &self,
        checkpoint: &Checkpoint,
        work: &Path,
    ) -> Result<Command, ExportError> {
        match self {
            Interpreter::Confined(installation) => installation.confined_command(checkpoint, work),
            Interpreter::Unconfined(python) => {
                let mut command = Command::new(python.get_program());
                // `PYTHONSAFEPATH` would hide the exporter's package in the current directory.
                command.args(python.get_args()).env_remove("PYTHONSAFEPATH");
                Ok(command)
            }
        }
    }
}

/// Warns if the sandbox is off or lacks Landlock, so that an export could reach the user's other
/// files.
pub(super) fn warn_if_incomplete() {
    if dlc_sandbox::is_off() {
        progress::notice(
            "warning: DLC_SANDBOX is off, so a malicious checkpoint can do all that this user can",
        );
    } else if !dlc_sandbox::has_landlock() {
        progress::notice(
            "warning: this kernel has no Landlock, so a malicious checkpoint could read and change \
             this user's files: use Linux 5.13 or newer with Landlock enabled, or only models that \
             you trust",
        );
    }
}
