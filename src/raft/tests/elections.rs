//! Tests of voting, leader stickiness and failover.

use super::harness::{Cluster, ms, server};
use super::{append, message, one_of_three, outputs};
use crate::*;

fn candidacy(last_index: Index, last_term: Term) -> Candidacy {
    Candidacy { last_index, last_term }
}

#[test]
fn a_vote_waits_for_the_disk_and_is_given_once() {
    let mut core = one_of_three(0);
    let ask = |core: &mut Consensus, who: usize| {
        let content = Content::Vote(candidacy(Index(1), Term(1)));
        core.handle_message(Time(5), server(who), message(2, content));
        outputs(core)
    };
    let first = ask(&mut core, 1);
    assert!(matches!(&first[..], [Output::Persist(_)]), "{first:?}");
    assert!(ask(&mut core, 2).is_empty());
    core.handle_persisted(Time(6), 1);
    let replies: Vec<(Server, Content)> = outputs(&mut core)
        .into_iter()
        .filter_map(|output| match output {
            Output::Send { to, message } => Some((to, message.content)),
            _ => None,
        })
        .collect();
    let expected = [
        (server(1), Content::VoteReply { granted: true }),
        (server(2), Content::VoteReply { granted: false }),
    ];
    assert_eq!(replies, expected);
}

#[test]
fn a_voter_that_hears_a_leader_helps_nobody_to_depose_it() {
    let mut core = one_of_three(0);
    core.handle_message(Time(0), server(1), message(1, append((1, 1), vec![], 1)));
    outputs(&mut core);
    let pre_vote = Content::PreVote(candidacy(Index(9), Term(1)));
    let vote = Content::Vote(candidacy(Index(9), Term(1)));
    let early = Time(0) + ms(599);
    core.handle_message(early, server(2), message(1, pre_vote.clone()));
    core.handle_message(early, server(2), message(2, vote));
    assert_eq!(core.term(), Term(1));
    let refusal = Content::PreVoteReply { asked: Term(1), granted: false };
    assert!(
        matches!(&outputs(&mut core)[..], [Output::Send { message, .. }] if message.content == refusal)
    );
    core.handle_message(Time(0) + ms(600), server(2), message(1, pre_vote));
    assert!(matches!(
        &outputs(&mut core)[..],
        [Output::Send { message, .. }]
            if matches!(message.content, Content::PreVoteReply { granted: true, .. })
    ));
}

#[test]
fn a_leader_without_a_majority_refuses_within_a_timeout() {
    let mut cluster = Cluster::with_voters(5, 5, 13);
    let old = cluster.leader().unwrap();
    let friend = (old + 1) % 5;
    assert!(cluster.core(old).quorum_reachable(cluster.now));
    cluster.isolate(&[old, friend]);
    let lost = cluster.propose(old).unwrap();
    let (ready, failed) = (cluster.counts.reads_ready, cluster.counts.reads_failed);
    cluster.read(old).unwrap();
    cluster.run(config::ELECTION_TIMEOUT_MAX + ms(100));
    assert!(cluster.propose(old).is_none() && cluster.read(old).is_none());
    assert_eq!((cluster.counts.reads_ready, cluster.counts.reads_failed), (ready, failed + 1));
    assert!(cluster.hosts[old].durable < lost.0);
    cluster.run(ms(3000));
    assert!(!cluster.core(old).quorum_reachable(cluster.now));
    let silent: BTreeSet<Server> = cluster.core(old).unreachable(cluster.now).into_iter().collect();
    let others = (0..5).filter(|slot| *slot != old && *slot != friend);
    assert_eq!(silent, others.map(server).collect());
    let new = cluster.leader().unwrap();
    assert!(new != old && new != friend);
    assert!(cluster.propose(new).is_some());
    // The minority kept campaigning. It must not disrupt the new leader when it rejoins.
    let term = cluster.core(new).term();
    cluster.heal_and_check();
    assert_eq!(cluster.leader(), Some(new));
    assert_eq!(cluster.core(new).term(), term);
}

/// Reports the server in `slot` as failed to all others.
fn report_failed(cluster: &mut Cluster, slot: usize) {
    let live = (0..cluster.hosts.len()).filter(|other| *other != slot);
    let live: BTreeSet<Server> = live.map(server).collect();
    cluster.set_live(&live);
}

#[test]
fn a_leader_whose_failure_is_known_is_replaced_at_once() {
    for seed in 0..50 {
        let mut cluster = Cluster::with_voters(7, 7, 300 + seed);
        let old = cluster.leader().unwrap();
        cluster.crash(old);
        cluster.run(ms(30));
        report_failed(&mut cluster, old);
        cluster.run(ms(150));
        let new = cluster.leader().expect("no leader after 150 ms");
        let terms = cluster.core(new).term().0;
        cluster.run(ms(3000));
        assert_eq!(cluster.leader(), Some(new), "a second election, seed {seed}");
        assert_eq!(cluster.core(new).term().0, terms);
        cluster.heal_and_check();
    }
}

#[test]
fn a_false_report_of_a_failed_leader_costs_at_most_one_election() {
    for seed in 0..50 {
        let mut cluster = Cluster::with_voters(5, 5, 400 + seed);
        let old = cluster.leader().unwrap();
        let term = cluster.core(old).term();
        report_failed(&mut cluster, old);
        cluster.run(ms(3000));
        let new = cluster.leader().unwrap();
        // A follower may win an election before the old leader reaches it again, but only once.
        assert!(cluster.core(new).term().0 <= term.0 + 1, "seed {seed}");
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
    assert!(cluster.core(leader).commit() >= index);
    cluster.crash(leader);
    cluster.crash(others[0]);
    cluster.cut_links.clear();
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
