//! The cluster key file, which holds one to four pre-shared keys of 32 random bytes.
//!
//! A process sends with the first key and accepts all of them. This allows key rotation without
//! downtime, in three steps that each complete on all machines: append the new key, move it to the
//! front, and remove the old one.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dlc_os::links::{self, Opening};
use parking_lot::{Mutex, RwLock};
use tempfile::NamedTempFile;

/// Length of a key in bytes.
pub(crate) const KEY_LENGTH: usize = 32;
const KEYS_MAX: usize = 4;
/// Delay before rereading a key file of invalid length, which may be in the middle of a write.
const REREAD_DELAY: Duration = Duration::from_millis(100);

/// A pre-shared cluster key. Its `Debug` output does not reveal it.
#[derive(Clone, PartialEq, Eq)]
pub struct Key([u8; KEY_LENGTH]);

impl Key {
    /// Creates a key from its raw bytes.
    pub fn new(bytes: [u8; KEY_LENGTH]) -> Key {
        Key(bytes)
    }

    /// Returns the raw bytes.
    pub fn bytes(&self) -> &[u8; KEY_LENGTH] {
        &self.0
    }
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a secret key")
    }
}

/// An error in locating, reading or creating the key file.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The default path of the key file cannot be determined.
    #[error("cannot locate the cluster key, because HOME is not set: specify --cluster-key FILE")]
    NoHome,
    /// The key file does not exist.
    #[error(
        "there is no cluster key at {0}. On the introducer's machine, start the introducer first, \
         which creates the key. On other machines, copy the file from there (mode 0600), or \
         specify another file with --cluster-key"
    )]
    Missing(PathBuf),
    /// The key file cannot be read or created.
    #[error(
        "cannot read or create the cluster key {path}: {cause}: use sudo if the cluster was \
         installed with it, or specify another file with --cluster-key"
    )]
    Io {
        /// The key file.
        path: PathBuf,
        /// The error from the operating system.
        cause: io::Error,
    },
    /// Users besides its owner and group have access to the key file.
    #[error("every user of this machine can read the cluster key {0}: run `chmod 600 {0}`")]
    WorldReadable(PathBuf),
    /// The key file does not consist of one to four whole keys.
    #[error(
        "the cluster key {path} has {found} bytes, but must hold one to four keys of 32 bytes: \
         copy the file again from another machine, or specify another file with --cluster-key"
    )]
    InvalidLength {
        /// The key file.
        path: PathBuf,
        /// Number of bytes read. Reading stops one byte after the maximum valid length.
        found: usize,
    },
}

impl KeyError {
    /// Returns whether there is no key file at all, as opposed to an unusable one. An inaccessible
    /// home directory counts as absent.
    pub fn is_absent(&self) -> bool {
        match self {
            KeyError::NoHome | KeyError::Missing(_) => true,
            KeyError::Io { path, .. } => !path.exists(),
            KeyError::WorldReadable(_) | KeyError::InvalidLength { .. } => false,
        }
    }
}

/// What an HTTP token allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenScope {
    /// The token authorizes every HTTP request.
    Api,
    /// The token authorizes only `/metrics`.
    Metrics,
}

/// The current cluster keys. Clones share them, so a reload affects all clones.
#[derive(Clone, Debug)]
pub struct Keyring(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    path: PathBuf,
    keys: RwLock<Arc<[Key]>>,
    /// The keys found by the most recent read of the file, which may not be active yet.
    last_read: Mutex<Vec<Key>>,
}

impl Keyring {
    /// Reads the key file at `path`.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing, unreadable, accessible to all users or of invalid length.
    pub fn load(path: &Path) -> Result<Keyring, KeyError> {
        let keys = match read(path) {
            // A key rotation may be rewriting the file.
            Err(KeyError::InvalidLength { .. }) => {
                std::thread::sleep(REREAD_DELAY);
                read(path)
            }
            read => read,
        };
        Ok(Keyring::new(path, keys?))
    }

