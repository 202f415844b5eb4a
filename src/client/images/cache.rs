//! The on-disk cache of inference results.
//!
//! Results are keyed by content digest, so copied and renamed images are cache hits. A fingerprint
//! of a file's metadata maps it to that digest without reading it again.

use std::collections::HashMap;
use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Once;
use std::time::{Duration, SystemTime};

use dlc_model::preprocess::DECODER_VERSION;
use dlc_protocol::client::PublishedModel;
use dlc_protocol::scheduler::{Outcome, OutputKind};
use dlc_protocol::types::Digest;
use dlc_util::terminal::notice;

/// Starts each record, so that a reader can resynchronize after corrupt bytes.
const MAGIC: [u8; 4] = *b"\xffdlc";
/// Length of a record's header in bytes: magic, checksum, key and content length.
const HEADER_BYTES: usize = 44;
/// The coarsest file timestamp resolution. A file that changed more recently may change again
/// without getting a new timestamp.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_secs(2);

/// An append-only file of keyed records, shared by all processes with the same cache directory.
///
/// A record is [`MAGIC`], the CRC-32 of the rest, the key, the content's length, and the content.
/// There are no locks: not all network file systems have them, and a stopped process would block
/// the others. A killed writer, or simultaneous appends over NFS, can damage records. Readers skip
/// those, so the result is computed again.
#[derive(Default)]
pub(crate) struct AppendLog {
    /// `None` if the file is not writable.
    file: Option<File>,
    bytes: Vec<u8>,
    /// The range in `bytes` of each record's content.
    index: HashMap<Digest, Range<usize>>,
}

impl AppendLog {
    /// Opens the cache file `name`. If that cannot be written, new records stay in memory.
    pub(crate) fn open(name: &str) -> AppendLog {
        match dlc_util::dirs::user_dir("XDG_CACHE_HOME", ".cache") {
            Some(directory) => AppendLog::open_file(&directory.join("dlc/results").join(name)),
            None => {
                warn_uncached("neither HOME nor XDG_CACHE_HOME is set");
                AppendLog::default()
            }
        }
    }

    fn open_file(path: &Path) -> AppendLog {
        let directory = path.with_file_name("");
        let file = std::fs::create_dir_all(&directory)
            .and_then(|()| File::options().create(true).append(true).mode(0o600).open(path))
            .inspect_err(|error| {
                warn_uncached(&format!("cannot write to {}: {error}", directory.display()))
            });
        // A read-only cache is still useful.
        let bytes = std::fs::read(path).unwrap_or_default();
        let mut records = AppendLog { file: file.ok(), bytes, index: HashMap::new() };
        records.index_from(0);
        records
    }

    /// Indexes the intact records from `offset` on.
    fn index_from(&mut self, mut offset: usize) {
        while offset < self.bytes.len() {
            match parse_record(&self.bytes[offset..]) {
                Some((key, length)) => {
                    let begin = offset + HEADER_BYTES;
                    offset = begin + length;
                    self.index.insert(key, begin..offset);
                }
                None => offset += 1,
            }
        }
    }

    /// Returns the content of the newest record with this key.
    pub(crate) fn get(&self, key: &Digest) -> Option<&[u8]> {
        self.index.get(key).map(|range| &self.bytes[range.clone()])
    }

    /// Appends records with a single write. If it fails, they are kept in memory only.
    pub(crate) fn append(&mut self, records: impl IntoIterator<Item = (Digest, Vec<u8>)>) {
        let begin = self.bytes.len();
        for (key, content) in records {
            let length = (content.len() as u32).to_le_bytes();
            let checked = [&key.0[..], &length, &content].concat();
            self.bytes.extend(MAGIC);
            self.bytes.extend(crc32fast::hash(&checked).to_le_bytes());
            self.bytes.extend(checked);
        }
        self.index_from(begin);
        if let Some(file) = &mut self.file
            && let Err(error) = file.write_all(&self.bytes[begin..])
        {
            warn_uncached(&format!("cannot write to the cache: {error}"));
            self.file = None;
        }
    }
}

