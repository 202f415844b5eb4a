//! The I/O of markers, for the client that records a [`Landmark`] and for the nodes that inspect a
//! destination.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use dlc_os::progress;
use dlc_tables::{Site, Storage, StorageError, describe_fault, newest_table_lease};
use dlc_types::parts::{
    DestinationFile, Inspection, InspectionRequest, Landmark, MarkerId, PlacedMarker, RunId, Sight,
};
use dlc_types::source::address::{is_below, is_in_bucket};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use crate::Writable;
use crate::bucket::BucketDestination;
use crate::directory::{DirectoryDestination, SharedDirectories, refresh_path};
use crate::s3::Client;

/// How long a client waits for a bucket. Only the nodes have to reach it.
const BUCKET_PATIENCE: Duration = Duration::from_secs(2);
/// A marker of this age was left by a process that has been killed.
const ABANDONED_AGE: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum number of entries among which a client looks for abandoned markers.
const SWEPT_ENTRIES_MAX: usize = 10_000;

type OwnedStorage = Box<dyn Storage + Send>;

/// Why a node cannot look for the client's marker.
#[derive(Debug, thiserror::Error)]
#[error("{0}: check its disk or mount, and that this node's user may enter it")]
struct MarkerUnreadable(io::Error);

/// What a client has recorded about a destination. Dropping it removes the client's marker.
#[derive(Default)]
pub struct ClientView {
    landmark: Option<Landmark>,
    marker: Option<(PlacedMarker, OwnedStorage)>,
}

impl ClientView {
    /// Writes a marker of `run` at the destination `root`, or else reads its newest table lease.
    /// Creates no directory. The view is empty if neither is possible.
    pub fn record(root: &str, run: RunId) -> ClientView {
        if is_in_bucket(root) {
            let root = root.to_string();
            return with_patience(move || record_in_bucket(&root, run)).unwrap_or_default();
        }
        let _watch = progress::watch(root.as_ref());
        let directory = nearest_directory(root);
        remove_abandoned(directory.as_ref());
        ClientView::record_in(root, directory, unconfined_directory(directory), run)
    }

    fn record_in(root: &str, directory: &str, storage: OwnedStorage, run: RunId) -> ClientView {
        let file = MarkerId::CLIENT.file(run);
        // The marker exists only if a request was repeated after its response was lost.
        if let Ok(()) | Err(StorageError::Exists) = storage.create(file, &[]) {
            let marker = PlacedMarker { root: root.into(), directory: directory.into(), file };
            let landmark = Landmark::Marker { directory: directory.into() };
            return ClientView { landmark: Some(landmark), marker: Some((marker, storage)) };
        }
        let lease =
            if directory == root { newest_table_lease(&*storage).ok().flatten() } else { None };
        ClientView { landmark: lease.map(Landmark::TableLease), marker: None }
    }

    /// Returns the landmark for the job's specification.
    pub fn landmark(&self) -> Option<Landmark> {
        self.landmark.clone()
    }

    /// Returns whether the client has written a marker.
    pub fn has_marker(&self) -> bool {
        self.marker.is_some()
    }

    /// Leaves the marker in place, for a job that still needs it. The nodes remove it later.
    pub fn leave_marker(mut self) {
        self.marker = None;
    }
}

impl Drop for ClientView {
    fn drop(&mut self) {
        let Some((PlacedMarker { directory, file, .. }, storage)) = self.marker.take() else {
            return;
        };
        // Errors are ignored, because the nodes try too, and a marker disturbs no reader.
        if is_in_bucket(&directory) {
            with_patience(move || storage.delete(file).ok());
        } else {
            let _watch = progress::watch(directory.as_ref());
            let _ = storage.delete(file);
        }
    }
}

fn record_in_bucket(root: &str, run: RunId) -> Option<ClientView> {
    let client = Client::from_environment().ok().filter(Client::has_own_credentials)?;
    let storage = Box::new(BucketDestination::new(Arc::new(client), root));
    Some(ClientView::record_in(root, root, storage, run))
}

/// Runs `access` on another thread, and waits for at most [`BUCKET_PATIENCE`]. A later result is
/// dropped on that thread.
fn with_patience<T: Send + 'static>(
    access: impl FnOnce() -> Option<T> + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = mpsc::sync_channel(0);
    std::thread::Builder::new().spawn(move || drop(sender.send(access()))).ok()?;
    receiver.recv_timeout(BUCKET_PATIENCE).ok()?
}

