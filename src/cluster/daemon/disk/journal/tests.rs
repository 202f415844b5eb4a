//! Tests of the write-ahead log: torn writes, corruption, compaction and full disks.

use std::fs;
use std::path::Path;

use dlc_messages::raft::Payload;
use dlc_types::{NodeId, ServerId, StorageId, Term};

use super::*;
use crate::config::NameSource;
use crate::disk::Users;
use crate::disk::tests::small_disk;

fn entry(term: u64, index: u64) -> Entry {
    Entry {
        term: Term(term),
        index: Index(index),
        payload: Payload::Command(vec![index as u8; index as usize % 50].into()),
    }
}

fn state(term: u64) -> HardState {
    let vote = ServerId { node: NodeId::new("n1").expect("a valid name"), storage: StorageId(4) };
    HardState { term: Term(term), vote: Some(vote) }
}

fn write(
    hard_state: Option<HardState>,
    truncate_from: Option<u64>,
    entries: Vec<Entry>,
) -> LogWrite {
    LogWrite { hard_state, truncate_from: truncate_from.map(Index), entries, ..LogWrite::default() }
}

/// Writes of several kinds, each with the state that recovery must return after it.
fn steps() -> Vec<(LogWrite, PersistentState)> {
    let recovered_state = |hard_state, entries| PersistentState {
        hard_state,
        snapshot: None,
        entries,
        commit: Index(1),
    };
    let first = LogWrite {
        commit: Some(Index(1)),
        ..write(Some(state(1)), None, vec![entry(1, 1), entry(1, 2)])
    };
    vec![
        (first, recovered_state(state(1), vec![entry(1, 1), entry(1, 2)])),
        (
            write(None, None, vec![entry(1, 3)]),
            recovered_state(state(1), vec![entry(1, 1), entry(1, 2), entry(1, 3)]),
        ),
        (
            write(Some(state(4)), Some(2), vec![entry(4, 2)]),
            recovered_state(state(4), vec![entry(1, 1), entry(4, 2)]),
        ),
        (write(None, Some(1), vec![]), recovered_state(state(4), vec![])),
        (write(None, None, vec![entry(5, 1)]), recovered_state(state(4), vec![entry(5, 1)])),
    ]
}

fn open(dir: &Path) -> (Journal, PersistentState) {
    Journal::open(dir).expect("opened")
}

/// Writes all `steps`, and returns the log's length before the first step and after each one.
fn write_steps(dir: &Path) -> Vec<u64> {
    let (mut journal, recovered) = open(dir);
    assert_eq!(recovered, PersistentState::default());
    let mut lengths = vec![journal.end];
    for (write, _) in steps() {
        journal.append(&write).expect("appended");
        lengths.push(journal.end);
    }
    lengths
}

fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

#[test]
fn truncation_at_any_byte_recovers_all_complete_writes() {
    let dir = temp_dir();
    let lengths = write_steps(dir.path());
    let path = dir.path().join("log");
    let original = fs::read(&path).expect("read");
    assert_eq!(*lengths.last().expect("some"), original.len() as u64);
    for length in HEADER.len()..=original.len() {
        fs::write(&path, &original[..length]).expect("written");
        let writes = lengths.iter().filter(|l| **l <= length as u64).count() - 1;
        let expected = match writes {
            0 => PersistentState::default(),
            _ => steps()[writes - 1].1.clone(),
        };
        let (mut journal, recovered) = open(dir.path());
        assert_eq!(recovered, expected, "cut at {length}");
        assert_eq!(journal.end, lengths[writes]);
        let next = PersistentState { hard_state: state(9), ..expected };
        let write = write(Some(state(9)), None, Vec::new());
        journal.append(&write).expect("appended after a torn write");
        drop(journal);
        assert_eq!(open(dir.path()).1, next, "cut at {length}, then appended");
    }
}

#[test]
fn torn_final_write_is_truncated() {
    let dir = temp_dir();
    let lengths = write_steps(dir.path());
    let path = dir.path().join("log");
    let mut bytes = fs::read(&path).expect("read");
    let last = lengths[lengths.len() - 2] as usize;
    for hole in [last..last + 4, last + 4..last + 12, last + 12..bytes.len()] {
        let before = bytes[hole.clone()].to_vec();
        bytes[hole.clone()].fill(0);
        fs::write(&path, &bytes).expect("written");
        assert_eq!(open(dir.path()).1, steps()[3].1, "without {hole:?}");
        bytes[hole].copy_from_slice(&before);
    }
}

#[test]
fn corruption_before_the_last_write_is_reported_with_its_offset() {
    let dir = temp_dir();
    let lengths = write_steps(dir.path());
    let path = dir.path().join("log");
    let original = fs::read(&path).expect("read");
    let last = lengths[lengths.len() - 2];
    for position in HEADER.len() as u64..last {
        let mut bytes = original.clone();
        bytes[position as usize] ^= 16;
        fs::write(&path, &bytes).expect("written");
        let frame = lengths.iter().rfind(|l| **l <= position).expect("a frame");
        let error = Journal::open(dir.path()).expect_err("damaged").to_string();
        assert!(
            error.contains(&format!("{}: damaged at byte {frame} ", path.display())),
            "byte {position}: {error}"
        );
        assert_eq!(fs::read(&path).expect("read"), bytes, "the file must be unchanged");
    }
}

