//! The identity of a data directory: what a node must remember from one start to the next.
//!
//! Decides: that a directory belongs to one node name and is used by one process, and that a node
//! may start on a full disk and save its identity later. Leaves to others: how ids are drawn, what
//! they mean, and when to save.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use dlc_protocol::types::{ClusterId, Identity, Incarnation, NodeId, StorageId};
use dlc_util::file_lock::Locked;
use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};

use super::{DiskError, io_error, replace_file};

const ADDRESS: &str = "address";
const HISTORY: &str = "history";
/// Content of the file `format`: the version of the layout.
const FORMAT: &str = "dlc data directory, format 8\n";
/// Maximum number of member addresses that are saved.
const MEMBERS_MAX: usize = 1000;

/// The content of `identity.json`. Ids are hexadecimal text.
#[derive(Serialize, Deserialize)]
struct IdentityFile {
    node: String,
    storage: String,
    incarnation: u64,
    cluster: Option<String>,
    members: Vec<SocketAddr>,
}

/// A data directory that only this process uses, until the value is dropped. Changes are on disk
/// after the next successful [`DataDirectory::save`].
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    identity: Identity,
    /// The identity differs from the one on disk.
    unsaved: bool,
    /// Where the node listens. `None` once it is on disk.
    address: Option<SocketAddr>,
    /// What has happened, one line for each event. `None` once it is on disk.
    history: Option<String>,
    /// The kernel releases the lock when the process ends, however it ends.
    _lock: Locked,
}

/// Where the node of the data directory `path` listened last. It may not run any more.
pub fn last_address(path: &Path) -> Option<SocketAddr> {
    fs::read_to_string(path.join(ADDRESS)).ok()?.parse().ok()
}

/// The live node at `holder` has the identity in the data directory `path`, so that this node becomes a new one. It keeps the
/// copies of files and the log, which tells the cluster of files that it never had.
///
/// *Errors*: another process uses the directory, or its identity cannot be read or written.
pub fn replace_identity(
    path: &Path,
    node: &NodeId,
    holder: SocketAddr,
    fresh: StorageId,
) -> Result<(), DiskError> {
    let _lock = lock(path)?;
    let Some(mut identity) = read(path)? else {
        return Ok(());
    };
    // Perhaps this node knows no other way to the cluster.
    identity.members.insert(0, holder);
    let new = Identity { node: node.clone(), storage: fresh, ..identity };
    write(&new, path)
}

