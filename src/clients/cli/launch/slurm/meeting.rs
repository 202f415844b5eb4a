//! The *meeting*: a private directory in which the Slurm tasks that run the same command find each
//! other and elect a leader.
//!
//! | file | means |
//! |---|---|
//! | `task-RANK` | The task with this rank has registered. |
//! | `leader-TERM` | The address at which workers watch the leader. Each takeover begins a new term. |
//! | `invitation-TERM` | The address and the key of the leader's cluster. |
//! | `ended` | The command has ended, and the files of all terms are removed. |
//!
//! The directory is removed once the command has ended and every task of the step has registered.
//! Until then, its empty files keep a latecomer from running the command again.
//!
//! The directory may be on NFS. This module therefore uses no locks, and always lists the directory
//! before it opens a file, because an NFS client caches failed lookups.
//!
//! The leader runs the command. The other tasks keep a connection to its lifeline address. The
//! [parent module](super) explains these roles.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dlc_os::dirs;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::NamedTempFile;

use super::{SlurmError, Task};
use crate::launch::temporary_node::Invitation;

const ENDED: &str = "ended";
/// How long the directory in which Slurm tasks have met may stay unchanged before a later command
/// removes it.
const STALE_AFTER: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum number of attempts to register in the Slurm tasks' common directory, which other tasks
/// may remove meanwhile.
const ATTEMPTS_MAX: usize = 10;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Nobody leads yet.
    Open,
    /// A Slurm task has become the leader of `term`, the latest term, but may have died since. The
    /// other tasks keep a TCP connection to its address `lifeline` to notice when it exits.
    Led {
        term: u32,
        lifeline: SocketAddr,
    },
    Ended,
}

/// One Slurm task's handle on the directory in which the tasks of a command elect their leader.
#[derive(Clone)]
pub(super) struct Meeting {
    parent: PathBuf,
    directory: PathBuf,
    task: Task,
}

/// Lists the names in a directory. Returns an empty set if the directory no longer exists.
fn names(directory: &Path) -> io::Result<BTreeSet<String>> {
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into());
    match fs::read_dir(directory).and_then(|entries| entries.map(name).collect()) {
        Err(error) if is_gone(&error) => Ok(BTreeSet::new()),
        names => names,
    }
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle)
}

/// Returns the number in each name that consists of `prefix` and a number.
fn numbers(names: &BTreeSet<String>, prefix: &str) -> BTreeSet<u32> {
    names.iter().filter_map(|name| name.strip_prefix(prefix)?.parse().ok()).collect()
}

impl Meeting {
    /// Registers `task` in a subdirectory of `parent`, through which the Slurm tasks that run the
    /// same command find each other.
    pub(super) fn attend(parent: &Path, task: &Task) -> Result<Meeting, SlurmError> {
        let mut entered = enter(parent, task);
        for _ in 1..ATTEMPTS_MAX {
            if entered.as_ref().is_err_and(is_gone) {
                entered = enter(parent, task);
            }
        }
        let directory =
            entered.map_err(|cause| SlurmError::Meeting { path: parent.into(), cause })?;
        Ok(Meeting { parent: parent.into(), directory, task: task.clone() })
    }

    fn error(&self, cause: io::Error) -> SlurmError {
        SlurmError::Meeting { path: self.parent.clone(), cause }
    }

    pub(super) fn state(&self) -> Result<State, SlurmError> {
        let names = names(&self.directory).map_err(|cause| self.error(cause))?;
        // If this task's file is missing, the directory was removed, or belongs to a later run of
        // the same command.
        if names.contains(ENDED) || !numbers(&names, "task-").contains(&self.task.rank) {
            return Ok(State::Ended);
        }
        let Some(term) = numbers(&names, "leader-").pop_last() else {
            return Ok(State::Open);
        };
        let lifeline = self.read(&format!("leader-{term}"))?;
        // A leader's file disappears only when the command has ended.
        Ok(lifeline.map_or(State::Ended, |lifeline| State::Led { term, lifeline }))
    }