#[test]
fn entries_with_a_gap_are_an_error() {
    let dir = temp_dir();
    let (mut journal, _) = open(dir.path());
    let write = write(None, None, vec![entry(1, 2)]);
    journal.append(&write).expect("appended");
    let error = Journal::open(dir.path()).expect_err("a gap").to_string();
    assert!(error.contains("expected log entry 1, found entry 2"), "{error}");
}

#[test]
fn a_missing_log_is_an_error() {
    let dir = temp_dir();
    let node = NodeId::new("n1").expect("a valid name");
    let directory = crate::disk::DataDirectory::open(
        dir.path(),
        &node,
        NameSource::Argument,
        StorageId(1),
        Users::Any,
    );
    drop(directory.expect("opened"));
    drop(open(dir.path()));
    fs::remove_file(dir.path().join("log")).expect("removed");
    let error = Journal::open(dir.path()).expect_err("gone").to_string();
    assert!(error.contains("the file is missing"), "{error}");
}

fn snapshot(index: u64) -> Option<Arc<Snapshot>> {
    Some(Arc::new(Snapshot {
        index: Index(index),
        term: Term(3),
        voters: vec![],
        state: vec![index as u8; 100].into(),
    }))
}

#[test]
fn a_snapshot_replaces_all_writes_before_it() {
    let dir = temp_dir();
    write_steps(dir.path());
    let write = |snapshot, hard_state, truncate_from: Option<u64>, entries| LogWrite {
        snapshot,
        hard_state,
        truncate_from: truncate_from.map(Index),
        entries,
        ..LogWrite::default()
    };
    let recovered_state = |term, index, entries| PersistentState {
        hard_state: state(term),
        snapshot: snapshot(index),
        entries,
        commit: Index(index),
    };
    let steps = [
        (
            write(snapshot(9), Some(state(6)), None, vec![entry(6, 10)]),
            recovered_state(6, 9, vec![entry(6, 10)]),
        ),
        (
            write(None, None, None, vec![entry(6, 11)]),
            recovered_state(6, 9, vec![entry(6, 10), entry(6, 11)]),
        ),
        (
            write(None, Some(state(7)), Some(11), vec![entry(7, 11)]),
            recovered_state(7, 9, vec![entry(6, 10), entry(7, 11)]),
        ),
        (write(snapshot(20), Some(state(8)), None, vec![]), recovered_state(8, 20, vec![])),
        (write(None, None, None, vec![entry(8, 21)]), recovered_state(8, 20, vec![entry(8, 21)])),
    ];
    let (mut journal, _) = open(dir.path());
    for (index, (write, expected)) in steps.into_iter().enumerate() {
        journal.append(&write).expect("appended");
        if index % 2 == 1 {
            drop(journal);
            // A crash may leave an unfinished replacement behind. It is ignored and deleted.
            fs::write(dir.path().join("log.new"), b"half").expect("written");
            let (opened, recovered) = open(dir.path());
            assert_eq!(recovered, expected, "after step {index}");
            assert!(!dir.path().join("log.new").exists());
            journal = opened;
        }
    }
    drop(journal);
    let size = fs::metadata(dir.path().join("log")).expect("the log exists").len();
    assert!(size < 700, "{size} bytes: the log was not compacted");
}

#[test]
fn a_write_can_be_retried_after_the_disk_was_full() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut journal, _) = Journal::open(dir.path()).expect("opened");
    let steps = steps();
    journal.append(&steps[0].0).expect("written");
    let full = File::options().write(true).open("/dev/full");
    let file = std::mem::replace(&mut journal.file, full.expect("opened"));
    for _ in 0..2 {
        let error = journal.append(&steps[1].0).expect_err("full");
        assert!(error.is_full(), "{error}");
    }
    journal.file = file;
    journal.append(&steps[1].0).expect("written");
    drop(journal);
    assert_eq!(Journal::open(dir.path()).expect("opened").1, steps[1].1);
}

#[test]
fn the_log_can_grow_on_a_disk_that_other_programs_have_filled() {
    let Some((_temp_dir, disk)) = small_disk() else {
        return;
    };
    let dir = disk.path();
    let (mut journal, _) = open(&dir);
    let write = |index, bytes| LogWrite {
        hard_state: Some(state(index)),
        entries: vec![Entry {
            term: Term(1),
            index: Index(index),
            payload: Payload::Command(vec![1; bytes].into()),
        }],
        ..LogWrite::default()
    };
    let mut index = 0;
    // Enough to extend the preallocation, both of this log and of its replacement.
    for bytes in [9 << 20, 9 << 20] {
        index += 1;
        journal.append(&write(index, bytes)).expect("written");
    }
    let compaction = LogWrite { snapshot: snapshot(index), entries: vec![], ..write(index, 0) };
    journal.append(&compaction).expect("written");
    disk.fill();
    drop(journal);
    let (mut journal, _) = open(&dir);
    let first = index;
    let error = loop {
        match journal.append(&write(index + 1, 10_000)) {
            Ok(()) => index += 1,
            Err(error) => break error,
        }
    };
    assert!(error.is_full(), "{error}");
    assert!(index - first > 1_000, "{} entries", index - first);
    disk.clear();
    journal.append(&write(index + 1, 10_000)).expect("written");
    drop(journal);
    assert_eq!(open(&dir).1.last_index(), Index(index + 1));
}
