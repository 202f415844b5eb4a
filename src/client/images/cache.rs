//! The on-disk cache of inference results, which all processes of a user share.
//!
//! | entry | key | value |
//! |---|---|---|
//! | an image's result | its content, and the model's weights, preprocessing and columns | the row |
//! | a file | its fingerprint, and the same model | its content digest |
//! | a text's embedding | the text encoder, and the prompt | the embedding |
//!
//! Copied and renamed images are thus cache hits, and unchanged files are not read again.
//!
//! No operation fails. An entry that is damaged, evicted or out of reach is a miss, and the user
//! gets a notice if the cache cannot be used.

mod database;
mod store;

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use dlc_image::DECODER_VERSION;
use dlc_protocol::job::{OutputKind, OutputSpec};
use dlc_protocol::model::Model;
use dlc_protocol::outcome::{Outcome, RowBytes};
use dlc_protocol::types::Digest;
use dlc_util::progress;
use parking_lot::Mutex;

use self::database::{Entry, Table};
use self::store::{Store, TRANSACTION_ENTRIES_MAX};

/// The environment variable with the size limit of the cache, in MiB.
const LIMIT_VARIABLE: &str = "DLC_CACHE_MIB";
/// Enough for the SigLIP embeddings of 1.2 million images.
const DEFAULT_LIMIT_MIB: u32 = 4096;
/// The coarsest file timestamp resolution. A file that changed more recently may change again
/// without getting a new timestamp.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_secs(2);

/// A handle to a cache. New entries are visible at once, and reach the disk with a commit.
#[derive(Clone)]
pub struct Cache(Arc<Mutex<Store>>);

impl Cache {
    /// Returns the cache in the user's cache directory. All calls share one connection.
    pub(crate) fn of_user() -> Cache {
        static CACHE: LazyLock<Cache> = LazyLock::new(|| {
            let store = Store::new(dlc_util::dirs::cache_dir("results"), configured_limit());
            Cache(Arc::new(Mutex::new(store)))
        });
        CACHE.clone()
    }

    /// Returns the cache in `directory`, which evicts its oldest entries beyond `bytes_max`.
    pub fn in_directory(directory: PathBuf, bytes_max: u64) -> Cache {
        Cache(Arc::new(Mutex::new(Store::new(Some(directory), bytes_max))))
    }

    /// Returns the part of the cache for these rows of `model`. Models with the same embedding
    /// digest share their embeddings.
    pub fn results(&self, model: &Model, output: &OutputSpec) -> ResultCache {
        let is_embedding = output.kind == OutputKind::Embedding;
        let model = if is_embedding { model.embedding_digest } else { model.digest };
        let output = Digest::of(&dlc_protocol::encode(output));
        ResultCache(self.namespace(&format!("rows {model} {output} {DECODER_VERSION}")))
    }

    /// Returns the part of the cache for the text encoder with this digest.
    pub(crate) fn texts(&self, encoder: Digest) -> TextCache {
        TextCache(self.namespace(&format!("float texts {encoder}")))
    }

    /// Writes the new entries to disk.
    pub fn commit(&self) {
        self.0.lock().commit();
    }

    /// Like [`Cache::commit`], but at most once a second.
    pub(crate) fn commit_if_due(&self) {
        self.0.lock().commit_if_due();
    }

    fn namespace(&self, name: &str) -> Namespace {
        Namespace { cache: self.clone(), id: Digest::of(name.as_bytes()) }
    }
}

fn configured_limit() -> u64 {
    let text = std::env::var(LIMIT_VARIABLE).ok().filter(|text| !text.is_empty());
    let mebibytes = text.map_or(Ok(DEFAULT_LIMIT_MIB), |text| text.parse()).unwrap_or_else(|_| {
        progress::notice(&format!(
            "{LIMIT_VARIABLE} is not a number of MiB: the cache is limited to {DEFAULT_LIMIT_MIB}"
        ));
        DEFAULT_LIMIT_MIB
    });
    u64::from(mebibytes) << 20
}