/// Removes the markers that killed processes have left in `directory`, as far as this user may.
fn remove_abandoned(directory: &Path) {
    let Ok(entries) = std::fs::read_dir(directory) else { return };
    for entry in entries.take(SWEPT_ENTRIES_MAX).flatten() {
        if !entry.file_name().to_string_lossy().starts_with(DestinationFile::MARKER_PREFIX) {
            continue;
        }
        let Ok(metadata) = entry.metadata() else { continue };
        let age = metadata.modified().ok().and_then(|modified| modified.elapsed().ok());
        if metadata.len() == 0 && age.is_some_and(|age| age >= ABANDONED_AGE) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

/// Returns `root` or its nearest ancestor that is not missing. If that is not a usable directory,
/// the first access to it says why.
fn nearest_directory(root: &str) -> &str {
    let is_missing = |path: &Path| {
        path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    };
    if is_in_bucket(root) {
        return root;
    }
    refresh_path(root.as_ref());
    let nearest = Path::new(root).ancestors().find(|path| !is_missing(path));
    nearest.and_then(Path::to_str).unwrap_or(root)
}

/// Returns the storage of a directory that need not be below `--writable`.
fn unconfined_directory(directory: &str) -> OwnedStorage {
    let paths = Arc::from([PathBuf::from(directory)]);
    let allowed = SharedDirectories { paths, ..SharedDirectories::default() };
    Box::new(DirectoryDestination::new(allowed, directory.as_ref()))
}

/// Returns whether a file system is mounted on the way from `ancestor` down to `directory`.
fn has_mount_between(ancestor: &str, directory: &str) -> bool {
    let Ok(rest) = Path::new(directory).strip_prefix(ancestor) else { return false };
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let opened = rustix::fs::openat(CWD, ancestor, flags, Mode::empty()).and_then(|base| {
        let rest = Path::new(".").join(rest);
        rustix::fs::openat2(base, rest, flags, Mode::empty(), ResolveFlags::NO_XDEV)
    });
    matches!(opened, Err(Errno::XDEV))
}

impl Writable {
    /// Answers the coordinator's `request`. Creates no directory, and may block.
    pub fn inspect(&self, request: &InspectionRequest) -> Inspection {
        let root = &request.root;
        let nearest = nearest_directory(root);
        let storage = self.marker_storage(root, nearest);
        let result = storage.map_err(|error| describe_fault(root, &error)).and_then(|storage| {
            let marker = MarkerId::CLIENT.file(request.run);
            let find_client_marker = |directory: &str| {
                if is_in_bucket(root) {
                    find_in_bucket(&*storage, marker)
                } else {
                    self.find_in_directory(directory, nearest, marker)
                }
            };
            let site = Site {
                storage: &*storage,
                is_destination: nearest == root,
                find_client_marker: &find_client_marker,
            };
            site.inspect(request)
        });
        Inspection { directory: nearest.into(), result }
    }

    /// Deletes a marker. May block.
    ///
    /// # Errors
    /// The marker's job may not write to its destination, or the storage fails.
    pub fn remove_marker(&self, marker: &PlacedMarker) -> Result<(), StorageError> {
        self.marker_storage(&marker.root, &marker.directory)?.delete(marker.file)
    }

    /// Returns the storage of `directory`, which is the destination `root` or an ancestor of it.
    fn marker_storage(&self, root: &str, directory: &str) -> Result<OwnedStorage, StorageError> {
        let destination = self.destination(root)?;
        if directory == root {
            Ok(destination)
        } else if is_in_bucket(root) || !is_below(root, directory) {
            Err(StorageError::Missing)
        } else if self.contains(directory) {
            self.destination(directory)
        } else {
            // The node would create its writable directory here, so a marker needs no more trust.
            Ok(unconfined_directory(directory))
        }
    }

    fn contains(&self, directory: &str) -> bool {
        self.paths().iter().any(|path| is_below(directory, path))
    }

    /// Looks for the client's `marker` in `directory`. `nearest` is the result of
    /// [`nearest_directory`] on this node.
    fn find_in_directory(
        &self,
        directory: &str,
        nearest: &str,
        marker: DestinationFile,
    ) -> Result<Sight, StorageError> {
        let is_visible = match Path::new(directory).join(marker.to_string()).symlink_metadata() {
            // The client has found nothing below `directory`, so it lacks any mount there.
            Ok(_) => !has_mount_between(directory, nearest),
            Err(error) => match error.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => false,
                io::ErrorKind::PermissionDenied => {
                    return Err(StorageError::Denied(MarkerUnreadable(error).into()));
                }
                _ => return Err(StorageError::Unavailable(MarkerUnreadable(error).into())),
            },
        };
        if is_visible {
            return Ok(Sight::Same);
        }
        // A laptop has an ancestor of every path, and that ancestor says nothing about the cluster.
        let is_path_unknown_to_client = !self.contains(directory) && self.contains(nearest);
        Ok(if is_path_unknown_to_client { Sight::Unknown } else { Sight::Different })
    }
}

fn find_in_bucket(storage: &dyn Storage, marker: DestinationFile) -> Result<Sight, StorageError> {
    // A listing finds an empty object in every store, whereas stores differ on a range of it.
    let first = storage.list(&marker.to_string())?.next().transpose()?;
    Ok(if first.is_some() { Sight::Same } else { Sight::Different })
}