/// The key and the content's length, if `bytes` start with an intact record.
fn parse_record(bytes: &[u8]) -> Option<(Digest, usize)> {
    let (checksum, checked) = bytes.strip_prefix(&MAGIC)?.split_first_chunk()?;
    let (key, rest) = checked.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let length = u32::from_le_bytes(*length) as usize;
    let following = rest.len().checked_sub(length)?;
    let actual = crc32fast::hash(&checked[..checked.len() - following]);
    (actual == u32::from_le_bytes(*checksum)).then_some((Digest(*key), length))
}

/// Prints one notice per process, although a command opens several cache files.
fn warn_uncached(cause: &str) {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        notice(&format!(
            "results are not cached ({cause}): set XDG_CACHE_HOME to a writable directory to \
             reuse them in the next run"
        ));
    });
}

/// The cached outputs of one model, keyed by image digest.
pub struct ResultCache {
    output_kind: OutputKind,
    records: AppendLog,
    /// Errors may be transient, so they are not persisted.
    errors: HashMap<Digest, String>,
}

impl ResultCache {
    /// Opens the cache for this model and output kind. Models with the same embedding digest share
    /// their embeddings.
    pub fn open(published: &PublishedModel, output_kind: OutputKind) -> ResultCache {
        let (kind, digest) = match output_kind {
            OutputKind::Embedding => ("embeddings", published.model.embedding_digest),
            OutputKind::Ranking | OutputKind::Label => ("labels", published.model.digest),
        };
        let digest = &digest.to_string()[..16];
        ResultCache {
            output_kind,
            records: AppendLog::open(&format!("{kind}-{digest}-{DECODER_VERSION}")),
            errors: HashMap::new(),
        }
    }

    /// Returns the digests of the images with a successful result.
    pub(crate) fn digests(&self) -> impl Iterator<Item = Digest> {
        self.records.index.keys().copied()
    }

    /// Returns whether `image` has a result or an error.
    pub(crate) fn contains(&self, image: &Digest) -> bool {
        self.records.index.contains_key(image) || self.errors.contains_key(image)
    }

    /// Returns the outcome for `image`, or `None` if it is missing or cannot be decoded.
    pub fn get(&self, image: &Digest) -> Option<Outcome> {
        if let Some(reason) = self.errors.get(image) {
            return Some(Outcome::Error(reason.clone()));
        }
        let content = self.records.get(image)?;
        Some(match self.output_kind {
            OutputKind::Embedding => Outcome::Embedding(content.to_vec()),
            _ => Outcome::Ranking(serde_json::from_slice(content).ok()?),
        })
    }

    /// Stores outcomes. Errors last only as long as this value.
    pub fn insert(&mut self, outcomes: Vec<(Digest, Outcome)>) {
        let mut records = Vec::new();
        for (image, outcome) in outcomes {
            // An earlier error may have been transient, such as a lack of memory.
            self.errors.remove(&image);
            match outcome {
                Outcome::Embedding(embedding) => records.push((image, embedding)),
                Outcome::Ranking(labels) => {
                    let text = serde_json::to_vec(&labels).expect("a ranking is serializable");
                    records.push((image, text));
                }
                other => {
                    let reason = other.label().err().unwrap_or("the model returned no labels");
                    self.errors.insert(image, reason.into());
                }
            }
        }
        self.records.append(records);
    }
}