/// The entries of one model.
#[derive(Clone)]
struct Namespace {
    cache: Cache,
    id: Digest,
}

impl Namespace {
    fn key(&self, item: &Digest) -> Digest {
        Digest::of([self.id.0, item.0].as_flattened())
    }

    fn get(&self, table: Table, items: &[Digest]) -> impl Iterator<Item = Option<Vec<u8>>> {
        items.chunks(TRANSACTION_ENTRIES_MAX).flat_map(move |items| {
            let keys: Vec<Digest> = items.iter().map(|item| self.key(item)).collect();
            self.cache.0.lock().get(table, &keys)
        })
    }

    fn insert(&self, table: Table, item: &Digest, value: Vec<u8>) {
        let key = self.key(item);
        self.cache.0.lock().insert(Entry { table, key, value });
    }
}

/// The cached outputs of one model, keyed by image digest.
#[derive(Clone)]
pub struct ResultCache(Namespace);

impl ResultCache {
    /// Returns the outcome of each image that has one.
    pub fn get(&self, images: &[Digest]) -> Vec<Option<Outcome>> {
        let values = self.0.get(Table::Results, images);
        values.map(|value| Some(Outcome::Row(RowBytes(value?.into())))).collect()
    }

    /// Like [`ResultCache::get`], for one image.
    pub(crate) fn get_one(&self, image: Digest) -> Option<Outcome> {
        self.get(&[image]).pop().flatten()
    }

    /// Stores the outcome for `image`, unless it is an error. That may be transient, such as a lack
    /// of memory on one node.
    pub fn insert(&self, image: &Digest, outcome: &Outcome) {
        if let Outcome::Row(RowBytes(bytes)) = outcome {
            self.0.insert(Table::Results, image, bytes.to_vec());
        }
    }

    /// Returns the image digest of each file that had a result in an earlier run.
    pub(crate) fn get_files(&self, fingerprints: &[Digest]) -> Vec<Option<Digest>> {
        let values = self.0.get(Table::Files, fingerprints);
        values.map(|value| value?.try_into().ok().map(Digest)).collect()
    }

    /// Records that the file with this fingerprint holds `image`, which has a result.
    pub fn insert_file(&self, fingerprint: &Digest, image: &Digest) {
        self.0.insert(Table::Files, fingerprint, image.0.into());
    }
}

/// The cached embeddings of one text encoder, keyed by prompt.
pub(crate) struct TextCache(Namespace);

impl TextCache {
    /// Returns the encoded embedding of each prompt that has one.
    pub(crate) fn get(&self, prompts: &[String]) -> Vec<Option<Vec<u8>>> {
        let digests: Vec<Digest> =
            prompts.iter().map(|prompt| Digest::of(prompt.as_bytes())).collect();
        self.0.get(Table::Results, &digests).collect()
    }

    pub(crate) fn insert(&self, prompt: &str, embedding: Vec<u8>) {
        self.0.insert(Table::Results, &Digest::of(prompt.as_bytes()), embedding);
    }
}

/// Hashes a file's absolute `path` with its size, inode number, mtime and ctime. `now` must not be
/// later than the moment of `metadata`.
///
/// Returns `None` if the file changed so recently that another change could go unnoticed (Git's
/// "racily clean" problem).
pub(crate) fn fingerprint(path: &Path, metadata: &Metadata, now: SystemTime) -> Option<Digest> {
    let changed = Duration::new(metadata.ctime().try_into().ok()?, metadata.ctime_nsec() as u32);
    let now = now.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    now.checked_sub(changed + TIMESTAMP_RESOLUTION)?;
    let identity = [metadata.len(), metadata.ino()].map(u64::to_le_bytes);
    let times = [metadata.mtime(), metadata.mtime_nsec(), metadata.ctime(), metadata.ctime_nsec()];
    let times = times.map(i64::to_le_bytes);
    let name = path.as_os_str().as_encoded_bytes();
    Some(Digest::of(&[identity.as_flattened(), times.as_flattened(), name].concat()))
}

#[cfg(test)]
mod tests;
