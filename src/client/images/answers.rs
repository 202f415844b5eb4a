//! What earlier runs have found out, so that nothing is computed twice.
//!
//! Images are known by their digests, so that a copy or a renamed image costs nothing. The size and the dates of a file tell
//! whether it still has the image that it had.

use std::collections::HashMap;
use std::fs::File;
use std::io::{Read, Write};
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use crate::config;
use crate::models::prepare::DECODING;
use crate::terminal::notice;
use crate::types::Digest;
use crate::wire::client::PublishedModel;
use crate::wire::schedule::{Outcome, Wanted};

/// Bytes before the content of a record: its key, and the length of the content.
const HEADER: usize = 36;
/// A file that was changed a shorter time ago may change again without another date.
const DATE_STEP: Duration = Duration::from_secs(2);

/// Records with a key, in a file to which they are only ever appended.
#[derive(Default)]
pub struct Records {
    /// `None` if nothing can be kept.
    file: Option<File>,
    bytes: Vec<u8>,
    /// Where the content of each record is.
    places: HashMap<Digest, Range<usize>>,
}

impl Records {
    /// Without a file, says so and goes on.
    pub fn open(name: &str) -> Records {
        let opened = match config::user_folder("XDG_CACHE_HOME", ".cache") {
            Some(folder) => {
                let path = folder.join("dlc/answers").join(name);
                let shown = path.display();
                Records::open_file(&path).map_err(|error| format!("{shown}: {error}"))
            }
            None => Err("neither HOME nor XDG_CACHE_HOME is set".into()),
        };
        opened.unwrap_or_else(|why| {
            notice(&format!("{why}: the next run will compute everything again"));
            Records::default()
        })
    }

    fn open_file(path: &Path) -> std::io::Result<Records> {
        std::fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))?;
        let mut options = File::options();
        let mut file = options.create(true).read(true).append(true).open(path)?;
        // Another run may be writing.
        file.lock()?;
        let mut records = Records::default();
        file.read_to_end(&mut records.bytes)?;
        let whole = records.find(0);
        if whole < records.bytes.len() {
            // The run that wrote the last record was killed.
            records.bytes.truncate(whole);
            file.set_len(whole as u64)?;
        }
        file.unlock()?;
        records.file = Some(file);
        Ok(records)
    }

    /// Finds the records from `place` on, and returns where the last whole one ends.
    fn find(&mut self, mut place: usize) -> usize {
        while let Some((header, rest)) = self.bytes[place..].split_at_checked(HEADER)
            && let (key, length) = header.split_at(size_of::<Digest>())
            && let length = u32::from_le_bytes(length.try_into().expect("4 bytes")) as usize
            && length <= rest.len()
        {
            let begin = place + HEADER;
            let key = Digest(key.try_into().expect("a digest"));
            place = begin + length;
            self.places.insert(key, begin..place);
        }
        place
    }

    pub fn get(&self, key: &Digest) -> Option<&[u8]> {
        self.places.get(key).map(|place| &self.bytes[place.clone()])
    }

    /// Adds records, and writes them to the file at once.
    pub fn add(&mut self, records: impl IntoIterator<Item = (Digest, Vec<u8>)>) {
        let begin = self.bytes.len();
        for (key, content) in records {
            self.bytes.extend(key.0);
            self.bytes.extend((content.len() as u32).to_le_bytes());
            self.bytes.extend(content);
        }
        self.find(begin);
        let new = &self.bytes[begin..];
        let write = |file: &mut File| {
            file.lock()?;
            let written = file.write_all(new);
            file.unlock()?;
            written
        };
        if let Some(Err(error)) = self.file.as_mut().map(write) {
            notice(&format!("the answers are not kept any more: {error}"));
            self.file = None;
        }
    }
}

/// The answers of a network for images.
pub struct Answers {
    wanted: Wanted,
    records: Records,
    /// Perhaps another run has more luck with these, so they are not kept.
    errors: HashMap<Digest, String>,
}

impl Answers {
    pub fn open(network: &PublishedModel, wanted: Wanted) -> Answers {
        // Networks with the same weights give the same features.
        let (kind, digest) = match wanted {
            Wanted::Features => ("features", network.weights.blob.digest),
            Wanted::Ranking | Wanted::Label => ("labels", network.model.digest),
        };
        let digest = &digest.to_string()[..16];
        Answers {
            wanted,
            records: Records::open(&format!("{kind}-{digest}-{DECODING}")),
            errors: HashMap::new(),
        }
    }

    pub fn images(&self) -> impl Iterator<Item = Digest> {
        self.records.places.keys().copied()
    }

    pub fn has(&self, image: &Digest) -> bool {
        self.records.places.contains_key(image) || self.errors.contains_key(image)
    }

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

    pub fn add(&mut self, answers: Vec<(Digest, Outcome)>) {
        let mut known = Vec::new();
        for (image, outcome) in answers {
            match outcome {
                Outcome::Features(numbers) => known.push((image, numbers)),
                Outcome::Ranking(labels) => {
                    let text = serde_json::to_vec(&labels).expect("texts and numbers");
                    known.push((image, text));
                }
                other => {
                    let why = other.label().err().unwrap_or("it has no labels");
                    self.errors.insert(image, why.into());
                }
            }
        }
        self.records.add(known);
    }
}

/// Tells a file from every other one, and from itself after a change. `None` if that is not certain. `path` begins at the root.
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
    fn records_survive_except_for_one_that_was_cut_off() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("new/records");
        let key = |number: u8| Digest::of(&[number]);
        let given = [vec![1, 2, 3], Vec::new(), vec![7; 99]];
        let records = (0..).map(key).zip(given.clone());
        Records::open_file(&path).unwrap().add(records);
        let whole = std::fs::read(&path).unwrap();
        for cut in whole.len() - HEADER - given[2].len()..whole.len() {
            std::fs::write(&path, &whole[..cut]).unwrap();
            // The second time, another record follows.
            for number in 3..5 {
                let mut records = Records::open_file(&path).unwrap();
                assert_eq!(records.get(&key(0)), Some(&given[0][..]));
                assert_eq!(records.get(&key(1)), Some(&given[1][..]));
                assert_eq!(records.get(&key(2)), None, "cut at {cut}");
                records.add([(key(number), vec![number])]);
                assert_eq!(records.get(&key(3)), Some(&[3][..]));
            }
        }
    }

    #[test]
    fn a_changed_file_has_another_identity() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a");
        let now = SystemTime::now();
        let identity = || identity(&path, now + 2 * DATE_STEP);
        std::fs::write(&path, "one").unwrap();
        // It may change again at the same time.
        assert_eq!(super::identity(&path, now), None);
        let old = identity().expect("certain");
        assert_eq!(identity(), Some(old));
        // As programs do that keep the date.
        let file = File::options().write(true).open(&path).unwrap();
        file.set_modified(now - DATE_STEP).unwrap();
        assert_ne!(identity(), Some(old));
    }
}
