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

use dlc_model::preprocess::DECODING;
use dlc_protocol::client::PublishedModel;
use dlc_protocol::scheduler::{Outcome, Wanted};
use dlc_protocol::types::Digest;
use dlc_util::terminal::notice;

/// Starts each record, so that a reader can resynchronize after corrupt bytes.
const MAGIC: [u8; 4] = *b"\xffdlc";
/// Length of a record's header in bytes: magic, checksum, key and content length.
const HEADER: usize = 44;
/// The coarsest file timestamp resolution. A file that changed more recently may change again
/// without getting a new timestamp.
const DATE_STEP: Duration = Duration::from_secs(2);

/// An append-only file of keyed records, shared by all processes with the same cache directory.
///
/// A record is [`MAGIC`], the CRC-32 of the rest, the key, the content's length, and the content.
/// There are no locks: not all network file systems have them, and a stopped process would block
/// the others. A killed writer, or simultaneous appends over NFS, can damage records. Readers skip
/// those, so the result is computed again.
#[derive(Default)]
pub struct Records {
    /// `None` if the file is not writable.
    file: Option<File>,
    bytes: Vec<u8>,
    /// The range in `bytes` of each record's content.
    places: HashMap<Digest, Range<usize>>,
}

impl Records {
    /// Opens the cache file `name`. If that cannot be written, new records stay in memory.
    pub fn open(name: &str) -> Records {
        match dlc_util::dirs::user_folder("XDG_CACHE_HOME", ".cache") {
            Some(folder) => Records::open_file(&folder.join("dlc/answers").join(name)),
            None => {
                warn_uncached("neither HOME nor XDG_CACHE_HOME is set");
                Records::default()
            }
        }
    }

    fn open_file(path: &Path) -> Records {
        let directory = path.with_file_name("");
        let file = std::fs::create_dir_all(&directory)
            .and_then(|()| File::options().create(true).append(true).mode(0o600).open(path))
            .inspect_err(|error| {
                warn_uncached(&format!("cannot write to {}: {error}", directory.display()))
            });
        // A read-only cache is still useful.
        let bytes = std::fs::read(path).unwrap_or_default();
        let mut records = Records { file: file.ok(), bytes, places: HashMap::new() };
        records.index_from(0);
        records
    }

    /// Indexes the intact records from `offset` on.
    fn index_from(&mut self, mut offset: usize) {
        while offset < self.bytes.len() {
            match parse_record(&self.bytes[offset..]) {
                Some((key, length)) => {
                    let begin = offset + HEADER;
                    offset = begin + length;
                    self.places.insert(key, begin..offset);
                }
                None => offset += 1,
            }
        }
    }

    /// Returns the content of the newest record with this key.
    pub fn get(&self, key: &Digest) -> Option<&[u8]> {
        self.places.get(key).map(|place| &self.bytes[place.clone()])
    }

