//! The files that a sandbox process may open, enforced by Landlock (Linux 5.13 and newer).
//!
//! Libraries are allowed file by file, never by directory, so it does not matter where the cluster
//! key or the user's files are. Landlock also denies access to the memory of other processes.

use std::collections::BTreeSet;
use std::fs::DirEntry;
use std::io;
use std::path::{Path, PathBuf};

use landlock::{
    ABI, Access as _, AccessFs, AccessNet, CompatLevel, Compatible as _, Ruleset, RulesetAttr as _,
    RulesetCreated, RulesetCreatedAttr as _, RulesetError, Scope, path_beneath_rules,
};
use rustix::fs::{Mode, OFlags};

use super::{Hardware, SCRATCH_VARIABLE};

/// The Landlock version whose restrictions are requested. An older kernel applies the subset that
/// it supports.
const LANDLOCK_ABI: ABI = ABI::V6;

/// The paths that every sandbox process may read: the dynamic linker's cache, the CPU details that
/// inference runtimes need, and the memory limits for `dlc_os::memory`.
pub(super) const SYSTEM_PATHS: [&str; 9] = [
    "/etc/ld.so.cache",
    "/proc/cpuinfo",
    "/proc/meminfo",
    "/proc/self/cgroup",
    "/proc/self/status",
    "/sys/devices/system/cpu",
    "/sys/devices/system/node",
    "/sys/fs/cgroup",
    "/sys/kernel/mm/transparent_hugepage",
];
/// The paths that GPU drivers read, in addition to [`SYSTEM_PATHS`].
const GPU_PATHS: [&str; 13] = [
    "/proc/devices",
    "/proc/driver/nvidia",
    "/proc/driver/nvidia-uvm",
    "/proc/self/maps",
    "/proc/sys/vm/mmap_min_addr",
    "/sys/bus/pci",
    "/sys/class/drm",
    "/sys/dev/char",
    "/sys/devices",
    "/sys/module",
    // Under WSL, NVIDIA's driver loads its kernels and further libraries from here.
    "/usr/lib/wsl",
    "/usr/share/drirc.d",
    "/usr/share/libdrm",
];
/// The directory of this process's threads. NVIDIA's driver names its threads by writing `TID/comm`
/// here, and does not start otherwise.
const OWN_THREADS: &str = "/proc/self/task";
/// Where the Vulkan loader finds the manifests of drivers, unless a variable names them.
const VULKAN_DIRECTORIES: [&str; 3] =
    ["/etc/vulkan/icd.d", "/usr/local/share/vulkan/icd.d", "/usr/share/vulkan/icd.d"];

/// Returns the files that describe this machine's Vulkan drivers.
pub fn vulkan_manifests() -> Vec<PathBuf> {
    if let Some(files) = ["VK_DRIVER_FILES", "VK_ICD_FILENAMES"].iter().find_map(std::env::var_os) {
        return std::env::split_paths(&files).filter(|path| path.is_file()).collect();
    }
    let manifests = |directory: &str| list(directory.as_ref(), |name, _| name.ends_with(".json"));
    VULKAN_DIRECTORIES.into_iter().flat_map(manifests).collect()
}

/// Returns whether this kernel has Landlock. Without it, a sandbox process can read every file that
/// its parent can.
pub fn has_landlock() -> bool {
    let required = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    required.handle_access(AccessFs::ReadFile).and_then(Ruleset::create).is_ok()
}

/// Restricts the file access of the calling thread, and of the threads that it starts later.
pub(super) fn restrict(hardware: Hardware, plugins: Option<&Path>) -> io::Result<()> {
    let mut readable = Vec::from(SYSTEM_PATHS.map(PathBuf::from));
    let mut devices = Vec::new();
    let mut writable = Vec::new();
    if hardware == Hardware::Gpu {
        writable.push(PathBuf::from(OWN_THREADS));
        readable.extend(GPU_PATHS.iter().chain(&VULKAN_DIRECTORIES).map(PathBuf::from));
        readable.extend(vulkan_manifests());
        devices.extend(list("/dev/dri".as_ref(), |name, _| name.starts_with("renderD")));
        // `dxg` is the GPU under WSL.
        devices
            .extend(list("/dev".as_ref(), |name, _| name.starts_with("nvidia") || name == "dxg"));
    }
    pin_inodes(&readable);
    pin_inodes(&writable);
    readable.extend(libraries()?);
    allow_only(&readable, &writable, &devices, plugins).map_err(io::Error::other)
}