    /// Reads the key file at `path`, creating it if it is missing. Its directory must exist.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be created, or like [`Keyring::load`].
    pub fn load_or_create(path: &Path) -> Result<Keyring, KeyError> {
        match Keyring::load(path) {
            Err(KeyError::Missing(_)) => {}
            loaded => return loaded,
        }
        match create(path) {
            // Another process created it first.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Ok(()) => log::info!(
                "created the cluster key {}: copy it to every other machine of the cluster",
                path.display()
            ),
            Err(cause) => {
                let path = path.into();
                return Err(KeyError::Io { path, cause });
            }
        }
        Keyring::load(path)
    }

    /// Creates a keyring from `keys`, which must not be empty, without reading `path`.
    pub fn new(path: &Path, keys: Vec<Key>) -> Keyring {
        Keyring(Arc::new(Shared {
            path: path.into(),
            last_read: Mutex::new(keys.clone()),
            keys: RwLock::new(keys.into()),
        }))
    }

    /// Returns the path of the key file.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Returns all accepted keys. The first key is used for sending.
    pub fn keys(&self) -> Arc<[Key]> {
        self.0.keys.read().clone()
    }

    /// Returns the HTTP access tokens for `scope`, one per key. The derivation is one-way.
    pub fn tokens(&self, scope: TokenScope) -> Vec<String> {
        let context = match scope {
            TokenScope::Api => "dlc 2026-12 token of the dashboard",
            TokenScope::Metrics => "dlc 2026-12 token of the metrics",
        };
        let derive = |key: &Key| blake3::Hash::from(blake3::derive_key(context, &key.0));
        self.keys().iter().map(|key| derive(key).to_hex()[..32].into()).collect()
    }

    /// Returns the tokens of `dlc dashboard`, one per key, that are valid until `expiry`, in
    /// seconds since 1970. A token consists of `expiry`, an underscore, and a message
    /// authentication code of `expiry`. It reveals nothing about other tokens.
    pub fn expiring_tokens(&self, expiry: u64) -> Vec<String> {
        let sign = |key: &Key| {
            let key = blake3::derive_key("dlc 2026-12 expiring token of the dashboard", &key.0);
            let mac = blake3::keyed_hash(&key, &expiry.to_le_bytes());
            format!("{expiry}_{}", &mac.to_hex()[..32])
        };
        self.keys().iter().map(sign).collect()
    }

    /// Writes the HTTP access token for `scope`, derived from the current cluster key, to a file
    /// that only this user and group can read.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written.
    pub fn write_token(&self, scope: TokenScope, path: &Path) -> io::Result<()> {
        let mut file = links::open_for_writing(path, Opening::Emptied(0o640))?;
        // That mode applies only to a new file.
        let mode = file.metadata()?.permissions().mode() & 0o777;
        if mode & !0o640 != 0 {
            file.set_permissions(std::fs::Permissions::from_mode(mode & 0o640))?;
        }
        file.write_all(format!("{}\n", self.tokens(scope)[0]).as_bytes())
    }

    /// Returns whether `key` is currently accepted.
    pub fn contains(&self, key: &Key) -> bool {
        self.0.keys.read().contains(key)
    }

    /// Rereads the key file and returns whether the keys changed.
    ///
    /// New keys take effect only when two consecutive reads agree, because the file may be in the
    /// middle of a write.
    ///
    /// # Errors
    ///
    /// Fails like [`Keyring::load`], in which case the old keys remain active.
    pub fn reload(&self) -> Result<bool, KeyError> {
        let keys = read(&self.0.path)?;
        let last = std::mem::replace(&mut *self.0.last_read.lock(), keys.clone());
        if last != keys {
            return Ok(false);
        }
        Ok(self.replace(keys))
    }

    /// Replaces the keys and returns whether they changed.
    pub(crate) fn replace(&self, keys: Vec<Key>) -> bool {
        let mut current = self.0.keys.write();
        let is_new = current[..] != keys[..];
        *current = keys.into();
        is_new
    }
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> KeyError {
    let path = path.into();
    move |cause| match cause.kind() {
        io::ErrorKind::NotFound => KeyError::Missing(path),
        _ => KeyError::Io { path, cause },
    }
}