    /// Appends records with a single write. If it fails, they are kept in memory only.
    pub fn add(&mut self, records: impl IntoIterator<Item = (Digest, Vec<u8>)>) {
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
pub struct Answers {
    wanted: Wanted,
    records: Records,
    /// Errors may be transient, so they are not persisted.
    errors: HashMap<Digest, String>,
}

impl Answers {
    /// Opens the cache for this model and output kind. Models with the same embedding digest share
    /// their embeddings.
    pub fn open(network: &PublishedModel, wanted: Wanted) -> Answers {
        let (kind, digest) = match wanted {
            Wanted::Features => ("features", network.model.embedding_digest),
            Wanted::Ranking | Wanted::Label => ("labels", network.model.digest),
        };
        let digest = &digest.to_string()[..16];
        Answers {
            wanted,
            records: Records::open(&format!("{kind}-{digest}-{DECODING}")),
            errors: HashMap::new(),
        }
    }

    /// Returns the digests of the images with a successful result.
    pub fn images(&self) -> impl Iterator<Item = Digest> {
        self.records.places.keys().copied()
    }

    /// Returns whether `image` has a result or an error.
    pub fn has(&self, image: &Digest) -> bool {
        self.records.places.contains_key(image) || self.errors.contains_key(image)
    }

    /// Returns the outcome for `image`, or `None` if it is missing or cannot be decoded.
    pub fn get(&self, image: &Digest) -> Option<Outcome> {
        if let Some(why) = self.errors.get(image) {
            return Some(Outcome::Error(why.clone()));
        }
        let content = self.records.get(image)?;
        Some(match self.wanted {
            Wanted::Features => Outcome::Features(content.to_vec()),
            _ => Outcome::Ranking(serde_json::from_slice(content).ok()?),
        })
    }

    /// Stores outcomes. Errors last only as long as this value.
    pub fn add(&mut self, answers: Vec<(Digest, Outcome)>) {
        let mut known = Vec::new();
        for (image, outcome) in answers {
            // An earlier error may have been transient, such as a lack of memory.
            self.errors.remove(&image);
            match outcome {
                Outcome::Features(numbers) => known.push((image, numbers)),
                Outcome::Ranking(labels) => {
                    let text = serde_json::to_vec(&labels).expect("a ranking is serializable");
                    known.push((image, text));
                }
                other => {
                    let why = other.label().err().unwrap_or("the model returned no labels");
                    self.errors.insert(image, why.into());
                }
            }
        }
        self.records.add(known);
    }
}

/// Hashes the absolute `path` with the file's size, inode number, mtime and ctime.
///
/// Returns `None` if the metadata cannot be read, or if the file changed so recently that another
/// change could go unnoticed (Git's "racily clean" problem).
pub fn identity(path: &Path, now: SystemTime) -> Option<Digest> {
    let file = std::fs::metadata(path).ok()?;
    let changed = Duration::new(file.ctime().try_into().ok()?, file.ctime_nsec() as u32);
    let now = now.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    now.checked_sub(changed + DATE_STEP)?;
    let dates = [file.mtime(), file.mtime_nsec(), file.ctime(), file.ctime_nsec()];
    let numbers = [file.len(), file.ino()].into_iter().chain(dates.map(|it| it as u64));
    let bytes = numbers.flat_map(u64::to_le_bytes);
    let name = path.as_os_str().as_encoded_bytes().iter().copied();
    Some(Digest::of(&bytes.chain(name).collect::<Vec<u8>>()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_result_replaces_an_error() {
        let records = Records::default();
        let mut answers = Answers { wanted: Wanted::Features, records, errors: HashMap::new() };
        let image = Digest::of(b"image");
        for outcome in [Outcome::Error("not enough memory".into()), Outcome::Features(vec![1, 2])] {
            answers.add(vec![(image, outcome.clone())]);
            assert_eq!(answers.get(&image), Some(outcome));
        }
    }

    #[test]
    fn records_survive_except_for_one_that_was_cut_off() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("new/records");
        let key = |number: u8| Digest::of(&[number]);
        let given = [vec![1, 2, 3], Vec::new(), vec![7; 99]];
        let records = (0..).map(key).zip(given.clone());
        Records::open_file(&path).add(records);
        let whole = std::fs::read(&path).unwrap();
        for cut in whole.len() - HEADER - given[2].len()..whole.len() {
            std::fs::write(&path, &whole[..cut]).unwrap();
            // The second time, another record follows.
            for number in 3..5 {
                let mut records = Records::open_file(&path);
                assert_eq!(records.get(&key(0)), Some(&given[0][..]));
                assert_eq!(records.get(&key(1)), Some(&given[1][..]));
                assert_eq!(records.get(&key(2)), None, "cut at {cut}");
                records.add([(key(number), vec![number])]);
                assert_eq!(records.get(&key(3)), Some(&[3][..]));
            }
        }
    }

    #[test]
    fn a_record_that_another_writer_left_incomplete_is_not_completed_by_the_next_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("records");
        let torn = Digest::of(b"torn");
        let intact = Digest::of(b"intact");
        let mut survivor = Records::open_file(&path);
        Records::open_file(&path).add([(torn, vec![1; 100])]);
        File::options().write(true).open(&path).unwrap().set_len(HEADER as u64 + 50).unwrap();
        survivor.add([(intact, vec![2; 100])]);
        let records = Records::open_file(&path);
        assert_eq!(records.get(&torn), None);
        assert_eq!(records.get(&intact), Some(&[2; 100][..]));
    }

    #[test]
    fn a_damaged_byte_costs_only_its_own_record() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("records");
        let key = |number: u8| Digest::of(&[number]);
        Records::open_file(&path).add((0..3).map(|number| (key(number), vec![number; 8])));
        let whole = std::fs::read(&path).unwrap();
        for offset in whole.len() / 3..2 * whole.len() / 3 {
            let mut damaged = whole.clone();
            damaged[offset] ^= 1;
            std::fs::write(&path, damaged).unwrap();
            let records = Records::open_file(&path);
            let found = [0, 1, 2].map(|number| records.get(&key(number)));
            assert_eq!(found, [Some(&[0; 8][..]), None, Some(&[2; 8][..])], "byte {offset}");
        }
    }

    #[test]
    fn a_changed_file_has_another_identity() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a");
        let now = SystemTime::now();
        let identity = || identity(&path, now + 2 * DATE_STEP);
        std::fs::write(&path, "one").unwrap();
        // Too recent: another write could get the same timestamp.
        assert_eq!(super::identity(&path, now), None);
        let old = identity().expect("the file is old enough");
        assert_eq!(identity(), Some(old));
        // Some programs restore the mtime after writing.
        let file = File::options().write(true).open(&path).unwrap();
        file.set_modified(now - DATE_STEP).unwrap();
        assert_ne!(identity(), Some(old));
    }
}
