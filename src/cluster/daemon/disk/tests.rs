//! Tests of the blob store and the data directory on a real file system.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use dlc_types::{
    BlobId, ClusterId, Digest, FileName, Identity, Incarnation, NodeId, StorageId, Term,
};
use tempfile::TempDir;
use test_support::Disk;

use super::error::io_error;
use super::*;
use crate::config::NameSource;
use crate::disk::Users;

fn temp_dir() -> TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

fn name(text: &str) -> FileName {
    FileName::new(text).expect("a valid name")
}

fn blob(counter: u64) -> BlobId {
    let term = Term(3);
    BlobId { term, counter }
}

fn blobs(dir: &Path) -> (BlobStore, Vec<BlobId>) {
    BlobStore::open(dir).expect("blobs open")
}

fn store(blobs: &BlobStore, id: BlobId, content: &[u8]) -> Digest {
    let mut writer = blobs.create(id, &name("a.txt"), content.len() as u64).expect("created");
    for chunk in content.chunks(1000) {
        writer.write(chunk).expect("written");
    }
    writer.finish().expect("finished")
}

/// The only file in the blob store of `dir`.
fn only_file(dir: &Path) -> PathBuf {
    let shards = fs::read_dir(dir.join("blobs")).expect("listed");
    let files: Vec<PathBuf> = shards
        .flat_map(|shard| fs::read_dir(shard.expect("entry").path()).expect("listed"))
        .map(|file| file.expect("entry").path())
        .collect();
    assert_eq!(files.len(), 1, "{files:?}");
    files[0].clone()
}

fn count_entries(dir: PathBuf) -> usize {
    fs::read_dir(dir).expect("listed").count()
}

#[test]
fn other_users_can_read_neither_a_blob_nor_the_log() {
    let dir = temp_dir();
    store(&blobs(dir.path()).0, blob(1), b"secret");
    journal::create(dir.path()).expect("created");
    for path in [only_file(dir.path()), dir.path().join("log")] {
        assert_eq!(fs::metadata(path).expect("found").mode() & 0o007, 0);
    }
}

#[test]
fn a_stored_blob_is_read_back_after_a_restart() {
    let dir = temp_dir();
    let content: Vec<u8> = (0..100_000u32).map(|i| (i % 251) as u8).collect();
    {
        let (blobs, ids) = blobs(dir.path());
        assert_eq!(ids, []);
        assert_eq!(store(&blobs, blob(300), &content), Digest::of(&content));
        assert_eq!(store(&blobs, blob(7), b""), Digest::of(b""));
    }
    let (blobs, ids) = blobs(dir.path());
    assert_eq!(ids, [blob(7), blob(300)]);
    assert_eq!(blobs.read(blob(300)).expect("read"), content);
    assert_eq!(blobs.read(blob(7)).expect("read"), b"");
    let mut reader = blobs.open_unchecked(blob(300)).expect("opened");
    assert_eq!(reader.remaining(), 100_000);
    assert_eq!(reader.trailer().name, name("a.txt"));
    let mut buffer = [0; 60_000];
    assert_eq!(reader.read(&mut buffer).expect("read"), 60_000);
    assert_eq!(reader.read(&mut buffer).expect("read"), 40_000);
    assert_eq!(buffer[..40_000], content[60_000..]);
    assert_eq!(reader.read(&mut buffer).expect("read"), 0);
    blobs.remove(&[blob(7), blob(8)]).expect("removed");
    assert!(matches!(blobs.read(blob(7)), Err(DiskError::BlobNotFound(id)) if id == blob(7)));
}

#[test]
fn batch_is_visible_only_after_commit_and_leaves_no_temporary_file() {
    let dir = temp_dir();
    let (blobs, _) = blobs(dir.path());
    let mut batch = blobs.batch().expect("opened");
    for index in 0..20 {
        let mut writer = blobs.create(blob(index), &name("b"), 3).expect("created");
        writer.write(&[index as u8; 3]).expect("written");
        let digest = batch.add(writer).expect("added");
        assert_eq!(digest, Digest::of(&[index as u8; 3]));
    }
    assert!(matches!(blobs.read(blob(4)), Err(DiskError::BlobNotFound(_))));
    batch.commit().expect("finished");
    for index in 0..20 {
        assert_eq!(blobs.read(blob(index)).expect("read"), [index as u8; 3]);
    }
    assert_eq!(count_entries(dir.path().join("incoming")), 0);
    drop(blobs);
    assert_eq!(super::BlobStore::open(dir.path()).expect("opened").1.len(), 20);
}

