//! Tests of voting, leader stickiness and failover.

use super::harness::{Cluster, ms, server};
use super::{append, message, one_of_three, outputs};
use crate::*;

fn candidacy(last_index: Index, last_term: Term) -> VoteRequest {
    VoteRequest { last_index, last_term }
}

#[test]
fn vote_is_persisted_first_and_granted_once() {
    let mut raft = one_of_three(0);
    let request_vote = |raft: &mut Raft, candidate: usize| {
        let content = MessageBody::Vote(candidacy(Index(1), Term(1)));
        raft.handle_message(Time(5), server(candidate), message(2, content));
        outputs(raft)
    };
    let first = request_vote(&mut raft, 1);
    assert!(matches!(&first[..], [Output::Persist(_)]), "{first:?}");
    assert!(request_vote(&mut raft, 2).is_empty());
    raft.handle_persisted(Time(6), 1);
    let replies: Vec<(ServerId, MessageBody)> = outputs(&mut raft)
        .into_iter()
        .filter_map(|output| match output {
            Output::Send { to, message } => Some((to, message.body)),
            _ => None,
        })
        .collect();
    let expected = [
        (server(1), MessageBody::VoteReply { granted: true }),
        (server(2), MessageBody::VoteReply { granted: false }),
    ];
    assert_eq!(replies, expected);
}

#[test]
fn voter_with_a_live_leader_grants_no_votes() {
    let mut raft = one_of_three(0);
    raft.handle_message(Time(0), server(1), message(1, append((1, 1), vec![], 1)));
    outputs(&mut raft);
    let pre_vote = MessageBody::PreVote(candidacy(Index(9), Term(1)));
    let vote = MessageBody::Vote(candidacy(Index(9), Term(1)));
    // A voter counts its leader as live for 600 ms after the last message from it.
    let early = Time(0) + ms(599);
    raft.handle_message(early, server(2), message(1, pre_vote.clone()));
    raft.handle_message(early, server(2), message(2, vote));
    assert_eq!(raft.term(), Term(1));
    let refusal = MessageBody::PreVoteReply { request_term: Term(1), granted: false };
    assert!(
        matches!(&outputs(&mut raft)[..], [Output::Send { message, .. }] if message.body == refusal)
    );
    raft.handle_message(Time(0) + ms(600), server(2), message(1, pre_vote));
    assert!(matches!(
        &outputs(&mut raft)[..],
        [Output::Send { message, .. }]
            if matches!(message.body, MessageBody::PreVoteReply { granted: true, .. })
    ));
}

#[test]
fn leader_without_a_quorum_steps_down_within_a_timeout() {
    let mut cluster = Cluster::with_voters(5, 5, 13);
    let old = cluster.leader().unwrap();
    let follower = (old + 1) % 5;
    assert!(cluster.raft(old).is_quorum_reachable(cluster.now));
    cluster.isolate(&[old, follower]);
    let lost = cluster.propose(old).unwrap();
    let ready = cluster.counts.reads_ready;
    let failed = cluster.counts.reads_failed;
    cluster.read(old).unwrap();
    cluster.run(config::ELECTION_TIMEOUT_MAX + ms(100));
    assert!(cluster.propose(old).is_none() && cluster.read(old).is_none());
    assert_eq!((cluster.counts.reads_ready, cluster.counts.reads_failed), (ready, failed + 1));
    assert!(cluster.hosts[old].durable < lost.0);
    cluster.run(ms(3000));
    assert!(!cluster.raft(old).is_quorum_reachable(cluster.now));
    let silent: BTreeSet<ServerId> =
        cluster.raft(old).unreachable_voters(cluster.now).into_iter().collect();
    let others = (0..5).filter(|slot| *slot != old && *slot != follower);
    assert_eq!(silent, others.map(server).collect());
    let new = cluster.leader().unwrap();
    assert!(new != old && new != follower);
    assert!(cluster.propose(new).is_some());
    // The minority kept campaigning. It must not disrupt the new leader when it rejoins.
    let term = cluster.raft(new).term();
    cluster.heal_and_check();
    assert_eq!(cluster.leader(), Some(new));
    assert_eq!(cluster.raft(new).term(), term);
}

/// Reports the server in `slot` as failed to all others.
fn report_failed(cluster: &mut Cluster, slot: usize) {
    let live = (0..cluster.hosts.len()).filter(|other| *other != slot);
    let live: BTreeSet<ServerId> = live.map(server).collect();
    cluster.set_live(&live);
}

#[test]
fn reported_leader_failure_triggers_fast_failover() {
    for seed in 0..50 {
        let mut cluster = Cluster::with_voters(7, 7, 300 + seed);
        let old = cluster.leader().unwrap();
        cluster.crash(old);
        cluster.run(ms(30));
        report_failed(&mut cluster, old);
        cluster.run(ms(150));
        let new = cluster.leader().expect("no leader after 150 ms");
        let terms = cluster.raft(new).term().0;
        cluster.run(ms(3000));
        assert_eq!(cluster.leader(), Some(new), "a second election, seed {seed}");
        assert_eq!(cluster.raft(new).term().0, terms);
        cluster.heal_and_check();
    }
}

#[test]
fn a_false_report_of_a_failed_leader_costs_at_most_one_election() {
    for seed in 0..50 {
        let mut cluster = Cluster::with_voters(5, 5, 400 + seed);
        let old = cluster.leader().unwrap();
        let term = cluster.raft(old).term();
        report_failed(&mut cluster, old);
        cluster.run(ms(3000));
        let new = cluster.leader().unwrap();
        // A follower may win an election before the old leader reaches it again, but only once.
        assert!(cluster.raft(new).term().0 <= term.0 + 1, "seed {seed}");
        cluster.heal_and_check();
    }
}

/// Two of three voters have a committed entry. One of them returns with a wiped disk and the other
/// is down. The third voter lacks the entry and must not be elected.
pub(super) fn wipe_a_voter(seed: u64) {
    let mut cluster = Cluster::with_voters(9, 3, seed);
    for slot in 3..9 {
        cluster.crash(slot);
    }
    let leader = cluster.leader().unwrap();
    let others: Vec<usize> = (0..3).filter(|slot| *slot != leader).collect();
    cluster.isolate(&[others[1]]);
    let index = cluster.propose(leader).unwrap();
    cluster.run(ms(100));
    assert!(cluster.raft(leader).commit() >= index);
    cluster.crash(leader);
    cluster.crash(others[0]);
    cluster.cut_links.clear();
    // Slot `n + 7` is the node of slot `n` with a wiped disk.
    cluster.start(others[0] + 7);
    cluster.set_live(&[server(others[1]), server(others[0] + 7)].into());
    cluster.run(ms(5000));
    assert!(cluster.leader().is_none(), "elected without a majority");
    // The voter that has the entry can be elected.
    cluster.start(leader);
    cluster.run(ms(5000));
    assert_eq!(cluster.leader(), Some(leader));
}

#[test]
fn a_voter_that_lost_its_disk_does_not_vote() {
    for seed in 0..20 {
        wipe_a_voter(seed);
    }
}
