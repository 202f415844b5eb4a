//! The data directory's lock, and the node identity that persists across restarts.
//!
//! The identity includes the node's name, its SWIM incarnation number, and its storage id, which
//! tells a node that has lost its disk from the earlier node of the same name.
//!
//! A directory belongs to one node name, and is used by one process at a time. A node can restart
//! on a full disk and save its identity later.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use dlc_os::file_lock::FileLock;
use dlc_os::links;
use dlc_types::{ClusterId, Identity, Incarnation, NodeId, StorageId};
use serde::{Deserialize, Serialize};

use super::durable::replace_file;
use super::error::{DiskError, IdentityError, io_error};
use super::migrations::check_format;
use crate::config::NameSource;

const ADDRESS_FILE: &str = "address";
const HISTORY_FILE: &str = "history";
/// Content of the `format` file, which versions the layout.
pub(super) const FORMAT: &str = "dlc data directory, format 23\n";
/// Maximum number of member addresses that are saved.
const MEMBERS_MAX: usize = 1000;

/// The content of `identity.json`. Ids are hexadecimal strings.
#[derive(Serialize, Deserialize)]
struct IdentityFile {
    node: String,
    storage: String,
    incarnation: u64,
    cluster: Option<String>,
    members: Vec<SocketAddr>,
    is_worker: bool,
}

/// A data directory, exclusively locked until this value is dropped. Changes become durable with
/// the next successful [`DataDirectory::save`].
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    identity: Identity,
    /// Whether the content of `identity.json` has changed since it was last saved.
    unsaved: bool,
    /// The listen address, until it has been saved.
    address: Option<SocketAddr>,
    /// The serialized event history, until it has been saved.
    history: Option<String>,
    /// The exclusive lock on the directory. The kernel releases it even if the process crashes.
    _lock: FileLock,
}

/// Which processes may open a data directory, which decides how the directory is locked.
#[derive(Clone, Copy)]
pub(crate) enum Users {
    /// Any node may open the directory. Two nodes at once would corrupt it, so `flock` is required.
    Any,
    /// Only the temporary node of one `dlc` command knows the directory's random name, so a lock
    /// file that expires suffices on a file system without `flock`.
    OneCommand,
}

/// The address that the node in the data directory `path` last listened on. The node may no longer
/// be running.
pub fn last_address(path: &Path) -> Option<SocketAddr> {
    fs::read_to_string(path.join(ADDRESS_FILE)).ok()?.parse().ok()
}

/// Gives the data directory `path` the name `node` and the id `new_storage`, because the live node
/// at `holder` has the same name or runs on a copy of the directory. The replicas and the Raft log
/// are kept, so that the cluster can adopt the files that only this log lists.
///
/// # Errors
///
/// Fails if the directory is in use, or its identity cannot be read or written.
pub(crate) fn replace_identity(
    path: &Path,
    node: &NodeId,
    holder: SocketAddr,
    new_storage: StorageId,
) -> Result<(), DiskError> {
    let _lock = lock(path, Users::Any)?;
    let Some(mut identity) = read_identity(path)? else {
        return Ok(());
    };
    // `holder` may be the only contact that this node has in the cluster.
    identity.members.insert(0, holder);
    let new = Identity { node: node.clone(), storage: new_storage, ..identity };
    write_identity(&new, path)
}