#[test]
fn blobs_are_immutable() {
    let dir = temp_dir();
    let (blobs, _) = blobs(dir.path());
    store(&blobs, blob(1), b"first");
    store(&blobs, blob(1), b"first");
    let mut writer = blobs.create(blob(1), &name("b"), 5).expect("created");
    writer.write(b"other").expect("written");
    let error = writer.finish().expect_err("refused").to_string();
    assert!(error.contains("different content"), "{error}");
    assert_eq!(blobs.read(blob(1)).expect("read"), b"first");
    assert_eq!(count_entries(dir.path().join("incoming")), 0);
}

#[test]
fn an_abandoned_upload_leaves_no_file() {
    let dir = temp_dir();
    let (blobs, _) = blobs(dir.path());
    let mut writer = blobs.create(blob(1), &name("b"), 3).expect("created");
    writer.write(b"abc").expect("written");
    assert_eq!(count_entries(dir.path().join("incoming")), 1);
    drop(writer);
    assert_eq!(count_entries(dir.path().join("incoming")), 0);
    let mut batch = blobs.batch().expect("opened");
    let writer = blobs.create(blob(2), &name("b"), 0).expect("created");
    batch.add(writer).expect("added");
    drop(batch);
    assert_eq!(count_entries(dir.path().join("incoming")), 0);
    assert!(matches!(blobs.read(blob(2)), Err(DiskError::BlobNotFound(_))));
}

#[test]
fn startup_deletes_unfinished_uploads_and_quarantines_stray_files() {
    let dir = temp_dir();
    drop(blobs(dir.path()));
    fs::write(dir.path().join("incoming/17"), b"half").expect("written");
    fs::create_dir(dir.path().join("blobs/05")).expect("made");
    fs::write(dir.path().join("blobs/05/3-6"), b"in the wrong shard").expect("written");
    let (_, ids) = blobs(dir.path());
    assert_eq!(ids, []);
    assert_eq!(count_entries(dir.path().join("incoming")), 0);
    assert_eq!(count_entries(dir.path().join("blobs/05")), 0);
    assert_eq!(count_entries(dir.path().join("corrupt")), 1);
    for index in 0..200 {
        let stray = dir.path().join(format!("blobs/05/stray-{index}"));
        fs::write(stray, b"not a blob").expect("written");
    }
    drop(blobs(dir.path()));
    assert_eq!(count_entries(dir.path().join("corrupt")), 100, "the quarantine is bounded");
}

#[test]
fn truncated_blob_is_rejected() {
    let dir = temp_dir();
    let original = {
        let (blobs, _) = blobs(dir.path());
        store(&blobs, blob(5), b"0123456789");
        fs::read(only_file(dir.path())).expect("read")
    };
    let path = dir.path().join("blobs/05/3-5");
    for length in 0..original.len() {
        fs::write(&path, &original[..length]).expect("written");
        let (blobs, ids) = blobs(dir.path());
        assert_eq!(ids, [blob(5)], "the start opens no file");
        let opened = blobs.open_unchecked(blob(5));
        assert!(matches!(opened, Err(DiskError::Corrupt { .. })), "truncated at {length}");
        assert!(matches!(blobs.read(blob(5)), Err(DiskError::BlobNotFound(_))));
    }
    fs::write(&path, &original).expect("written");
    assert_eq!(blobs(dir.path()).0.read(blob(5)).expect("read"), b"0123456789");
}

#[test]
fn every_bit_flip_is_detected() {
    let dir = temp_dir();
    let (blobs, _) = blobs(dir.path());
    store(&blobs, blob(5), b"0123456789");
    let path = only_file(dir.path());
    let original = fs::read(&path).expect("read");
    for position in 0..original.len() {
        let mut bytes = original.clone();
        bytes[position] ^= 4;
        fs::write(&path, &bytes).expect("written");
        let error = blobs.read(blob(5)).expect_err("corrupt");
        assert!(
            matches!(&error, DiskError::Corrupt { blob: id, path } if *id == blob(5) && path.exists()),
            "bit at {position}: {error}"
        );
        assert!(matches!(blobs.read(blob(5)), Err(DiskError::BlobNotFound(_))));
    }
}

