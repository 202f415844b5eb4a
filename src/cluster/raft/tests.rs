//! Shared test helpers, and tests of message validation and restarts. The submodules cover the
//! other rules one at a time, and `randomized` combines them.

mod disks;
mod elections;
pub(crate) mod harness;
mod randomized;
mod replication;
mod voters;

use super::tests::harness::{Cluster, ms, server};
use super::*;

pub(crate) fn outputs(raft: &mut Raft) -> Vec<Output> {
    std::iter::from_fn(|| raft.poll_output()).collect()
}

pub(crate) fn sent_and_written(raft: &mut Raft) -> (Vec<MessageBody>, Vec<LogWrite>) {
    let mut sent = Vec::new();
    let mut written = Vec::new();
    for output in outputs(raft) {
        match output {
            Output::Send { message, .. } => sent.push(message.body),
            Output::Persist(write) => written.push(write),
            _ => {}
        }
    }
    (sent, written)
}

pub(crate) fn message(term: u64, content: MessageBody) -> Message {
    Message { term: Term(term), body: content }
}

pub(crate) fn entry(term: u64, index: u64, payload: Payload) -> Entry {
    Entry { term: Term(term), index: Index(index), payload }
}

/// Builds an `Append`. `previous` is the index and the term of the entry before `entries`.
pub(crate) fn append(previous: (u64, u64), entries: Vec<Entry>, commit: u64) -> MessageBody {
    MessageBody::Append {
        previous_index: Index(previous.0),
        previous_term: Term(previous.1),
        entries,
        commit: Index(commit),
        round: 0,
    }
}

/// Creates one of three voters, whose log contains only the configuration entry.
pub(crate) fn one_of_three(me: usize) -> Raft {
    let voters = (0..3).map(server).collect();
    let recovered = PersistentState {
        hard_state: HardState { term: Term(1), vote: None },
        snapshot: None,
        entries: vec![entry(1, 1, Payload::Voters(voters))],
        commit: Index(0),
    };
    Raft::new(Config::default(), server(me), recovered, 7, Time(0))
}

#[test]
fn invalid_messages_are_dropped_and_counted() {
    let mut raft = one_of_three(0);
    let good = vec![entry(1, 2, Payload::Empty)];
    raft.handle_message(Time(0), server(1), message(1, append((1, 1), good.clone(), 2)));
    outputs(&mut raft);
    let gap = vec![entry(1, 3, Payload::Empty), entry(1, 5, Payload::Empty)];
    let future = vec![entry(9, 3, Payload::Empty)];
    let decreasing = vec![entry(2, 3, Payload::Empty), entry(1, 4, Payload::Empty)];
    let recommit = vec![entry(0, 2, Payload::Empty)];
    let invalid = [
        (server(1), message(1, append((2, 1), gap, 0))),
        (server(1), message(1, append((2, 1), future, 0))),
        (server(1), message(2, append((2, 1), decreasing, 0))),
        (server(1), message(1, append((u64::MAX, 1), good, 0))),
        (server(1), message(1, append((1, 1), recommit, 0))),
        (server(1), message(u64::MAX, append((1, 1), vec![], 0))),
        // A message from the receiver itself, and one from a second leader of the same term.
        (server(0), message(1, append((1, 1), vec![], 0))),
        (server(2), message(1, append((1, 1), vec![], 0))),
    ];
    for (count, (from, message)) in invalid.into_iter().enumerate() {
        raft.handle_message(Time(1), from, message);
        assert_eq!(raft.dropped(), count as u64 + 1);
        outputs(&mut raft);
        raft.check_invariants();
    }
    assert_eq!((raft.last_index(), raft.term()), (Index(2), Term(1)));
}

#[test]
fn sole_voter_is_reelected_immediately() {
    let mut cluster = Cluster::new(1, 43);
    cluster.run(ms(100));
    cluster.crash(0);
    cluster.start(0);
    cluster.run(ms(20));
    assert_eq!(cluster.leader(), Some(0));
    let last = cluster.raft(0).last_index();
    cluster.call(0, |raft, now| raft.bootstrap(now));
    assert_eq!(cluster.raft(0).last_index(), last, "bootstrap must not touch an existing log");
}

/// With the commit index on disk, a node that restarts without a reachable leader can still apply
/// its log, and so knows its files.
#[test]
fn the_commit_index_is_written_when_idle_and_known_after_a_restart() {
    let mut raft = one_of_three(1);
    let entries = vec![entry(1, 2, Payload::Empty), entry(1, 3, Payload::Empty)];
    raft.handle_message(Time(1), server(0), message(1, append((1, 1), entries, 1)));
    let (_, written) = sent_and_written(&mut raft);
    assert_eq!(written[0].commit, Some(Index(1)));
    raft.handle_persisted(Time(2), written[0].ticket);
    // Shortly after an append, the commit index waits to be piggybacked on the next one.
    let heartbeat = || message(1, append((3, 1), vec![], 2));
    raft.handle_message(Time(0) + ms(50), server(0), heartbeat());
    assert_eq!(sent_and_written(&mut raft).1, []);
    raft.handle_message(Time(0) + ms(150), server(0), heartbeat());
    let (_, written) = sent_and_written(&mut raft);
    assert_eq!(written[0].commit, Some(Index(2)), "the commit index gets its own write");
    assert_eq!(written[0].entries, []);

    let recovered = PersistentState {
        entries: [1, 2, 3].map(|index| entry(1, index, Payload::Empty)).into(),
        commit: Index(2),
        hard_state: HardState { term: Term(1), vote: None },
        snapshot: None,
    };
    let mut raft = Raft::new(Config::default(), server(1), recovered, 7, Time(0));
    let applied = |output: &Output| matches!(output, Output::Apply(_));
    assert_eq!(outputs(&mut raft).iter().filter(|output| applied(output)).count(), 2);
}
