//! Tests of log replication and commitment.

use super::harness::{Cluster, ms, server};
use super::{append, entry, message, one_of_three, outputs};
use crate::*;

#[test]
fn a_pending_write_does_not_count_for_entries_that_replaced_its_own() {
    let mut raft = one_of_three(0);
    let old = vec![entry(1, 2, Payload::Empty), entry(1, 3, Payload::Empty)];
    raft.handle_message(Time(0), server(1), message(1, append((1, 1), old, 1)));
    outputs(&mut raft);
    let new = vec![entry(2, 2, Payload::Empty), entry(2, 3, Payload::Empty)];
    raft.handle_message(Time(1), server(2), message(2, append((1, 1), new, 3)));
    let writes = outputs(&mut raft);
    let [Output::Persist(write)] = &writes[..] else {
        panic!("{writes:?}");
    };
    assert_eq!(write.truncate_from, Some(Index(2)));
    assert_eq!(write.entries.len(), 2);
    // Write 1 holds the old entries, so the new ones must not be applied until write 2 is done.
    raft.handle_persisted(Time(2), 1);
    assert!(
        !outputs(&mut raft)
            .iter()
            .any(|output| matches!(output, Output::Apply(entry) if entry.index > Index(1)))
    );
    raft.check_invariants();
    raft.handle_persisted(Time(3), 2);
    let applies = outputs(&mut raft);
    assert!(
        applies
            .iter()
            .any(|output| matches!(output, Output::Apply(entry) if entry.index == Index(3)))
    );
}

#[test]
fn leader_drops_replies_to_appends_it_never_sent() {
    let mut cluster = Cluster::with_voters(3, 3, 5);
    let leader = cluster.leader().unwrap();
    let term = cluster.raft(leader).term().0;
    let commit = cluster.raft(leader).commit();
    let bogus_replies = [
        MessageBody::AppendAccepted { matched: Index(99), verified: Index(99), round: 0 },
        MessageBody::AppendAccepted { matched: Index(2), verified: Index(1), round: 0 },
        MessageBody::AppendAccepted { matched: Index(1), verified: Index(1), round: 99 },
        MessageBody::AppendRejected {
            previous_index: Index(1),
            hint_index: Index(u64::MAX),
            hint_term: Term(u64::MAX),
            round: 99,
        },
    ];
    let dropped = cluster.raft(leader).dropped();
    for reply in bogus_replies {
        cluster.call(leader, |raft, now| {
            raft.handle_message(now, server((leader + 1) % 3), message(term, reply));
        });
    }
    assert_eq!(cluster.raft(leader).dropped(), dropped + 4);
    assert_eq!(cluster.raft(leader).commit(), commit);
}

#[test]
fn proposals_before_one_poll_share_a_write_and_an_append() {
    let mut cluster = Cluster::with_voters(3, 3, 3);
    let leader = cluster.leader().unwrap();
    let now = cluster.now;
    let raft = cluster.hosts[leader].raft.as_mut().unwrap();
    for command in 0..100_u8 {
        raft.propose(now, [command].as_slice().into()).unwrap();
    }
    let outputs = outputs(raft);
    assert_eq!(outputs.len(), 3, "one write and two appends");
    let size = |output: &Output| match output {
        Output::Persist(write) => write.entries.len(),
        Output::Send { message, .. } => match &message.body {
            MessageBody::Append { entries, .. } => entries.len(),
            _ => 0,
        },
        _ => 0,
    };
    assert!(outputs.iter().all(|output| size(output) == 100));
}

#[test]
fn appends_are_bounded_in_bytes_and_number() {
    let mut cluster = Cluster::with_voters(2, 2, 3);
    let leader = cluster.leader().unwrap();
    let now = cluster.now;
    let raft = cluster.hosts[leader].raft.as_mut().unwrap();
    for _ in 0..40 {
        let command = vec![0; 600 << 10];
        raft.propose(now, command.into()).unwrap();
    }
    let sent = outputs(raft).into_iter().filter(|output| matches!(output, Output::Send { .. }));
    assert_eq!(sent.count(), Config::default().in_flight_max);
    raft.check_invariants();
}

#[test]
fn a_reply_to_an_older_term_is_ignored() {
    let mut cluster = Cluster::with_voters(3, 3, 59);
    let leader = cluster.leader().unwrap();
    let others: Vec<usize> = (0..3).filter(|slot| *slot != leader).collect();
    cluster.isolate(&[leader]);
    let index = cluster.propose(leader).unwrap();
    cluster.run(ms(50));
    let term = cluster.raft(leader).term().0;
    let stale = MessageBody::AppendAccepted { matched: index, verified: index, round: 0 };
    for other in others {
        let stale = message(term - 1, stale.clone());
        cluster.call(leader, |raft, now| {
            raft.handle_message(now, server(other), stale);
        });
    }
    assert!(cluster.raft(leader).commit() < index);
    cluster.heal_and_check();
}

#[test]
fn divergent_log_is_repaired_in_few_messages() {
    let mut cluster = Cluster::with_voters(3, 3, 47);
    let old = cluster.leader().unwrap();
    cluster.isolate(&[old]);
    for _ in 0..300 {
        cluster.propose(old);
    }
    cluster.run(ms(4000));
    let new = cluster.leader().unwrap();
    assert_ne!(new, old);
    for _ in 0..300 {
        cluster.propose(new);
    }
    cluster.run(ms(200));
    cluster.cut_links.clear();
    cluster.run(ms(400));
    assert_eq!(
        cluster.raft(old).commit(),
        cluster.raft(new).commit(),
        "300 entries took more than four heartbeats"
    );
    cluster.heal_and_check();
}

#[test]
fn an_observer_gets_many_entries_in_few_messages() {
    let mut cluster = Cluster::with_voters(2, 1, 3);
    let leader = cluster.leader().unwrap();
    let observer = 1 - leader;
    cluster.set_live(&[server(leader)].into());
    cluster.call(leader, |raft, now| raft.handle_observers(now, [server(observer)].into()));
    cluster.run(ms(1_000));

    let mut log_ends = std::collections::BTreeSet::new();
    for _ in 0..100 {
        cluster.propose(leader).unwrap();
        cluster.run(ms(10));
        log_ends.insert(cluster.raft(observer).log.last_index());
    }
    // The observer's log has grown in only a few steps, so the 100 entries came in batches.
    assert!((5..=6).contains(&log_ends.len()), "{log_ends:?}");
    cluster.run(ms(300));
    assert_eq!(cluster.raft(observer).commit(), cluster.raft(leader).commit());
}