fn read(path: &Path) -> Result<Vec<Key>, KeyError> {
    let file = File::open(path).map_err(io_error(path))?;
    let metadata = file.metadata().map_err(io_error(path))?;
    if metadata.is_file() && metadata.mode() & 0o007 != 0 {
        return Err(KeyError::WorldReadable(path.into()));
    }
    let mut bytes = Vec::new();
    let limit = (KEYS_MAX * KEY_LENGTH + 1) as u64;
    file.take(limit).read_to_end(&mut bytes).map_err(io_error(path))?;
    let (keys, rest) = bytes.as_chunks::<KEY_LENGTH>();
    if keys.is_empty() || !rest.is_empty() || keys.len() > KEYS_MAX {
        let path = path.into();
        let found = bytes.len();
        return Err(KeyError::InvalidLength { path, found });
    }
    Ok(keys.iter().map(|bytes| Key(*bytes)).collect())
}

/// Creates the key file atomically. If several processes start at once, one of them wins, and none
/// reads a partial key.
fn create(path: &Path) -> io::Result<()> {
    let mut key = [0; KEY_LENGTH];
    getrandom::fill(&mut key)?;
    let path = links::resolve(path)?;
    // Temporary files are created with mode 0600.
    let mut file = NamedTempFile::new_in(path.with_file_name(""))?;
    file.write_all(&key)?;
    file.as_file().sync_all()?;
    Ok(file.persist_noclobber(path).map(drop)?)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn existing_token_file_stops_being_world_readable() {
        let file = NamedTempFile::new().expect("created");
        file.as_file().set_permissions(std::fs::Permissions::from_mode(0o644)).expect("set");
        let keyring = Keyring::new(Path::new("test"), vec![Key::new([1; KEY_LENGTH])]);
        keyring.write_token(TokenScope::Api, file.path()).expect("written");
        let mode = file.as_file().metadata().expect("read").permissions().mode();
        assert_eq!(mode & 0o777, 0o640);
    }

    fn write(path: &Path, bytes: &[u8], mode: u32) {
        fs::write(path, bytes).expect("written");
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("own file");
    }

    #[test]
    fn missing_key_is_created_once_with_mode_0600() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("keys/cluster.key");
        let error = Keyring::load(&path).expect_err("only the introducer creates keys");
        assert!(error.to_string().contains(&path.display().to_string()));
        Keyring::load_or_create(&path).expect_err("the directory does not exist");
        fs::create_dir(directory.path().join("keys")).expect("made");
        let threads: Vec<_> = (0..8)
            .map(|_| {
                let path = path.clone();
                std::thread::spawn(move || Keyring::load_or_create(&path).expect("made").keys())
            })
            .collect();
        let keys: Vec<_> =
            threads.into_iter().map(|thread| thread.join().expect("no panic")).collect();
        assert!(keys.iter().all(|found| found == &keys[0]));
        assert_eq!(keys[0].len(), 1);
        assert_ne!(keys[0][0].bytes(), &[0; 32]);
        let mode = fs::metadata(&path).expect("there").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let files = fs::read_dir(path.parent().expect("a directory")).expect("listed");
        assert_eq!(files.count(), 1);
    }

    #[test]
    fn invalid_or_world_readable_key_file_is_rejected_with_its_path() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("key");
        for (bytes, mode, expected) in [
            (&[1; 31][..], 0o600, "31 bytes"),
            (&[], 0o600, "0 bytes"),
            (&[1; 5 * 32], 0o600, "one to four keys"),
            (&[1; 32], 0o604, "chmod 600"),
        ] {
            write(&path, bytes, mode);
            let error = Keyring::load_or_create(&path).expect_err("refused").to_string();
            assert!(error.contains(expected), "{error}");
            assert!(error.contains(&path.display().to_string()), "{error}");
            assert_eq!(fs::read(&path).expect("read"), bytes);
        }
        write(&path, &[1; 32], 0o640);
        Keyring::load(&path).expect("a group may read it");
    }

    #[test]
    fn reload_accepts_new_keys_and_ignores_a_corrupt_file() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("key");
        write(&path, &[1; 32], 0o600);
        let keyring = Keyring::load(&path).expect("valid");
        assert!(!keyring.reload().expect("valid"));
        write(&path, &[[2; 32], [1; 32]].concat(), 0o600);
        assert!(!keyring.reload().expect("valid"), "the first read may see a partial write");
        assert!(keyring.clone().reload().expect("valid"));
        assert_eq!(*keyring.keys(), [Key([2; 32]), Key([1; 32])]);
        write(&path, &[3; 40], 0o600);
        assert!(keyring.reload().is_err());
        assert!(keyring.contains(&Key([1; 32])) && !keyring.contains(&Key([3; 32])));
    }
}
