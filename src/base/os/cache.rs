//! The user's cache, `~/.cache/dlc`.
//!
//! dlc loads libraries, Python environments and models from the cache, so whoever can write there
//! has the user's rights. Each path into the cache therefore comes from this module, which checks
//! that only the user and root can. `src/clients/python/dlc/fetch/ownership.py` has the same rule.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::links::LinkError;
use crate::users::{is_trusted_group, is_trusted_user};
use crate::{dirs, links};

const WRITABLE_BY_GROUP: u32 = 0o020;
const WRITABLE_BY_EVERYONE: u32 = 0o002;
/// The extended attribute with the access control list of a file.
const ACCESS_LIST: &str = "system.posix_acl_access";

/// Why the cache cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CacheError {
    /// The environment names no cache.
    #[error("there is no cache directory: set HOME or XDG_CACHE_HOME")]
    NoHome,
    /// This path in the cache belongs to another user than root.
    #[error(
        "{0} belongs to another user, so dlc does not use it: set XDG_CACHE_HOME to a directory of \
         your own"
    )]
    OtherOwner(PathBuf),
    /// Other users can write this path in the cache.
    #[error(
        "other users can write {0}, so dlc does not use it: set XDG_CACHE_HOME to a directory of \
         your own, or run `chmod -R go-w` on it if you trust its content"
    )]
    Writable(PathBuf),
    /// The path of the cache leads through a link that another user may have planted.
    #[error("the cache is not used, because {0}")]
    Link(LinkError),
    /// This path in the cache cannot be examined or created.
    #[error("{0}: {1}: set XDG_CACHE_HOME to a writable directory")]
    Io(PathBuf, io::Error),
}

/// Creates the directory `name` in the cache, so that only this user can enter it.
///
/// # Errors
/// The directory cannot be created, or another user could have changed it.
pub fn private_directory(name: &str) -> Result<PathBuf, CacheError> {
    let path = root()?.join(name);
    check(&path)?;
    dirs::create_private(&path).map_err(io_error(&path))?;
    Ok(path)
}

/// Returns the directory `name` in the cache, which need not exist, and which root may have filled.
///
/// # Errors
/// Another user could have changed the directory, or anything in it.
pub fn installed_directory(name: &str) -> Result<PathBuf, CacheError> {
    let path = root()?.join(name);
    check_tree(&path)?;
    Ok(path)
}

fn root() -> Result<PathBuf, CacheError> {
    let base = dirs::user_dir("XDG_CACHE_HOME", ".cache").ok_or(CacheError::NoHome)?;
    let root = base.join("dlc");
    if let Err(cause @ LinkError::Untrusted(_)) = links::resolve(&root) {
        return Err(CacheError::Link(cause));
    }
    // The root must exist, or another user could create it after the check.
    links::create_directories(&root, 0o755).map_err(io_error(&root))?;
    check(&root)?;
    // The owner of a parent could replace the root.
    if links::is_planted(&base, is_trusted_user) {
        return Err(CacheError::OtherOwner(base));
    }
    Ok(root)
}

fn check_tree(path: &Path) -> Result<(), CacheError> {
    if check(path)?.is_some_and(|found| found.is_dir()) {
        // A loop of links ends when the kernel refuses the path.
        for entry in fs::read_dir(path).map_err(io_error(path))? {
            check_tree(&entry.map_err(io_error(path))?.path())?;
        }
    }
    Ok(())
}

/// Checks `path`, and its target if it is a link. Returns `None` if `path` does not exist.
fn check(path: &Path) -> Result<Option<Metadata>, CacheError> {
    let Some(mut found) = links::examine(path).map_err(io_error(path))? else { return Ok(None) };
    if found.is_symlink() {
        check_entry(path, &found)?;
        found = fs::metadata(path).map_err(io_error(path))?;
    }
    check_entry(path, &found)?;
    Ok(Some(found))
}