#[test]
fn unreadable_replica_can_be_replaced_and_is_retried_after_restart() {
    let dir = temp_dir();
    let (blobs, _) = blobs(dir.path());
    // Reading `/proc/self/mem` at offset 0 fails with EIO, like a bad sector.
    let bad_sector = || fs::File::open("/proc/self/mem").expect("opened");
    let assert_quarantined = |error: DiskError| {
        assert!(matches!(error, DiskError::Corrupt { .. }), "{error}");
        assert!(matches!(blobs.read(blob(5)), Err(DiskError::BlobNotFound(_))));
    };
    store(&blobs, blob(5), b"0123456789");
    let trailer = blobs.check_trailer(&only_file(dir.path()), &bad_sector(), 1000);
    assert_quarantined(trailer.expect_err("unreadable"));
    store(&blobs, blob(5), b"0123456789");
    let mut reader = blobs.open_checked(blob(5)).expect("opened");
    reader.file = bad_sector();
    assert_quarantined(reader.read(&mut [0; 10]).expect_err("unreadable"));
    store(&blobs, blob(5), b"0123456789");
    assert_eq!(blobs.read(blob(5)).expect("read"), b"0123456789");
    fs::remove_file(only_file(dir.path())).expect("removed");
    let (blobs, ids) = self::blobs(dir.path());
    assert_eq!(ids, [blob(5)], "the replica is readable again");
    assert_eq!(blobs.read(blob(5)).expect("read"), b"0123456789");
    assert_eq!(count_entries(dir.path().join("unreadable")), 0);
}

#[test]
fn misnamed_blob_file_is_rejected() {
    let dir = temp_dir();
    let (blobs, _) = blobs(dir.path());
    store(&blobs, blob(5), b"0123456789");
    fs::create_dir(dir.path().join("blobs/06")).expect("made");
    fs::rename(only_file(dir.path()), dir.path().join("blobs/06/3-6")).expect("renamed");
    assert!(matches!(blobs.read(blob(6)), Err(DiskError::Corrupt { .. })));
}

#[test]
fn an_upload_that_does_not_fit_is_refused_with_the_path() {
    let dir = temp_dir();
    let (blobs, _) = blobs(dir.path());
    let error = blobs.create(blob(9), &name("huge"), u64::MAX / 2).expect_err("does not fit");
    assert!(error.is_full());
    let text = error.to_string();
    assert!(text.contains("bytes in ") && text.contains("/blobs: "), "{text}");
    let full = io_error("write", Path::new("x"))(io::ErrorKind::StorageFull.into());
    assert!(full.is_full());
    assert!(!io_error("write", Path::new("x"))(io::ErrorKind::NotFound.into()).is_full());
}

#[test]
fn concurrent_uploads_cannot_use_the_same_free_space() {
    let dir = temp_dir();
    let (blobs, _) = blobs(dir.path());
    // Other programs may be using this disk, so leave a margin.
    let two_thirds = blobs.free_bytes().expect("known") / 3 * 2;
    let refused =
        |bytes| matches!(blobs.reserve_space(bytes), Err(DiskError::InsufficientSpace { .. }));
    let mut first = blobs.create(blob(1), &name("a"), two_thirds).expect("fits");
    assert!(refused(two_thirds));
    drop(blobs.create(blob(2), &name("b"), two_thirds / 4).expect("fits"));
    first.write(b"abc").expect("written");
    drop(first);
    // The files of one upload share its reservation.
    let mut reservation = blobs.reserve_space(two_thirds).expect("fits again");
    let part = reservation.create(blob(3), &name("c"), two_thirds / 2);
    assert!(refused(two_thirds));
    assert!(!refused(two_thirds / 4));
    drop((part.expect("fits"), reservation));
    blobs.set_log_reserve(two_thirds + FREE_BYTES_MIN);
    assert!(refused(two_thirds));
}

/// A 200 MiB file system and the directory that contains it. `None` unless running as root.
pub(crate) fn small_disk() -> Option<(TempDir, Disk)> {
    let temp_dir = temp_dir();
    let disk = Disk::ext4(&temp_dir.path().join("disk"), 200)?;
    Some((temp_dir, disk))
}

fn node(text: &str) -> NodeId {
    NodeId::new(text).expect("a valid name")
}

fn open(dir: &Path, node_name: &str) -> Result<DataDirectory, DiskError> {
    DataDirectory::open(
        dir,
        &node(node_name),
        NameSource::Argument,
        StorageId(u128::MAX - 5),
        Users::Any,
    )
}