/// Whether `name` is `base` with a number, as nodes get it whose name is in use.
fn is_numbered(name: &NodeId, base: &NodeId) -> bool {
    let number = name.as_str().strip_prefix(base.as_str());
    let number = number.and_then(|rest| rest.strip_prefix('-'));
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

impl DataDirectory {
    /// Locks the data directory `path` for `node` and raises the incarnation. A new directory is
    /// created and gets the storage id `fresh`. If the user has not chosen the name, the one in the directory counts.
    ///
    /// A directory that was used before can be opened on a full disk, and the higher incarnation is
    /// then saved later. This is safe: when a node joins, it gets an incarnation above all that the
    /// members know of it.
    ///
    /// *Errors*: another process uses the directory; it belongs to another node; it has another
    /// format; it is damaged; it is new and the disk is full.
    pub fn open(
        path: &Path,
        node: &NodeId,
        is_chosen: bool,
        fresh: StorageId,
    ) -> Result<Self, DiskError> {
        // Only this user may read the files of SDFS here.
        let mut private = DirBuilder::new();
        let created = private.recursive(true).mode(0o700).create(path);
        created.map_err(io_error("create the directory", path))?;
        let lock = lock(path)?;
        let mut identity = match read(path)? {
            Some(identity)
                if is_chosen
                    && identity.cluster.is_some()
                    && identity.node != *node
                    && !is_numbered(&identity.node, node) =>
            {
                return Err(DiskError::Damaged {
                    path: path.join("identity.json"),
                    problem: format!(
                        "this data directory belongs to node {0}, not {node}: use another --data-dir, \
                         or --name {0}",
                        identity.node
                    ),
                });
            }
            // Either the first start did not finish, or an operator has moved a damaged log away.
            // The votes and acknowledgements in that log are forgotten, so this must be a new
            // server. It keeps the blobs.
            Some(identity) if !path.join("format").exists() && !path.join("log").exists() => {
                Identity { storage: fresh, ..identity }
            }
            Some(identity) => identity,
            None => Identity {
                node: node.clone(),
                storage: fresh,
                incarnation: Incarnation(0),
                cluster: None,
                members: Vec::new(),
            },
        };
        // The user can change it until the node has joined a cluster.
        if is_chosen && identity.cluster.is_none() {
            identity.node = node.clone();
        }
        identity.incarnation.0 += 1;
        let mut directory = DataDirectory {
            path: path.into(),
            identity,
            unsaved: true,
            address: None,
            history: None,
            _lock: lock,
        };
        let is_new = !path.join("format").exists();
        match directory.save() {
            Err(error) if is_new || !error.is_full() => return Err(error),
            _ => {}
        }
        if directory.identity.cluster.is_none() {
            // A log without a cluster id is from a cluster that this node created and nobody else
            // joined.
            super::journal::discard(path)?;
        }
        // The format comes last: a directory that has it also has an identity and a log.
        if is_new {
            super::journal::create(path)?;
            replace_file(&path.join("format"), &[FORMAT.as_bytes()])?;
        }
        Ok(directory)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Ignores an incarnation that is lower than the current one.
    pub fn set_incarnation(&mut self, incarnation: Incarnation) {
        if self.identity.incarnation < incarnation {
            self.identity.incarnation = incarnation;
            self.unsaved = true;
        }
    }

    pub fn set_cluster(&mut self, cluster: ClusterId) {
        self.identity.cluster = Some(cluster);
        self.unsaved = true;
    }

    pub fn set_members(&mut self, mut members: Vec<SocketAddr>) {
        members.truncate(MEMBERS_MAX);
        if self.identity.members != members {
            self.identity.members = members;
            self.unsaved = true;
        }
    }

    /// Sets the address that clients on this machine use to find the node.
    pub fn set_address(&mut self, addr: SocketAddr) {
        self.address = Some(addr);
    }

    pub fn set_history(&mut self, history: String) {
        self.history = Some(history);
    }

    /// The saved history. Empty if it cannot be read, because nothing depends on it.
    pub fn history(&self) -> String {
        let saved = fs::read(self.path.join(HISTORY)).unwrap_or_default();
        String::from_utf8_lossy(&saved).into()
    }

    /// Makes all changes durable.
    pub fn save(&mut self) -> Result<(), DiskError> {
        if self.unsaved {
            write(&self.identity, &self.path)?;
            self.unsaved = false;
        }
        if let Some(addr) = self.address {
            replace_file(&self.path.join(ADDRESS), &[addr.to_string().as_bytes()])?;
            self.address = None;
        }
        if let Some(history) = &self.history {
            replace_file(&self.path.join(HISTORY), &[history.as_bytes()])?;
            self.history = None;
        }
        Ok(())
    }
}

fn write(identity: &Identity, path: &Path) -> Result<(), DiskError> {
    let record = IdentityFile {
        node: identity.node.to_string(),
        storage: format!("{:032x}", identity.storage.0),
        incarnation: identity.incarnation.0,
        cluster: identity.cluster.map(|cluster| format!("{:032x}", cluster.0)),
        members: identity.members.clone(),
    };
    let mut text = serde_json::to_string_pretty(&record).expect("plain data");
    text.push('\n');
    replace_file(&path.join("identity.json"), &[text.as_bytes()])
}

fn lock(path: &Path) -> Result<Locked, DiskError> {
    let name = path.join("lock");
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&name)
        .map_err(io_error("open", &name))?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Locked(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(DiskError::InUse(path.into())),
        Err(errno) => Err(io_error("lock", &name)(errno.into())),
    }
}

/// The identity in the directory. `None` if the directory is new.
fn read(path: &Path) -> Result<Option<Identity>, DiskError> {
    let format = read_text(&path.join("format"))?;
    let damaged =
        |file: &str, problem: String| DiskError::Damaged { path: path.join(file), problem };
    if let Some(format) = &format
        && format != FORMAT
    {
        let found = format.trim_end().chars().take(80).collect();
        return Err(DiskError::Format { path: path.into(), found, expected: FORMAT.trim_end() });
    }
    let Some(text) = read_text(&path.join("identity.json"))? else {
        if format.is_some() || path.join("log").exists() || path.join("blobs").exists() {
            let problem = "the file is missing, but the directory has older data: restore the file, or use \
                           another --data-dir";
            return Err(damaged("identity.json", problem.into()));
        }
        return Ok(None);
    };
    parse(&text).map(Some).map_err(|problem| {
        let advice = "restore the file, or use another --data-dir";
        damaged("identity.json", format!("{problem}: {advice}"))
    })
}

fn parse(text: &str) -> Result<Identity, String> {
    let record: IdentityFile = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let hexadecimal = |text: &str| {
        u128::from_str_radix(text, 16).map_err(|_| format!("{text:?} is not hexadecimal"))
    };
    Ok(Identity {
        node: NodeId::new(&record.node).map_err(|error| error.to_string())?,
        storage: StorageId(hexadecimal(&record.storage)?),
        incarnation: Incarnation(record.incarnation),
        cluster: match &record.cluster {
            Some(text) => Some(ClusterId(hexadecimal(text)?)),
            None => None,
        },
        members: record.members,
    })
}

fn read_text(path: &Path) -> Result<Option<String>, DiskError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error("read", path)(error)),
    }
}