fn check_entry(path: &Path, found: &Metadata) -> Result<(), CacheError> {
    if !is_trusted_user(found.uid()) {
        return Err(CacheError::OtherOwner(path.into()));
    }
    // With an access control list, the group's bits limit the rights of every user that it names.
    let has_access_list = || rustix::fs::getxattr(path, ACCESS_LIST, &mut [0u8; 0]).is_ok();
    let is_writable = found.mode() & WRITABLE_BY_EVERYONE != 0
        || found.mode() & WRITABLE_BY_GROUP != 0
            && (!is_trusted_group(found.gid()) || has_access_list());
    // The mode of a link has no meaning.
    if is_writable && !found.is_symlink() {
        return Err(CacheError::Writable(path.into()));
    }
    Ok(())
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> CacheError {
    move |cause| CacheError::Io(path.into(), cause)
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt as _, chown};
    use std::os::unix::process::CommandExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_library_that_another_user_could_have_written_is_refused() {
        if !rustix::process::geteuid().is_root() {
            return test_support::skipped("only root can create the files of another user");
        }
        let cache = tempfile::tempdir().unwrap();
        let library = cache.path().join("cuda/library.so");
        fs::create_dir(cache.path().join("cuda")).unwrap();
        fs::write(&library, "").unwrap();
        let check_with = |user, group, mode| {
            chown(&library, Some(user), Some(group)).unwrap();
            fs::set_permissions(&library, Permissions::from_mode(mode)).unwrap();
            check_tree(cache.path())
        };
        assert!(check_with(0, 54_321, 0o644).is_ok());
        assert!(check_with(0, 0, 0o664).is_ok());
        assert!(matches!(check_with(0, 54_321, 0o664), Err(CacheError::Writable(_))));
        assert!(matches!(check_with(0, 0, 0o646), Err(CacheError::Writable(_))));
        assert!(matches!(check_with(54_321, 0, 0o644), Err(CacheError::OtherOwner(_))));
    }

    /// The test runs itself as other users. `tests/python/test_other_users.py` has the same cases.
    #[test]
    fn root_private_groups_and_containers_may_fill_the_cache() {
        const IS_CHILD: &str = "DLC_TEST_CHECKS_CACHE";
        // The user and the group with the id 1 are both `daemon`, or both `bin`.
        const PRIVATE: (u32, u32) = (1, 1);
        const USERS: u32 = 100;
        const UNNAMED: u32 = 54_321;
        if std::env::var_os(IS_CHILD).is_some() {
            return println!("accepted: {}", installed_directory("gpu").is_ok());
        }
        if !rustix::process::geteuid().is_root() {
            return test_support::skipped("only root can act as another user");
        }
        let accepts = |(uid, gid): (u32, u32), (owner, group): (u32, u32), mode| {
            let base = tempfile::tempdir().unwrap();
            fs::set_permissions(&base, Permissions::from_mode(0o755)).unwrap();
            for directory in ["dlc", "dlc/gpu"].map(|name| base.path().join(name)) {
                fs::create_dir(&directory).unwrap();
                chown(&directory, Some(owner), Some(group)).unwrap();
                fs::set_permissions(&directory, Permissions::from_mode(mode)).unwrap();
            }
            let mut command = Command::new("/proc/self/exe");
            command.args(["may_fill_the_cache", "--nocapture"]).uid(uid).gid(gid);
            let output = command.env(IS_CHILD, "1").env("XDG_CACHE_HOME", base.path()).output();
            let output = String::from_utf8(output.unwrap().stdout).unwrap();
            assert!(output.contains("accepted: "), "{output}");
            output.contains("accepted: true")
        };
        assert!(accepts(PRIVATE, (0, 0), 0o755), "a cache that root has filled");
        assert!(accepts(PRIVATE, PRIVATE, 0o775), "a private group with the umask 002");
        assert!(accepts((UNNAMED, 0), (0, 0), 0o775), "an arbitrary user in root's group");
        assert!(accepts((UNNAMED, UNNAMED), (0, UNNAMED), 0o775), "a container's volume");
        assert!(!accepts((1, USERS), (1, USERS), 0o775), "a shared group");
        assert!(!accepts(PRIVATE, (1, UNNAMED), 0o775), "a group of others");
        assert!(!accepts((UNNAMED, 1), (UNNAMED, 1), 0o775), "another user's private group");
    }
}
