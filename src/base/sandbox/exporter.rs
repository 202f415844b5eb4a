//! Confines the exporter: a Python program that loads an untrusted checkpoint with large libraries,
//! and converts it to ONNX.
//!
//! The parent process starts its own executable again, as a *launcher*. The launcher restricts its
//! files and its system calls, and then replaces itself with Python, which cannot lift either
//! restriction. Unlike a process that runs a model, the exporter may read a whole Python
//! installation, and write one directory.

mod grants;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use landlock::{
    AccessFs, RulesetCreatedAttr as _, RulesetError, make_bitflags, path_beneath_rules,
};

use self::grants::Grants;
use super::server::{prepare_process, unless_off};
use super::{OWN_PROGRAM, SANDBOX_FLAG, files, syscalls};

/// The argument after `--sandbox` that selects the launcher: the process that confines itself and
/// then executes the exporter. The launcher must call [`exec_exporter`].
pub const EXPORTER_WORKLOAD: &str = "exporter";
/// The exit status of a process that could not confine or start the Python model exporter. Its
/// error output says why.
pub const NOT_STARTED_STATUS: i32 = 126;
/// Ends each list of paths among the launcher's arguments. No absolute path looks like this.
const SEPARATOR: &str = "--";

/// The system files that Python and its libraries read, in addition to [`files::SYSTEM_PATHS`].
const SYSTEM_PATHS: [&str; 18] = [
    "/dev/urandom",
    "/etc/localtime",
    "/etc/mime.types",
    "/etc/os-release",
    "/etc/ssl/certs",
    "/etc/ssl/openssl.cnf",
    "/gnu/store",
    "/lib",
    "/lib64",
    "/nix/store",
    "/proc/self",
    "/proc/stat",
    "/usr/lib",
    "/usr/lib64",
    "/usr/local/lib",
    "/usr/local/lib64",
    "/usr/share/locale",
    "/usr/share/zoneinfo",
];
const LINKER_CACHE: &str = "/etc/ld.so.cache";

/// The files that the Python model exporter may use. All paths are absolute, and need not exist.
#[derive(Clone, Debug)]
pub struct ExporterProfile {
    /// The only directory in which the exporter may write. It cannot create links, pipes or devices
    /// there.
    pub work: PathBuf,
    /// The files and directories that the exporter may read. The dotfiles of these directories stay
    /// unreadable. The [secrets](dlc_os::secrets) stay unreadable at any depth.
    pub readable: Vec<PathBuf>,
    /// Directories in which the exporter may read only the shared libraries.
    pub library_directories: Vec<PathBuf>,
}

impl ExporterProfile {
    /// Returns the command that runs `program` under this profile, with an empty environment. The
    /// caller adds the program's arguments and variables.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(OWN_PROGRAM);
        command.env_clear().args([SANDBOX_FLAG, EXPORTER_WORKLOAD]);
        command.arg(&self.work).arg(SEPARATOR);
        for paths in [&self.readable, &self.library_directories, &dlc_os::secrets::paths()] {
            command.args(paths.iter().filter(|path| path.is_absolute())).arg(SEPARATOR);
        }
        command.arg(program);
        command
    }

    fn restrict_files(&self, secrets: &[PathBuf]) -> Result<(), RulesetError> {
        let mut grants = Grants::new(secrets);
        let system_paths = files::SYSTEM_PATHS.iter().chain(&SYSTEM_PATHS).map(PathBuf::from);
        let system_paths = Vec::from_iter(system_paths);
        files::pin_inodes(&system_paths);
        for path in &system_paths {
            grants.add(path);
        }
        for path in &self.readable {
            grants.add_without_hidden_entries(path);
        }
        let mut library_directories = linker_directories();
        library_directories.extend(self.library_directories.iter().cloned());
        for directory in &library_directories {
            files::libraries_in(directory).iter().for_each(|library| grants.add(library));
        }
        let read = make_bitflags!(AccessFs::{ReadFile | ReadDir});
        let write = make_bitflags!(AccessFs::{WriteFile | Truncate});
        let change = make_bitflags!(AccessFs::{MakeReg | MakeDir | RemoveFile | RemoveDir | Refer});
        files::deny_all()?
            .add_rules(path_beneath_rules(&grants.readable, read | AccessFs::Execute))?
            .add_rules(path_beneath_rules(&grants.listable, AccessFs::ReadDir))?
            .add_rules(path_beneath_rules(["/dev/null"], read | write))?
            .add_rules(path_beneath_rules([&self.work], read | write | change))?
            .restrict_self()
            .map(drop)
    }
}

/// Returns the directories of the libraries in the dynamic linker's cache, such as the CUDA
/// libraries.
fn linker_directories() -> BTreeSet<PathBuf> {
    // The cache ends with a table of C strings, which has the path of each library.
    let cache = std::fs::read(LINKER_CACHE).unwrap_or_default();
    let paths = cache.split(|byte| *byte == 0).filter(|text| text.starts_with(b"/"));
    paths.filter_map(|path| Path::new(OsStr::from_bytes(path)).parent()).map(Into::into).collect()
}

/// Confines this process, which [`ExporterProfile::command`] has started, and executes the program.
pub fn exec_exporter() -> ! {
    // Skip the program name, `SANDBOX_FLAG` and `EXPORTER_WORKLOAD`.
    let arguments = Vec::from_iter(std::env::args_os().skip(3));
    let Err(error) = confine_and_exec(&arguments);
    eprintln!("{error}");
    dlc_os::process::exit(NOT_STARTED_STATUS)
}

fn confine_and_exec(arguments: &[OsString]) -> io::Result<Infallible> {
    let lists = Vec::from_iter(arguments.splitn(5, |argument| argument == SEPARATOR));
    let [[work], readable, library_directories, secrets, [program, arguments @ ..]] = lists[..]
    else {
        return Err(io::Error::other("the launcher has malformed arguments"));
    };
    let paths = |list: &[OsString]| Vec::from_iter(list.iter().map(PathBuf::from));
    let profile = ExporterProfile {
        work: work.into(),
        readable: paths(readable),
        library_directories: paths(library_directories),
    };
    prepare_process()?;
    unless_off(|| profile.restrict_files(&paths(secrets)).map_err(io::Error::other))?;
    unless_off(syscalls::restrict_exporter)?;
    let cause = Command::new(program).args(arguments).exec();
    Err(io::Error::other(format!(
        "{} does not start inside the sandbox ({cause}). Set DLC_PYTHON to a Python of this \
         machine, and not to a Python in a container",
        program.display()
    )))
}