/// Whether `name` is `base` with the `-N` suffix that a node gets when its name is taken.
fn has_numeric_suffix(name: &NodeId, base: &NodeId) -> bool {
    let number = name.as_str().strip_prefix(base.as_str());
    let number = number.and_then(|rest| rest.strip_prefix('-'));
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

/// Returns the name, ids and incarnation with which a process starts in the locked directory
/// `path`.
fn next_identity(
    path: &Path,
    node: &NodeId,
    name_source: NameSource,
    new_storage: StorageId,
) -> Result<Identity, DiskError> {
    let has_fixed_name = name_source == NameSource::Argument;
    let mut identity = match read_identity(path)? {
        Some(identity)
            if has_fixed_name
                && identity.cluster.is_some()
                && identity.node != *node
                && !has_numeric_suffix(&identity.node, node) =>
        {
            return Err(DiskError::WrongNode {
                path: path.join("identity.json"),
                owner: identity.node,
                requested: node.clone(),
            });
        }
        // The directory has an identity but no Raft log: either the first start did not finish, or
        // an operator has moved a corrupt log away. The votes and acknowledgements in that log are
        // lost, so Raft must see a new server id. The blobs are kept.
        Some(identity) if !path.join("format").exists() && !path.join("log").exists() => {
            Identity { storage: new_storage, ..identity }
        }
        Some(identity) => identity,
        None => Identity {
            node: node.clone(),
            storage: new_storage,
            incarnation: Incarnation(0),
            cluster: None,
            members: Vec::new(),
            is_worker: false,
        },
    };
    // The name can be changed until the node has joined a cluster.
    if has_fixed_name && identity.cluster.is_none() {
        identity.node = node.clone();
    }
    identity.incarnation.0 += 1;
    Ok(identity)
}

impl DataDirectory {
    /// Locks the data directory `path` for `node`, and increments the incarnation.
    ///
    /// A missing directory is created with the storage id `new_storage`. The name stored in the
    /// directory takes precedence over a default name.
    ///
    /// An existing directory can be opened on a full disk, in which case the new incarnation is
    /// saved later. This is safe, because a joining node is given an incarnation above any that the
    /// members have seen for it.
    ///
    /// # Errors
    ///
    /// Fails if the directory is in use, belongs to another node or user, has another format or is
    /// corrupt, or if it is new and the disk is full.
    pub(crate) fn open(
        path: &Path,
        node: &NodeId,
        name_source: NameSource,
        new_storage: StorageId,
        users: Users,
    ) -> Result<Self, DiskError> {
        // Only the node's user may read the SDFS files stored here.
        links::create_directories(path, 0o700).map_err(io_error("create the directory", path))?;
        if links::is_squatted(path) {
            return Err(DiskError::OtherOwner(path.into()));
        }
        let lock = lock(path, users)?;
        let identity = next_identity(path, node, name_source, new_storage)?;
        let mut directory = DataDirectory {
            path: path.into(),
            identity,
            unsaved: true,
            address: None,
            history: None,
            _lock: lock,
        };
        let format = read_text(&path.join("format"))?;
        let is_new = format.is_none();
        match directory.save() {
            Err(error) if is_new || !error.is_full() => return Err(error),
            _ => {}
        }
        if directory.identity.cluster.is_none() {
            // A log without a cluster id is from a cluster that this node bootstrapped and nobody
            // else joined.
            super::journal::discard(path)?;
        }
        // Write `format` last: its presence implies that the identity and the log exist.
        if is_new {
            super::journal::create(path)?;
        }
        // An earlier release must refuse the directory from now on.
        if format.as_deref() != Some(FORMAT) {
            replace_file(&path.join("format"), &[FORMAT.as_bytes()])?;
        }
        Ok(directory)
    }

    /// The directory's path.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The node's name, ids, incarnation and known members, including unsaved changes.
    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Raises the node's SWIM incarnation number. Lower values are ignored.
    pub(crate) fn set_incarnation(&mut self, incarnation: Incarnation) {
        if self.identity.incarnation < incarnation {
            self.identity.incarnation = incarnation;
            self.unsaved = true;
        }
    }

    /// Sets whether this node is a worker (`--worker`), which never votes or holds replicas. A
    /// worker may become a storage node at any start.
    ///
    /// # Errors
    ///
    /// Fails if a storage node of a cluster would become a worker. Even if the node has no vote and
    /// no replica yet, the coordinator may be about to assign them.
    pub(crate) fn set_worker(&mut self, is_worker: bool) -> Result<(), DiskError> {
        if is_worker && !self.identity.is_worker && self.identity.cluster.is_some() {
            return Err(DiskError::NotWorker(self.path.clone()));
        }
        self.unsaved |= self.identity.is_worker != is_worker;
        self.identity.is_worker = is_worker;
        Ok(())
    }

    /// Sets the id of the cluster that this node belongs to.
    pub(crate) fn set_cluster(&mut self, cluster: ClusterId) {
        self.identity.cluster = Some(cluster);
        self.unsaved = true;
    }

    /// Sets the member addresses to contact when no introducer is up. Keeps the first 1,000.
    pub(crate) fn set_members(&mut self, mut members: Vec<SocketAddr>) {
        members.truncate(MEMBERS_MAX);
        if self.identity.members != members {
            self.identity.members = members;
            self.unsaved = true;
        }
    }

    /// Sets the address at which local clients find the node.
    pub(crate) fn set_address(&mut self, addr: SocketAddr) {
        self.address = Some(addr);
    }

    /// Sets the serialized event history, for [`DataDirectory::save_history`].
    pub(crate) fn set_history(&mut self, history: String) {
        self.history = Some(history);
    }

    /// Reads the saved event history, which the `why` command prints. Returns an empty string on
    /// failure, since nothing depends on it.
    pub(crate) fn history(&self) -> String {
        let saved = fs::read(self.path.join(HISTORY_FILE)).unwrap_or_default();
        String::from_utf8_lossy(&saved).into()
    }

    /// Writes the event history if it has changed. Nothing depends on it, so a failure is only
    /// logged. On a full disk, the next call tries again.
    pub(crate) fn save_history(&mut self) {
        let Some(history) = self.history.take() else {
            return;
        };
        match replace_file(&self.path.join(HISTORY_FILE), &[history.as_bytes()]) {
            Ok(()) => {}
            Err(error) if error.is_full() => self.history = Some(history),
            Err(error) => log::warn!("{error}: `why` will lack the latest events after a restart"),
        }
    }

    /// Writes and syncs `identity.json` and the listen address, if they have changed.
    ///
    /// # Errors
    ///
    /// Fails if a write does. The remaining changes stay pending, so the call can be retried.
    pub(crate) fn save(&mut self) -> Result<(), DiskError> {
        if self.unsaved {
            write_identity(&self.identity, &self.path)?;
            self.unsaved = false;
        }
        if let Some(addr) = self.address {
            replace_file(&self.path.join(ADDRESS_FILE), &[addr.to_string().as_bytes()])?;
            self.address = None;
        }
        Ok(())
    }
}

fn write_identity(identity: &Identity, path: &Path) -> Result<(), DiskError> {
    let record = IdentityFile {
        node: identity.node.to_string(),
        storage: format!("{:032x}", identity.storage.0),
        incarnation: identity.incarnation.0,
        cluster: identity.cluster.map(|cluster| format!("{:032x}", cluster.0)),
        members: identity.members.clone(),
        is_worker: identity.is_worker,
    };
    let mut text = serde_json::to_string_pretty(&record).expect("an identity is serializable");
    text.push('\n');
    replace_file(&path.join("identity.json"), &[text.as_bytes()])
}

fn lock(path: &Path, users: Users) -> Result<FileLock, DiskError> {
    let name = path.join("lock");
    let lock = match users {
        Users::Any => FileLock::try_new(&name),
        Users::OneCommand => FileLock::try_new_or_expiring(&name),
    };
    match lock {
        Ok(Some(lock)) => Ok(lock),
        Ok(None) => Err(DiskError::InUse(path.into())),
        Err(cause) if cause.kind() == io::ErrorKind::Unsupported => {
            Err(DiskError::NoLocks(path.into()))
        }
        Err(cause) => Err(io_error("lock", &name)(cause)),
    }
}

/// Reads `identity.json`. Returns `None` if the directory is new.
fn read_identity(path: &Path) -> Result<Option<Identity>, DiskError> {
    let format = read_text(&path.join("format"))?;
    let invalid = |cause| DiskError::Identity { path: path.join("identity.json"), cause };
    if let Some(format) = &format {
        check_format(path, format)?;
    }
    let Some(text) = read_text(&path.join("identity.json"))? else {
        if format.is_some() || path.join("log").exists() || path.join("blobs").exists() {
            return Err(invalid(IdentityError::Missing));
        }
        return Ok(None);
    };
    parse_identity(&text).map(Some).map_err(invalid)
}

fn parse_identity(text: &str) -> Result<Identity, IdentityError> {
    let record: IdentityFile = serde_json::from_str(text)?;
    let parse_hex =
        |text: &str| u128::from_str_radix(text, 16).map_err(|_| IdentityError::Id(text.into()));
    Ok(Identity {
        node: NodeId::new(&record.node)?,
        storage: StorageId(parse_hex(&record.storage)?),
        incarnation: Incarnation(record.incarnation),
        cluster: record.cluster.as_deref().map(parse_hex).transpose()?.map(ClusterId),
        members: record.members,
        is_worker: record.is_worker,
    })
}

fn read_text(path: &Path) -> Result<Option<String>, DiskError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error("read", path)(error)),
    }
}
