//! Threads `log` and `disk`: they write and sync, so that the thread `node` never waits for a disk.
//! Uploaded files do not pass through them: the threads `connection-N` write those (`incoming`).
//!
//! Both carry out their commands in order. On a full disk they wait for room before they write the
//! log or the node's identity. Any other error there ends the process: a sync that failed may have
//! lost data.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dlc_node::io::NodeEvent;
use dlc_protocol::types::{BlobId, ClusterId, DiskState, Incarnation};
use dlc_raft::LogWrite;

use crate::Shared;
use crate::membership::ping::{PingCommand, PingHandle};
use crate::storage::disk::{Blobs, DataDirectory, DiskError, Journal};

/// Consensus never has more than two writes in flight.
pub(crate) const WRITES_MAX: usize = 4;
/// Membership must learn that the cluster's id is on disk, or it never joins. `ping` never blocks,
/// so a full channel has room again long before this.
const ENTERED_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a write to a full disk is retried, and the free space is checked.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The disk counts as full when uploads have fewer bytes left than this. It stays full until they
/// have twice as many, so that a single copy does not switch the state back and forth.
const FREE_BYTES_FOR_COPIES: u64 = 16 << 20;
/// Capacity of the channel to the thread `disk`.
pub(crate) const COMMANDS_MAX: usize = 64;

pub(crate) enum DiskCommand {
    /// Removes these blobs, then reports [`NodeEvent::Removed`].
    Remove(Vec<BlobId>),
    /// Saves the id of the cluster, then tells membership that it is on disk.
    Cluster(ClusterId),
    /// Saves this node's incarnation.
    Incarnation(Incarnation),
    /// Saves the addresses of the members.
    Members(Vec<SocketAddr>),
}

/// Returns whether `what` was written. False means that the disk is full.
///
/// *Errors*: any other error of the disk.
fn is_written(what: &str, result: Result<(), DiskError>) -> Result<bool, String> {
    match &result {
        Err(error) if !error.is_full() => return Err(error.to_string()),
        Err(error) => log::error!("{error}. The {what} waits for room"),
        Ok(()) => {}
    }
    Ok(result.is_ok())
}

/// Runs the thread `log` until its channel closes.
pub(crate) fn run_log(
    mut journal: Journal,
    writes: Receiver<LogWrite>,
    blobs: &Blobs,
    shared: &Shared,
    results: Sender<NodeEvent>,
) -> Result<(), String> {
    blobs.set_reserve(journal.reserve());
    for mut write in writes {
        while !is_written("log", append(&mut journal, &mut write))? {
            if shared.supervisor.is_stopping() {
                return Ok(());
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        blobs.set_reserve(journal.reserve());
        if results.send(NodeEvent::Persisted(write.ticket)).is_err() {
            break;
        }
    }
    Ok(())
}

/// A write with a snapshot replaces the log by a new one. If the disk has no room for that, this
/// appends the entries to the old log, without the snapshot.
fn append(journal: &mut Journal, write: &mut LogWrite) -> Result<(), DiskError> {
    let result = journal.append(write);
    if let Err(error) = &result
        && error.is_full()
        && write.truncate_from.is_some()
        && write.snapshot.take().is_some()
    {
        log::warn!("{error}. The log is not replaced by a snapshot, and grows");
        return journal.append(write);
    }
    result
}

/// Runs the thread `disk` until its channel closes. It holds the lock of the data directory.
pub(crate) fn run_disk(
    mut directory: DataDirectory,
    blobs: Arc<Blobs>,
    commands: Receiver<DiskCommand>,
    shared: &Shared,
    results: Sender<NodeEvent>,
    ping: PingHandle,
) -> Result<(), String> {
    // Membership waits until this id is on disk.
    let mut unsaved_cluster = None;
    let mut state = DiskState::Ok;
    loop {
        if let Some(history) = shared.history.take_unsaved() {
            directory.set_history(history);
        }
        if is_written("node's identity", directory.save())?
            && let Some(cluster) = unsaved_cluster.take()
        {
            ping.send(PingCommand::Entered(cluster), ENTERED_TIMEOUT);
        }
        let new = disk_state(&blobs, state == DiskState::Full);
        if new != std::mem::replace(&mut state, new) && results.send(NodeEvent::Disk(new)).is_err()
        {
            break;
        }
        let command = match commands.recv_timeout(RETRY_INTERVAL) {
            Ok(command) => command,
            Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) => break,
        };
        match command {
            DiskCommand::Remove(removed) => {
                if let Err(error) = blobs.remove(&removed) {
                    log::warn!("{error}. The next start removes the file");
                }
                if results.send(NodeEvent::Removed(removed)).is_err() {
                    break;
                }
            }
            DiskCommand::Cluster(cluster) => {
                directory.set_cluster(cluster);
                unsaved_cluster = Some(cluster);
            }
            DiskCommand::Incarnation(incarnation) => directory.set_incarnation(incarnation),
            DiskCommand::Members(members) => directory.set_members(members),
        }
    }
    if let Some(history) = shared.history.take_unsaved() {
        directory.set_history(history);
    }
    is_written("node's identity", directory.save()).map(|_| ())
}

fn disk_state(blobs: &Blobs, was_full: bool) -> DiskState {
    let wanted = if was_full { 2 * FREE_BYTES_FOR_COPIES } else { FREE_BYTES_FOR_COPIES };
    match blobs.free_bytes() {
        Ok(free) if free < wanted => DiskState::Full,
        Ok(_) => DiskState::Ok,
        // The folder is gone.
        Err(_) => DiskState::Failing,
    }
}
