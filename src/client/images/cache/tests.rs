//! Tests of the cache on real files: damage, locks, the size limit and permissions.

use std::fs::{File, Permissions};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;

use tempfile::TempDir;

use super::database::Database;
use super::*;

const PAGE_BYTES: usize = 8192;

/// A cache directory. Each method reopens it, as another process would.
struct Home(TempDir);

impl Home {
    fn new() -> Home {
        Home(tempfile::tempdir().unwrap())
    }

    fn file(&self) -> PathBuf {
        Database::path(self.0.path())
    }

    fn open(&self, bytes_max: u64) -> ResultCache {
        let entries = Cache::in_directory(self.0.path().into(), bytes_max).namespace("model");
        ResultCache(entries)
    }

    fn store(&self, numbers: impl IntoIterator<Item = u32>, bytes_max: u64) {
        let results = self.open(bytes_max);
        numbers.into_iter().for_each(|number| results.insert(&image(number), &embedding(number)));
        results.0.cache.commit();
    }

    /// Returns the numbers without a result, and checks the others.
    fn missing(&self, numbers: Range<u32>) -> Vec<u32> {
        let images: Vec<Digest> = numbers.clone().map(image).collect();
        let found = numbers.zip(self.open(u64::MAX).get(&images));
        let missing = found.filter(|(number, outcome)| {
            assert!(outcome.iter().all(|found| *found == embedding(*number)), "{number} is wrong");
            outcome.is_none()
        });
        missing.map(|(number, _)| number).collect()
    }
}

fn image(number: u32) -> Digest {
    Digest::of(&number.to_le_bytes())
}

fn embedding(number: u32) -> Outcome {
    Outcome::Row(RowBytes(image(number).0.repeat(48).into()))
}

#[test]
fn no_damaged_sector_gives_a_wrong_result_or_lasts() {
    const SECTOR_BYTES: usize = 512;
    let home = Home::new();
    home.store(0..20, u64::MAX);
    let original = std::fs::read(home.file()).unwrap();
    for start in (0..original.len()).step_by(SECTOR_BYTES) {
        let mut damaged = original.clone();
        damaged[start..start + SECTOR_BYTES].fill(0x5a);
        std::fs::write(home.file(), damaged).unwrap();
        // The first commit may find the damage, and start a new file.
        for _ in 0..2 {
            home.store(home.missing(0..20), u64::MAX);
        }
        assert_eq!(home.missing(0..20), [0; 0], "the sector at {start}");
    }
}

#[test]
fn a_damaged_page_costs_only_its_own_entries() {
    let home = Home::new();
    home.store(0..100, u64::MAX);
    let mut bytes = std::fs::read(home.file()).unwrap();
    let value = bytes.windows(32).position(|window| window == image(52).0).unwrap();
    bytes[value - value % PAGE_BYTES..][..PAGE_BYTES].fill(0);
    std::fs::write(home.file(), bytes).unwrap();
    assert_eq!(home.missing(0..100), [50, 51, 52, 53, 54]);
    home.store(50..55, u64::MAX);
    assert_eq!(home.missing(0..100), [0; 0]);
}

#[test]
fn a_locked_cache_is_bypassed_and_catches_up() {
    let home = Home::new();
    home.store([0], u64::MAX);
    let other = rusqlite::Connection::open(home.file()).unwrap();
    other.execute_batch("BEGIN EXCLUSIVE").unwrap();
    let results = home.open(u64::MAX);
    results.insert(&image(1), &embedding(1));
    results.0.cache.commit();
    assert_eq!(results.get(&[image(0), image(1)]), [None, Some(embedding(1))]);
    drop(other);
    results.0.cache.commit();
    assert_eq!(home.missing(0..3), [2]);
}

#[test]
fn the_oldest_entries_are_evicted_at_the_size_limit() {
    const LIMIT: u64 = 1 << 20;
    let home = Home::new();
    home.store(0..1000, u64::MAX);
    home.store(1000..1100, LIMIT);
    assert!(home.file().metadata().unwrap().len() <= LIMIT);
    let missing = home.missing(0..1100);
    assert!((450..550).contains(&missing.len()), "{}", missing.len());
    assert!(missing.iter().copied().eq(0..missing.len() as u32));
}

#[test]
fn the_cache_is_private() {
    let home = Home::new();
    std::fs::set_permissions(home.0.path(), Permissions::from_mode(0o777)).unwrap();
    home.store([0], u64::MAX);
    let mode = |path: &Path| path.metadata().unwrap().mode() & 0o777;
    assert_eq!([mode(home.0.path()), mode(&home.file())], [0o700, 0o600]);
}

#[test]
fn errors_are_not_cached() {
    let results = Home::new().open(u64::MAX);
    results.insert(&image(0), &Outcome::Error("not enough memory".into()));
    assert_eq!(results.get_one(image(0)), None);
}

#[test]
fn a_modified_file_has_a_new_fingerprint() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a");
    let now = SystemTime::now();
    let later = now + 30 * TIMESTAMP_RESOLUTION;
    let fingerprint_at = |time| fingerprint(&path, &path.metadata().unwrap(), time);
    std::fs::write(&path, "one").unwrap();
    // Too recent: another write could get the same timestamp.
    assert_eq!(fingerprint_at(now), None);
    let old = fingerprint_at(later).expect("the file is old enough");
    assert_eq!(fingerprint_at(later), Some(old));
    let file = File::options().write(true).open(&path).unwrap();
    file.set_modified(now - TIMESTAMP_RESOLUTION).unwrap();
    assert_ne!(fingerprint_at(later), Some(old));
}
