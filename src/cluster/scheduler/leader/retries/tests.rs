use dlc_types::JobId;
use test_fixtures::node;

use super::*;
use crate::leader::blame::Evidence;
use crate::leader::discovery::Pages;
use crate::tests::one_job;

fn readers() -> Readers {
    Readers::new(vec![node("a"), node("b")], Vec::new(), None, BTreeSet::new())
}

/// Reports that input 0 has failed on the node `name`. Returns whether it gets an error row.
fn fail(retries: &mut Retries, name: &str, failure: &InputFailure) -> bool {
    let jobs = one_job(1, 1);
    let job = jobs.job(JobId(0)).unwrap();
    let node = &node(name);
    let readers = &readers();
    let attempt = Attempt { now: Time(0), job, node, evidence: Evidence::SourceWorks, readers };
    let input = Arc::new(Pages::default().input(job, 0));
    retries.handle_failure(&attempt, &SourceHealth::default(), &input, failure)
}

#[test]
fn an_undecodable_input_gets_its_error_row_on_a_second_node() {
    let mut retries = Retries::default();
    let failure = InputFailure::Undecodable("the image is truncated".into());

    assert!(!fail(&mut retries, "a", &failure));
    let due = retries.due(Time(0), &readers(), &(0..1).into());
    assert_eq!(Vec::from_iter(due.into_keys()), [node("b")]);
    assert!(fail(&mut retries, "b", &failure));
}

#[test]
fn a_postponed_input_never_gets_an_error_row() {
    let mut retries = Retries::default();
    let failure = InputFailure::Postponed("the node is still reading".into());
    for name in ["a", "b"].repeat(10) {
        assert!(!fail(&mut retries, name, &failure));
    }
}

#[test]
fn a_url_gets_its_error_row_once_enough_nodes_that_reach_other_hosts_have_failed() {
    let jobs = one_job(1, 1);
    let job = jobs.job(JobId(0)).unwrap();
    let nodes = Vec::from_iter((0..=NODES_MAX).map(|number| node(&format!("n{number}"))));
    let readers = &Readers::new(nodes.clone(), Vec::new(), None, BTreeSet::new());
    let node = &nodes[0];
    let attempt = Attempt { now: Time(0), job, node, evidence: Evidence::SourceWorks, readers };
    let retry = Retry {
        input: Arc::new(Pages::default().input(job, 0)),
        first_failure: Time(0),
        error_on: None,
        out_of_reach: nodes[..NODES_MAX].iter().cloned().collect(),
    };
    let mut source = SourceHealth::default();
    for node in &nodes[..NODES_MAX] {
        assert!(!retry.is_out_of_all_reach(&attempt, &source));
        source.handle_progress(node);
    }
    assert!(retry.is_out_of_all_reach(&attempt, &source));
}