    /// Tries to become the leader of `term`, and returns whether this task has succeeded.
    pub(super) fn claim(&self, term: u32, lifeline: SocketAddr) -> Result<bool, SlurmError> {
        match self.create(&format!("leader-{term}"), &lifeline) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists || is_gone(&error) => Ok(false),
            Err(error) => Err(self.error(error)),
            Ok(()) => {
                self.remove_stale_meetings();
                // The claim may be too late: since this task read the state, another leader may
                // have run the whole command and removed its own file.
                Ok(self.state()? != State::Ended)
            }
        }
    }

    pub(super) fn invite(&self, term: u32, invitation: &Invitation) -> Result<(), SlurmError> {
        self.create(&format!("invitation-{term}"), invitation).map_err(|cause| self.error(cause))
    }

    pub(super) fn invitation(&self, term: u32) -> Result<Option<Invitation>, SlurmError> {
        let name = format!("invitation-{term}");
        let names = names(&self.directory).map_err(|cause| self.error(cause))?;
        if names.contains(&name) { self.read(&name) } else { Ok(None) }
    }

    /// Records that the command has ended, and removes the cluster keys. Errors are ignored: a
    /// later meeting removes stale files, and the key of a cluster that has ended is useless.
    pub(super) fn end(&self) {
        if self.state().is_ok_and(|state| state != State::Ended) {
            let _ = File::create(self.directory.join(ENDED));
        }
        self.leave();
    }

    /// If the command has ended, removes the leaders' files from the meeting directory. Removes the
    /// directory too if all Slurm tasks have registered.
    pub(super) fn leave(&self) {
        let names = names(&self.directory).unwrap_or_default();
        if !names.contains(ENDED) {
            return;
        }
        for name in names.iter().filter(|name| *name != ENDED && !name.starts_with("task-")) {
            let _ = fs::remove_file(self.directory.join(name));
        }
        // Rename the directory first, so that no task enters it while it is half deleted.
        let removed = self.directory.with_added_extension("removed");
        if numbers(&names, "task-").len() >= self.task.count as usize
            && fs::rename(&self.directory, &removed).is_ok()
        {
            let _ = fs::remove_dir_all(removed);
            let _ = fs::remove_dir(&self.parent);
        }
    }

    /// Creates a file atomically, with mode 0600, unless it exists.
    fn create(&self, name: &str, content: &impl Serialize) -> io::Result<()> {
        let mut file = NamedTempFile::new_in(&self.directory)?;
        serde_json::to_writer(&mut file, content)?;
        file.as_file().sync_all()?;
        Ok(file.persist_noclobber(self.directory.join(name)).map(drop)?)
    }

    /// Parses the meeting's JSON file `name`. Returns `None` if the file has been removed.
    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, SlurmError> {
        // Discard the parser's message, which could quote a part of the cluster key.
        let parse =
            |bytes: Vec<u8>| serde_json::from_slice(&bytes).or(Err(ErrorKind::InvalidData.into()));
        match fs::read(self.directory.join(name)).and_then(parse) {
            Ok(content) => Ok(Some(content)),
            Err(error) if is_gone(&error) => Ok(None),
            Err(error) => Err(self.error(error)),
        }
    }

    /// Removes the directories that this Slurm job used before it was requeued, and the
    /// directories of any job that are older than [`STALE_AFTER`].
    fn remove_stale_meetings(&self) {
        let names = names(&self.parent).unwrap_or_default();
        for name in names.into_iter().filter(|name| name.starts_with("job-")) {
            let rest = name.strip_prefix(&format!("job-{}-", self.task.job));
            let restarts = rest.and_then(|rest| rest.split('-').next()?.parse::<u32>().ok());
            let path = self.parent.join(name);
            let age =
                path.metadata().and_then(|metadata| metadata.modified()).map(|time| time.elapsed());
            if restarts.is_some_and(|restarts| restarts < self.task.restarts)
                || matches!(age, Ok(Ok(age)) if age > STALE_AFTER)
            {
                let _ = fs::remove_dir_all(path);
            }
        }
    }
}

