//! The `log` and `disk` threads, which write and sync so that the `node` thread never blocks on
//! disk I/O. Uploads bypass them: the `connection-N` threads write those (see `incoming`).
//!
//! `log` writes the Raft log. `disk` saves the node's *identity* (its name, ids, incarnation and
//! known members) and the event history, and removes blobs.
//!
//! Both execute their commands in order. If the disk is full, writes of the log and of the node's
//! identity are retried until there is space. Any other error in those writes terminates the
//! process, because a failed fsync may have lost data.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dlc_node::io::NodeEvent;
use dlc_raft::LogWrite;
use dlc_types::{BlobId, ClusterId, DiskState, Incarnation};

use crate::disk::{BlobStore, DataDirectory, DiskError, Journal};
use crate::ping_handle::{PingCommand, PingHandle};
use crate::shared::Shared;

/// Capacity of the channel to the `log` thread. Raft has at most two writes in flight.
pub(crate) const WRITES_MAX: usize = 4;
/// How long to wait for space in the channel to `ping` when reporting that the cluster id is
/// durable. The node cannot join without that report. `ping` never blocks, so its channel drains
/// long before this timeout.
const CLUSTER_SAVED_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between retries on a full disk, and between free-space checks.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The disk is reported full when less than this is available for uploads, and stays full until
/// twice as much is. The hysteresis keeps a single replica from making the state flap.
const FULL_THRESHOLD_BYTES: u64 = 16 << 20;
/// Capacity of the channel to the `disk` thread.
pub(crate) const COMMANDS_MAX: usize = 64;

pub(crate) enum DiskCommand {
    /// Removes these blobs, then reports [`NodeEvent::Removed`].
    Remove(Vec<BlobId>),
    /// Saves the cluster id, then tells membership that it is durable.
    SaveCluster(ClusterId),
    /// Saves this node's incarnation.
    SaveIncarnation(Incarnation),
    /// Saves the members' addresses.
    SaveMembers(Vec<SocketAddr>),
}

/// The outcome of a write without a fatal error: it is durable, or must be retried because the disk
/// is full.
#[derive(PartialEq, Eq)]
enum WriteOutcome {
    Durable,
    DiskFull,
}

/// Separates a full disk, after which the write of `what` is retried, from fatal errors.
///
/// # Errors
///
/// Fails on any other disk error.
fn check_write(what: &str, result: Result<(), DiskError>) -> Result<WriteOutcome, DiskError> {
    match result {
        Ok(()) => Ok(WriteOutcome::Durable),
        Err(error) if error.is_full() => {
            log::error!("{error}. Writing the {what} will be retried");
            Ok(WriteOutcome::DiskFull)
        }
        Err(error) => Err(error),
    }
}

/// Runs the `log` thread until its channel is closed.
pub(crate) fn run_log(
    mut journal: Journal,
    writes: Receiver<LogWrite>,
    blobs: &BlobStore,
    shared: &Shared,
    results: Sender<NodeEvent>,
) -> Result<(), DiskError> {
    blobs.set_log_reserve(journal.reserved_bytes());
    for mut write in writes {
        while check_write("log", append(&mut journal, &mut write))? == WriteOutcome::DiskFull {
            if shared.supervisor.is_stopping() {
                return Ok(());
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        blobs.set_log_reserve(journal.reserved_bytes());
        if results.send(NodeEvent::Persisted(write.ticket)).is_err() {
            break;
        }
    }
    Ok(())
}

/// Appends `write`. A write with a snapshot rewrites the log file. If there is no space for that,
/// this skips the compaction and appends the entries to the old file.
fn append(journal: &mut Journal, write: &mut LogWrite) -> Result<(), DiskError> {
    let result = journal.append(write);
    if let Err(error) = &result
        && error.is_full()
        && write.truncate_from.is_some()
        && write.snapshot.is_some()
    {
        // `truncate_from` is set only if the old file can be continued without the snapshot.
        write.snapshot = None;
        log::warn!("{error}. Skipping log compaction, so the log keeps growing");
        return journal.append(write);
    }
    result
}

/// Runs the `disk` thread until its channel is closed. The thread holds the data directory's lock.
pub(crate) fn run_disk(
    mut directory: DataDirectory,
    blobs: Arc<BlobStore>,
    commands: Receiver<DiskCommand>,
    shared: &Shared,
    results: Sender<NodeEvent>,
    ping: PingHandle,
) -> Result<(), DiskError> {
    // Membership is waiting for this id to become durable.
    let mut unsaved_cluster = None;
    let mut state = DiskState::Ok;
    loop {
        if check_write("node's identity", directory.save())? == WriteOutcome::Durable
            && let Some(cluster) = unsaved_cluster.take()
        {
            ping.send(PingCommand::ClusterSaved(cluster), CLUSTER_SAVED_TIMEOUT);
        }
        save_history(&mut directory, shared);
        let new_state = disk_state(&blobs, state);
        if new_state != state {
            state = new_state;
            if results.send(NodeEvent::Disk(state)).is_err() {
                break;
            }
        }
        let command = match commands.recv_timeout(RETRY_INTERVAL) {
            Ok(command) => command,
            Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) => break,
        };
        match command {
            DiskCommand::Remove(removed) => {
                if let Err(error) = blobs.remove(&removed) {
                    log::warn!("{error}. The file will be removed at the next start");
                }
                if results.send(NodeEvent::Removed(removed)).is_err() {
                    break;
                }
            }
            DiskCommand::SaveCluster(cluster) => {
                directory.set_cluster(cluster);
                unsaved_cluster = Some(cluster);
            }
            DiskCommand::SaveIncarnation(incarnation) => directory.set_incarnation(incarnation),
            DiskCommand::SaveMembers(members) => directory.set_members(members),
        }
    }
    check_write("node's identity", directory.save())?;
    save_history(&mut directory, shared);
    Ok(())
}

fn save_history(directory: &mut DataDirectory, shared: &Shared) {
    if let Some(history) = shared.history.take_unsaved() {
        directory.set_history(history);
    }
    directory.save_history();
}

fn disk_state(blobs: &BlobStore, previous: DiskState) -> DiskState {
    let was_full = previous == DiskState::Full;
    let threshold = if was_full { 2 * FULL_THRESHOLD_BYTES } else { FULL_THRESHOLD_BYTES };
    match blobs.free_bytes() {
        Ok(free) if free < threshold => DiskState::Full,
        Ok(_) => DiskState::Ok,
        // The blob directory is gone.
        Err(_) => DiskState::Failing,
    }
}