#[test]
fn restart_increments_the_incarnation_and_preserves_the_identity() {
    let dir = temp_dir();
    let path = dir.path().join("deep/er");
    let mut first = open(&path, "n1").expect("opened");
    assert_eq!(first.identity().incarnation, Incarnation(1));
    first.set_incarnation(Incarnation(9));
    first.set_incarnation(Incarnation(4));
    first.set_cluster(ClusterId(77));
    let members = vec!["127.0.0.1:80".parse().expect("an address")];
    first.set_members(members.clone());
    first.save().expect("saved");
    drop(first);
    let second =
        DataDirectory::open(&path, &node("n1"), NameSource::Argument, StorageId(1), Users::Any)
            .expect("opened");
    assert_eq!(
        *second.identity(),
        Identity {
            node: node("n1"),
            storage: StorageId(u128::MAX - 5),
            incarnation: Incarnation(10),
            cluster: Some(ClusterId(77)),
            members,
            is_worker: false,
        }
    );
    drop(second);
    // A node that has lost its votes must get a new server id.
    for part in ["log", "format"] {
        fs::remove_file(path.join(part)).expect("removed");
    }
    let third =
        DataDirectory::open(&path, &node("n1"), NameSource::Argument, StorageId(1), Users::Any)
            .expect("opened");
    assert_eq!(third.identity().storage, StorageId(1));
}

/// A node that bootstrapped a cluster but stopped before saving its id starts as a new node.
#[test]
fn a_log_without_a_cluster_is_discarded() {
    let dir = temp_dir();
    let log = dir.path().join("log");
    let length = || fs::metadata(&log).expect("the log exists").len();
    let mut directory = open(dir.path(), "n1").expect("opened");
    let empty = length();
    for (has_cluster, is_kept) in [(false, false), (true, true)] {
        fs::OpenOptions::new()
            .append(true)
            .open(&log)
            .and_then(|mut log| log.write_all(b"entries"))
            .expect("written");
        if has_cluster {
            directory.set_cluster(ClusterId(7));
            directory.save().expect("saved");
        }
        drop(directory);
        directory = open(dir.path(), "n1").expect("opened again");
        assert_eq!(length() > empty, is_kept);
    }
}

#[test]
fn data_directory_is_locked_exclusively() {
    let dir = temp_dir();
    let first = open(dir.path(), "n1").expect("opened");
    let error = open(dir.path(), "n1").expect_err("in use");
    assert!(matches!(error, DiskError::InUse(_)), "{error}");
    drop(first);
    open(dir.path(), "n1").expect("free again");
}

#[test]
fn foreign_or_corrupt_directory_is_rejected() {
    let dir = temp_dir();
    drop(open(dir.path(), "n2").expect("opened"));
    let mut directory = open(dir.path(), "n1").expect("the name may change before the node joins");
    directory.set_cluster(ClusterId(7));
    directory.save().expect("saved");
    drop(directory);
    let error = open(dir.path(), "n2").expect_err("belongs to n1");
    assert!(error.to_string().contains("belongs to node n1"), "{error}");
    fs::write(dir.path().join("identity.json"), "{\"node\": \"n1\"").expect("written");
    let error = open(dir.path(), "n1").expect_err("damaged");
    assert!(error.to_string().contains("identity.json"), "{error}");
    fs::remove_file(dir.path().join("identity.json")).expect("removed");
    let error = open(dir.path(), "n1").expect_err("identity is gone");
    assert!(error.to_string().contains("the file is missing"), "{error}");
}

#[test]
fn a_directory_in_an_older_format_is_refused_with_advice_and_left_unchanged() {
    let dir = temp_dir();
    drop(open(dir.path(), "n1").expect("opened"));
    fs::write(dir.path().join("format"), "dlc data directory, format 7\n").expect("written");
    fs::write(dir.path().join("log"), "old entries").expect("written");
    let contents =
        || ["format", "identity.json", "log"].map(|name| fs::read(dir.path().join(name)).ok());
    let before = contents();
    let error = open(dir.path(), "n1").expect_err("too old").to_string();
    for part in [&dir.path().display().to_string(), "format 7", "the commit ca3ed5b6"] {
        assert!(error.contains(part), "{error}");
    }
    assert_eq!(contents(), before);
}

#[test]
fn unwritable_history_does_not_fail_the_save_of_the_identity() {
    let dir = temp_dir();
    let mut directory = open(dir.path(), "n1").expect("opened");
    let obstacle = dir.path().join("history.new");
    fs::create_dir(&obstacle).expect("created");
    directory.set_history("lost\n".into());
    directory.set_cluster(ClusterId(7));
    directory.save().expect("saved");
    directory.save_history();
    assert_eq!(directory.history(), "");
    fs::remove_dir(&obstacle).expect("removed");
    directory.set_history("saved\n".into());
    directory.save_history();
    assert_eq!(directory.history(), "saved\n");
}

#[test]
fn stray_directory_in_a_shard_does_not_prevent_the_start() {
    let dir = temp_dir();
    store(&blobs(dir.path()).0, blob(5), b"0123456789");
    fs::create_dir(only_file(dir.path()).with_file_name("stray")).expect("created");
    assert_eq!(blobs(dir.path()).1, [blob(5)]);
}
