//! Memory accounting from `/proc` and cgroups (v1 and v2).
//!
//! A container or a systemd service may be limited to less memory than its machine has, so the
//! available memory is the minimum over `MemAvailable` and the headroom of every enclosing cgroup.

use std::path::Path;

/// The layouts of cgroup v2 and v1: the controller name in `/proc/self/cgroup`, the mount point,
/// the file with the limit, and the `memory.stat` key for memory that the kernel cannot reclaim.
const CGROUP_LAYOUTS: [[&str; 4]; 2] = [
    ["", "sys/fs/cgroup", "memory.max", "anon "],
    ["memory", "sys/fs/cgroup/memory", "memory.limit_in_bytes", "total_rss "],
];

/// Returns the bytes available for new work, or `None` if `/proc/meminfo` does not report them.
pub fn available_memory() -> Option<u64> {
    available_under(Path::new("/"))
}

/// Returns a field of `/proc/self/status`, such as `"VmRSS:"`, in bytes, or 0 if it is unavailable.
pub fn process_memory(field: &str) -> u64 {
    read_number(Path::new("/proc/self/status"), field).unwrap_or(0) << 10
}

/// Returns how many processes the kernel's OOM killer has ended since boot, in any cgroup.
pub fn oom_kill_count() -> u64 {
    read_number(Path::new("/proc/vmstat"), "oom_kill ").unwrap_or(0)
}

fn available_under(root: &Path) -> Option<u64> {
    // `/proc/meminfo` counts in KiB.
    let mut free = read_number(&root.join("proc/meminfo"), "MemAvailable:")? << 10;
    let own_cgroups = std::fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    for [name, mount_point, limit, used] in CGROUP_LAYOUTS {
        let separator = format!(":{name}:/");
        let Some((_, own_group)) = own_cgroups.lines().find_map(|line| line.split_once(&separator))
        else {
            continue;
        };
        for group in Path::new(own_group).ancestors() {
            let directory = root.join(mount_point).join(group);
            let limit = read_number(&directory.join(limit), "").unwrap_or(u64::MAX);
            let used = read_number(&directory.join("memory.stat"), used).unwrap_or(0);
            free = free.min(limit.saturating_sub(used));
        }
    }
    Some(free)
}

/// Parses the number that follows `prefix` on the first matching line of `file`.
fn read_number(file: &Path, prefix: &str) -> Option<u64> {
    find_number(&std::fs::read_to_string(file).ok()?, prefix)
}

/// Parses the number that follows `prefix` on the first matching line of `text`.
pub(crate) fn find_number(text: &str, prefix: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(prefix))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smallest_cgroup_limit_applies() {
        let root = tempfile::tempdir().unwrap();
        for (file, text, free) in [
            ("proc/meminfo", "MemTotal: 99 kB\nMemAvailable:  8 kB\n", 8192),
            ("proc/self/cgroup", "4:memory:/old\n0::/slice/node\n", 8192),
            ("sys/fs/cgroup/slice/node/memory.max", "max\n", 8192),
            ("sys/fs/cgroup/slice/memory.max", "5000\n", 5000),
            ("sys/fs/cgroup/slice/memory.stat", "file 9\nanon 1000\n", 4000),
            ("sys/fs/cgroup/memory/old/memory.limit_in_bytes", "3000\n", 3000),
        ] {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            assert_eq!(available_under(root.path()), Some(free), "{file}");
        }
    }
}
