//! Tests of log compaction and chunked snapshot transfer.

use super::*;
use crate::tests::harness::{Cluster, ms, server};
use crate::tests::{append, entry, message, one_of_three, outputs, sent_and_written};
use crate::{Config, Payload};

/// Returns the message with `data` at `offset` of a snapshot whose total size is `bytes`.
fn chunk(bytes: u64, offset: u64, data: &[u8]) -> MessageBody {
    MessageBody::Snapshot {
        index: Index(5),
        last_term: Term(2),
        voters: (0..3).map(server).collect(),
        bytes,
        offset,
        chunk: data.into(),
        round: 0,
    }
}

#[test]
fn snapshot_arrives_in_chunks_and_is_restored_once_persisted() {
    let mut raft = one_of_three(1);
    let received = |offset| MessageBody::SnapshotReceived { index: Index(5), offset, round: 0 };
    raft.handle_message(Time(1), server(0), message(3, chunk(6, 0, b"")));
    let (_, written) = sent_and_written(&mut raft);
    raft.handle_persisted(Time(1), written[0].ticket);
    assert_eq!(
        sent_and_written(&mut raft).0,
        [received(0)],
        "the reply waits until the new term is on disk"
    );
    // Duplicate and out-of-order chunks are ignored.
    for (offset, bytes, has) in [(0, "abc", 3), (0, "abc", 3), (4, "ef", 3), (1, "bcd", 3)] {
        let content = chunk(6, offset, bytes.as_bytes());
        raft.handle_message(Time(2), server(0), message(3, content));
        assert_eq!(sent_and_written(&mut raft).0, [received(has)], "{offset}");
    }
    raft.handle_message(Time(3), server(0), message(3, chunk(6, 3, b"def")));
    let (sent, written) = sent_and_written(&mut raft);
    assert_eq!(sent, [received(6)]);
    let [write] = &written[..] else {
        panic!("expected one write, got {written:?}");
    };
    let snapshot = write.snapshot.clone().expect("the write contains the snapshot");
    assert_eq!((&*snapshot.state, snapshot.index), (&b"abcdef"[..], Index(5)));
    assert_eq!(write.hard_state.as_ref().map(|state| state.term), Some(Term(3)));
    assert_eq!(write.truncate_from, None, "the old log does not cover the snapshot");
    // Until the write is done, the server accepts no entries and starts no election.
    let entries = vec![entry(3, 6, Payload::Empty)];
    raft.handle_message(Time(4), server(0), message(3, append((5, 2), entries, 6)));
    assert_eq!(sent_and_written(&mut raft), (vec![], vec![]));
    raft.handle_timeout(Time(0) + ms(9000));
    assert_eq!(raft.role(), Role::Follower);
    raft.handle_persisted(Time(0) + ms(9001), write.ticket);
    let found = outputs(&mut raft);
    assert!(found.contains(&Output::Restore(snapshot)), "{found:?}");
    assert_eq!((raft.commit(), raft.last_index()), (Index(5), Index(5)));
    raft.handle_message(Time(0) + ms(9002), server(0), message(3, chunk(6, 6, b"")));
    let matched = MessageBody::AppendAccepted { matched: Index(5), verified: Index(5), round: 0 };
    assert!(sent_and_written(&mut raft).0.contains(&matched));
    raft.check_invariants();
}

#[test]
fn only_lost_chunks_are_retransmitted() {
    let config = Config { chunk_bytes: 40, retained_bytes: 0, ..Config::default() };
    let mut cluster = Cluster::with_config(config, 3, 71);
    cluster.crash(1);
    cluster.crash(2);
    cluster.run(ms(200));
    for _ in 0..20 {
        cluster.propose(0);
        cluster.run(ms(20));
    }
    cluster.compact(0);
    cluster.run(ms(50));
    cluster.start(1);
    cluster.conditions.loss = 30;
    cluster.run(ms(60_000));
    assert_eq!(cluster.counts.restored, 1);
    // A round trip longer than the heartbeat interval causes no retransmissions.
    cluster.conditions.loss = 0;
    cluster.conditions.delay = (ms(240), ms(250));
    cluster.trace = Some(String::new());
    cluster.start(2);
    cluster.run(ms(10_000));
    assert_eq!(cluster.counts.restored, 2);
    let trace = cluster.trace.take().unwrap();
    let chunks = trace.lines().filter(|line| line.contains("Snapshot {"));
    let full = chunks.filter(|line| !line.contains("chunk: []"));
    let state = cluster.hosts[2].disk.state.snapshot.clone().unwrap().state.len();
    assert_eq!(full.count(), state.div_ceil(40), "{trace}");
}

/// If unapplied entries counted, a server without a quorum would rewrite the same snapshot
/// indefinitely, because compaction cannot remove them.
#[test]
fn entries_that_are_not_applied_do_not_count_towards_the_next_snapshot() {
    let mut raft = one_of_three(1);
    let command = |index| entry(2, index, Payload::Command([7; 1000].as_slice().into()));
    let entries = (2..12).map(command).collect();
    raft.handle_message(Time(1), server(0), message(2, append((1, 1), entries, 4)));
    for _ in 0..3 {
        for write in sent_and_written(&mut raft).1 {
            raft.handle_persisted(Time(2), write.ticket);
        }
    }
    assert_eq!((raft.applied(), raft.last_index()), (Index(4), Index(11)));
    let log = raft.applied_bytes();
    assert!((3000..4000).contains(&log), "{log}");
    raft.compact(raft.applied(), [1].as_slice().into());
    assert_eq!(raft.applied_bytes(), 0);
    assert_eq!(raft.snapshot_bytes(), 1);
    // The log on disk has all entries of the snapshot. `truncate_from` is therefore set, which
    // allows the driver to skip writing the snapshot if the disk is full.
    let (_, written) = sent_and_written(&mut raft);
    assert!(written[0].snapshot.is_some());
    assert_eq!(written[0].truncate_from, Some(Index(5)));
    raft.check_invariants();
}
