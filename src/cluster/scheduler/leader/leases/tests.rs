use test_fixtures::node;

use super::*;
use crate::leader::discovery::Pages;
use crate::tests::one_job;

/// Returns the leases of `job`, in which the node `a` owns the inputs 0..4.
fn leased_to_a(job: &Job) -> Leases {
    let mut leases = Leases::default();
    leases.catch_up(job);
    leases.grant(&node("a"), Pages::default().describe(job, &(0..4).into()));
    leases
}

#[test]
fn the_inputs_of_a_dead_node_are_free_unless_they_have_failed_before() {
    let jobs = one_job(6, 2);
    let job = jobs.job(JobId(0)).unwrap();
    let mut leases = leased_to_a(job);
    leases.finish(&node("a"), &(0..1).into());
    leases.put_aside(&(1..2).into());
    leases.grant(&node("a"), Pages::default().describe(job, &(1..2).into()));

    leases.remove_node(&node("a"));

    assert_eq!(*leases.finished(), (0..1).into());
    assert_eq!(*leases.set_aside(), (1..2).into());
    assert_eq!(*leases.free(), (2..6).into());
    leases.check_states(job);
}

#[test]
fn the_first_row_wins_even_if_its_node_has_lost_the_input() {
    let jobs = one_job(4, 2);
    let job = jobs.job(JobId(0)).unwrap();
    let mut leases = leased_to_a(job);
    leases.start(&node("a"), &(0..2).into());
    leases.grant(&node("b"), Pages::default().describe(job, &(0..4).into()));

    assert_eq!(leases.finish(&node("a"), &(0..2).into()), (0..2).into());
    assert_eq!(leases.finish(&node("b"), &(0..4).into()), (2..4).into());

    assert_eq!(leases.served(), 4);
    leases.check_states(job);
}

#[test]
fn a_node_without_a_lease_has_no_inputs_for_a_task() {
    assert!(Leases::default().next_inputs(&node("a"), 1).is_empty());
}