/// Hashes the absolute `path` with the file's size, inode number, mtime and ctime.
///
/// Returns `None` if the metadata cannot be read, or if the file changed so recently that another
/// change could go unnoticed (Git's "racily clean" problem).
pub(crate) fn fingerprint(path: &Path, now: SystemTime) -> Option<Digest> {
    let metadata = std::fs::metadata(path).ok()?;
    let changed = Duration::new(metadata.ctime().try_into().ok()?, metadata.ctime_nsec() as u32);
    let now = now.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    now.checked_sub(changed + TIMESTAMP_RESOLUTION)?;
    let timestamps =
        [metadata.mtime(), metadata.mtime_nsec(), metadata.ctime(), metadata.ctime_nsec()];
    let fields = [metadata.len(), metadata.ino()].into_iter().chain(timestamps.map(|it| it as u64));
    let bytes = fields.flat_map(u64::to_le_bytes);
    let name = path.as_os_str().as_encoded_bytes().iter().copied();
    Some(Digest::of(&bytes.chain(name).collect::<Vec<u8>>()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_result_replaces_an_error() {
        let records = AppendLog::default();
        let mut cache =
            ResultCache { output_kind: OutputKind::Embedding, records, errors: HashMap::new() };
        let image = Digest::of(b"image");
        for outcome in [Outcome::Error("not enough memory".into()), Outcome::Embedding(vec![1, 2])]
        {
            cache.insert(vec![(image, outcome.clone())]);
            assert_eq!(cache.get(&image), Some(outcome));
        }
    }

    #[test]
    fn truncation_loses_only_the_last_record() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/records");
        let key = |number: u8| Digest::of(&[number]);
        let contents = [vec![1, 2, 3], Vec::new(), vec![7; 99]];
        let records = (0..).map(key).zip(contents.clone());
        AppendLog::open_file(&path).append(records);
        let original = std::fs::read(&path).unwrap();
        for cut in original.len() - HEADER_BYTES - contents[2].len()..original.len() {
            std::fs::write(&path, &original[..cut]).unwrap();
            // The second time, another record follows.
            for number in 3..5 {
                let mut records = AppendLog::open_file(&path);
                assert_eq!(records.get(&key(0)), Some(&contents[0][..]));
                assert_eq!(records.get(&key(1)), Some(&contents[1][..]));
                assert_eq!(records.get(&key(2)), None, "cut at {cut}");
                records.append([(key(number), vec![number])]);
                assert_eq!(records.get(&key(3)), Some(&[3][..]));
            }
        }
    }

    #[test]
    fn a_torn_record_is_not_completed_by_the_next_append() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("records");
        let torn = Digest::of(b"torn");
        let intact = Digest::of(b"intact");
        let mut survivor = AppendLog::open_file(&path);
        AppendLog::open_file(&path).append([(torn, vec![1; 100])]);
        File::options().write(true).open(&path).unwrap().set_len(HEADER_BYTES as u64 + 50).unwrap();
        survivor.append([(intact, vec![2; 100])]);
        let records = AppendLog::open_file(&path);
        assert_eq!(records.get(&torn), None);
        assert_eq!(records.get(&intact), Some(&[2; 100][..]));
    }

    #[test]
    fn a_corrupt_byte_loses_only_its_own_record() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("records");
        let key = |number: u8| Digest::of(&[number]);
        AppendLog::open_file(&path).append((0..3).map(|number| (key(number), vec![number; 8])));
        let original = std::fs::read(&path).unwrap();
        for offset in original.len() / 3..2 * original.len() / 3 {
            let mut damaged = original.clone();
            damaged[offset] ^= 1;
            std::fs::write(&path, damaged).unwrap();
            let records = AppendLog::open_file(&path);
            let found = [0, 1, 2].map(|number| records.get(&key(number)));
            assert_eq!(found, [Some(&[0; 8][..]), None, Some(&[2; 8][..])], "byte {offset}");
        }
    }

    #[test]
    fn a_modified_file_has_a_new_fingerprint() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a");
        let now = SystemTime::now();
        let fingerprint = || fingerprint(&path, now + 2 * TIMESTAMP_RESOLUTION);
        std::fs::write(&path, "one").unwrap();
        // Too recent: another write could get the same timestamp.
        assert_eq!(super::fingerprint(&path, now), None);
        let old = fingerprint().expect("the file is old enough");
        assert_eq!(fingerprint(), Some(old));
        // Some programs restore the mtime after writing.
        let file = File::options().write(true).open(&path).unwrap();
        file.set_modified(now - TIMESTAMP_RESOLUTION).unwrap();
        assert_ne!(fingerprint(), Some(old));
    }
}