/// Creates a marker file for the Slurm task `task` in the directory that all tasks of this
/// invocation of the command share, and returns that directory.
///
/// A script may run the same command twice in one Slurm job step. Each invocation has a numbered
/// directory in `parent`, and a task uses the first directory that does not have its marker file
/// yet.
fn enter(parent: &Path, task: &Task) -> io::Result<PathBuf> {
    dirs::create_private(parent)?;
    let Task { job, restarts, command, rank, .. } = task;
    let prefix = format!("job-{job}-{restarts}-{:.16}-", command.to_string());
    let runs = numbers(&names(parent)?, &prefix);
    let next = runs.last().map_or(0, |last| last + 1);
    for run in runs.into_iter().chain([next]) {
        let directory = parent.join(format!("{prefix}{run}"));
        if run == next {
            DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        }
        dirs::make_private(&directory)?;
        match File::create_new(directory.join(format!("task-{rank}"))) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists && run < next => {}
            created => return created.map(|_| directory),
        }
    }
    unreachable!("the last run returns")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use dlc_types::Digest;

    use super::*;

    const LIFELINE: SocketAddr =
        SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);

    fn task(rank: u32) -> Task {
        Task { job: 7, restarts: 0, command: Digest::of(b"infer"), rank, count: 3 }
    }

    #[test]
    fn one_task_leads_and_the_last_to_come_removes_the_directory() {
        let cache = tempfile::tempdir().unwrap();
        let parent = cache.path().join("slurm");
        let [first, second] = [0, 1].map(|rank| Meeting::attend(&parent, &task(rank)).unwrap());
        assert_eq!(first.directory.metadata().unwrap().mode() & 0o777, 0o700);
        assert_eq!(second.state().unwrap(), State::Open);
        assert!(first.claim(0, LIFELINE).unwrap() && !second.claim(0, LIFELINE).unwrap());
        assert_eq!(second.state().unwrap(), State::Led { term: 0, lifeline: LIFELINE });
        first.end();
        assert_eq!(Vec::from_iter(names(&first.directory).unwrap()), [ENDED, "task-0", "task-1"]);
        assert!(!second.claim(0, LIFELINE).unwrap());
        let latecomer = Meeting::attend(&parent, &task(2)).unwrap();
        assert_eq!(latecomer.state().unwrap(), State::Ended);
        latecomer.leave();
        assert!(!parent.exists());
        assert_eq!(second.state().unwrap(), State::Ended);
    }

    #[test]
    fn a_repeated_command_is_not_taken_for_a_latecomer() {
        let cache = tempfile::tempdir().unwrap();
        let attend = |rank| Meeting::attend(cache.path(), &task(rank)).unwrap();
        attend(0).end();
        let again = attend(0);
        assert_eq!(again.state().unwrap(), State::Open);
        for rank in [1, 2] {
            let late = attend(rank);
            assert_eq!(late.state().unwrap(), State::Ended);
            late.leave();
            assert_eq!(attend(rank).directory, again.directory);
        }
    }

    #[test]
    fn a_requeued_job_removes_what_its_killed_tasks_have_left() {
        let cache = tempfile::tempdir().unwrap();
        let attend = |task| Meeting::attend(cache.path(), &task).unwrap();
        let killed = attend(task(0));
        let other_job = attend(Task { job: 77, ..task(0) });
        assert!(killed.claim(0, LIFELINE).unwrap());
        assert!(attend(Task { restarts: 1, ..task(0) }).claim(0, LIFELINE).unwrap());
        assert!(!killed.directory.exists() && other_job.directory.exists());
    }
}