/// Keeps those `paths` that are in `/proc` open for the life of this process, also across `exec`. A
/// Landlock rule is tied to an inode, and would stop matching when procfs replaces the inode of a
/// file that nobody has open.
pub(super) fn pin_inodes(paths: &[PathBuf]) {
    for path in paths.iter().filter(|path| path.starts_with("/proc")) {
        std::mem::forget(rustix::fs::open(path, OFlags::PATH, Mode::empty()));
    }
}

/// Returns a ruleset that denies everything that Landlock can deny, until rules are added.
pub(super) fn deny_all() -> Result<RulesetCreated, RulesetError> {
    Ruleset::default()
        .handle_access(AccessFs::from_all(LANDLOCK_ABI))?
        .handle_access(AccessNet::from_all(LANDLOCK_ABI))?
        .scope(Scope::from_all(LANDLOCK_ABI))?
        .create()
}

fn allow_only(
    readable: &[PathBuf],
    writable: &[PathBuf],
    devices: &[PathBuf],
    plugins: Option<&Path>,
) -> Result<(), RulesetError> {
    let read = AccessFs::ReadFile | AccessFs::ReadDir;
    // Mesa must list `/dev/dri`. Only the render nodes in it may be opened, because the other
    // devices control the screen.
    let gpu_directory = (!devices.is_empty()).then_some("/dev/dri");
    let scratch = std::env::var_os(SCRATCH_VARIABLE);
    let write = AccessFs::MakeReg | AccessFs::WriteFile | AccessFs::Truncate | AccessFs::RemoveFile;
    deny_all()?
        .add_rules(path_beneath_rules(readable, read))?
        .add_rules(path_beneath_rules(writable, AccessFs::WriteFile | AccessFs::Truncate))?
        .add_rules(path_beneath_rules(gpu_directory, AccessFs::ReadDir))?
        .add_rules(path_beneath_rules(plugins, AccessFs::ReadDir))?
        .add_rules(path_beneath_rules(devices, read | AccessFs::WriteFile | AccessFs::IoctlDev))?
        .add_rules(path_beneath_rules(scratch, read | write))?
        .restrict_self()
        .map(drop)
}

/// Returns the loaded libraries and the other libraries in their directories, which they may load
/// later.
fn libraries() -> io::Result<Vec<PathBuf>> {
    let mappings = std::fs::read("/proc/self/maps")?;
    let mappings = String::from_utf8_lossy(&mappings);
    let files = mappings.lines().filter_map(|line| line.get(line.find('/')?..));
    let loaded = files.filter(|file| is_library(file));
    let directories: BTreeSet<&Path> = loaded.filter_map(|file| Path::new(file).parent()).collect();
    Ok(directories.into_iter().flat_map(libraries_in).collect())
}

fn is_library(name: &str) -> bool {
    name.ends_with(".so") || name.contains(".so.")
}

/// Returns the shared libraries in `directory`.
pub(super) fn libraries_in(directory: &Path) -> Vec<PathBuf> {
    // Symbolic links are left out, because they could lead anywhere.
    let is_allowed = |name: &str, entry: &DirEntry| {
        is_library(name) && entry.file_type().is_ok_and(|kind| kind.is_file())
    };
    list(directory, is_allowed)
}

/// Returns the entries of `directory` that `is_wanted` accepts, given their names.
pub(super) fn list(directory: &Path, is_wanted: impl Fn(&str, &DirEntry) -> bool) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let wanted = entries.filter(|entry| is_wanted(&entry.file_name().to_string_lossy(), entry));
    wanted.map(|entry| entry.path()).collect()
}
