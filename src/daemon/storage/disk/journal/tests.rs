//! Tests of the write-ahead log: torn writes, corruption, compaction and full disks.

use std::fs;
use std::path::Path;

use dlc_protocol::raft::Payload;
use dlc_protocol::types::{NodeId, Server, StorageId, Term};

use super::*;
use crate::storage::disk::tests::small_disk;

fn entry(term: u64, index: u64) -> Entry {
    Entry {
        term: Term(term),
        index: Index(index),
        payload: Payload::Command(vec![index as u8; index as usize % 50].into()),
    }
}

fn state(term: u64) -> HardState {
    let vote = Server { node: NodeId::new("n1").expect("a valid name"), storage: StorageId(4) };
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
fn steps() -> Vec<(LogWrite, Recovered)> {
    let all =
        |hard_state, entries| Recovered { hard_state, snapshot: None, entries, commit: Index(1) };
    let first = LogWrite {
        commit: Some(Index(1)),
        ..write(Some(state(1)), None, vec![entry(1, 1), entry(1, 2)])
    };
    vec![
        (first, all(state(1), vec![entry(1, 1), entry(1, 2)])),
        (
            write(None, None, vec![entry(1, 3)]),
            all(state(1), vec![entry(1, 1), entry(1, 2), entry(1, 3)]),
        ),
        (
            write(Some(state(4)), Some(2), vec![entry(4, 2)]),
            all(state(4), vec![entry(1, 1), entry(4, 2)]),
        ),
        (write(None, Some(1), vec![]), all(state(4), vec![])),
        (write(None, None, vec![entry(5, 1)]), all(state(4), vec![entry(5, 1)])),
    ]
}

fn open(at: &Path) -> (Journal, Recovered) {
    Journal::open(at).expect("opened")
}

/// Writes all `steps`, and returns the log's length before the first step and after each one.
fn write_steps(at: &Path) -> Vec<u64> {
    let (mut journal, recovered) = open(at);
    assert_eq!(recovered, Recovered::default());
    let mut lengths = vec![journal.end];
    for (write, _) in steps() {
        journal.append(&write).expect("appended");
        lengths.push(journal.end);
    }
    lengths
}

fn folder() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

#[test]
fn a_log_cut_at_any_byte_gives_back_the_whole_writes_before_it() {
    let at = folder();
    let lengths = write_steps(at.path());
    let path = at.path().join("log");
    let whole = fs::read(&path).expect("read");
    assert_eq!(*lengths.last().expect("some"), whole.len() as u64);
    for length in HEADER.len()..=whole.len() {
        fs::write(&path, &whole[..length]).expect("written");
        let writes = lengths.iter().filter(|l| **l <= length as u64).count() - 1;
        let wanted = match writes {
            0 => Recovered::default(),
            _ => steps()[writes - 1].1.clone(),
        };
        let (mut journal, recovered) = open(at.path());
        assert_eq!(recovered, wanted, "cut at {length}");
        assert_eq!(journal.end, lengths[writes]);
        let next = Recovered { hard_state: state(9), ..wanted };
        let write = write(Some(state(9)), None, Vec::new());
        journal.append(&write).expect("appended after a torn write");
        drop(journal);
        assert_eq!(open(at.path()).1, next, "cut at {length}, then appended");
    }
}

#[test]
fn a_last_write_with_missing_pages_is_cut_off() {
    let at = folder();
    let lengths = write_steps(at.path());
    let path = at.path().join("log");
    let mut bytes = fs::read(&path).expect("read");
    let last = lengths[lengths.len() - 2] as usize;
    for hole in [last..last + 4, last + 4..last + 12, last + 12..bytes.len()] {
        let before = bytes[hole.clone()].to_vec();
        bytes[hole.clone()].fill(0);
        fs::write(&path, &bytes).expect("written");
        assert_eq!(open(at.path()).1, steps()[3].1, "without {hole:?}");
        bytes[hole].copy_from_slice(&before);
    }
}

#[test]
fn damage_before_the_last_write_is_an_error_with_its_offset() {
    let at = folder();
    let lengths = write_steps(at.path());
    let path = at.path().join("log");
    let whole = fs::read(&path).expect("read");
    let last = lengths[lengths.len() - 2];
    for position in HEADER.len() as u64..last {
        let mut bytes = whole.clone();
        bytes[position as usize] ^= 16;
        fs::write(&path, &bytes).expect("written");
        let frame = lengths.iter().rfind(|l| **l <= position).expect("a frame");
        let error = Journal::open(at.path()).expect_err("damaged").to_string();
        assert!(
            error.contains(&format!("{}: damaged at byte {frame} ", path.display())),
            "byte {position}: {error}"
        );
        assert_eq!(fs::read(&path).expect("read"), bytes, "the file must be unchanged");
    }
}

#[test]
fn entries_with_a_gap_are_an_error() {
    let at = folder();
    let (mut journal, _) = open(at.path());
    let write = write(None, None, vec![entry(1, 2)]);
    journal.append(&write).expect("appended");
    let error = Journal::open(at.path()).expect_err("a gap").to_string();
    assert!(error.contains("entry 2 where 1 was due"), "{error}");
}

#[test]
fn a_missing_log_is_an_error() {
    let at = folder();
    let node = NodeId::new("n1").expect("a valid name");
    let directory = crate::storage::disk::DataDirectory::open(at.path(), &node, true, StorageId(1));
    drop(directory.expect("opened"));
    drop(open(at.path()));
    fs::remove_file(at.path().join("log")).expect("removed");
    let error = Journal::open(at.path()).expect_err("gone").to_string();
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
    let at = folder();
    write_steps(at.path());
    let write = |snapshot, hard_state, truncate_from: Option<u64>, entries| LogWrite {
        snapshot,
        hard_state,
        truncate_from: truncate_from.map(Index),
        entries,
        ..LogWrite::default()
    };
    let all = |term, index, entries| Recovered {
        hard_state: state(term),
        snapshot: snapshot(index),
        entries,
        commit: Index(index),
    };
    let steps = [
        (
            write(snapshot(9), Some(state(6)), None, vec![entry(6, 10)]),
            all(6, 9, vec![entry(6, 10)]),
        ),
        (write(None, None, None, vec![entry(6, 11)]), all(6, 9, vec![entry(6, 10), entry(6, 11)])),
        (
            write(None, Some(state(7)), Some(11), vec![entry(7, 11)]),
            all(7, 9, vec![entry(6, 10), entry(7, 11)]),
        ),
        (write(snapshot(20), Some(state(8)), None, vec![]), all(8, 20, vec![])),
        (write(None, None, None, vec![entry(8, 21)]), all(8, 20, vec![entry(8, 21)])),
    ];
    let (mut journal, _) = open(at.path());
    for (number, (write, wanted)) in steps.into_iter().enumerate() {
        journal.append(&write).expect("appended");
        if number % 2 == 1 {
            drop(journal);
            // A crash may leave an unfinished replacement behind. It is ignored and deleted.
            fs::write(at.path().join("log.new"), b"half").expect("written");
            let (opened, found) = open(at.path());
            assert_eq!(found, wanted, "after step {number}");
            assert!(!at.path().join("log.new").exists());
            journal = opened;
        }
    }
    drop(journal);
    let size = fs::metadata(at.path().join("log")).expect("the log exists").len();
    assert!(size < 700, "{size} bytes: the log was not compacted");
}

#[test]
fn a_write_can_be_retried_after_the_disk_was_full() {
    let at = tempfile::tempdir().expect("a temporary directory");
    let (mut journal, _) = Journal::open(at.path()).expect("opened");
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
    assert_eq!(Journal::open(at.path()).expect("opened").1, steps[1].1);
}

#[test]
fn the_log_can_grow_on_a_disk_that_other_programs_have_filled() {
    let Some((_folder, disk)) = small_disk() else {
        return;
    };
    let at = disk.path();
    let (mut journal, _) = open(&at);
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
    let own = LogWrite { snapshot: snapshot(index), entries: vec![], ..write(index, 0) };
    journal.append(&own).expect("written");
    disk.fill();
    drop(journal);
    let (mut journal, _) = open(&at);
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
    assert_eq!(open(&at).1.last_index(), Index(index + 1));
}
