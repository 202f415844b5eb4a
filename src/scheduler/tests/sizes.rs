//! Tests of the number of inputs in a task, and of the byte limits of rows and task results.

use dlc_protocol::job::OutputSpec;
use dlc_protocol::outcome::{Outcome, RESULT_BYTES_MAX, TEXT_MAX};
use dlc_protocol::scheduler::held::TASK_ROW_BYTES_MAX;
use dlc_protocol::types::FileName;
use test_fixtures::{inputs, row};

use super::sealing::leader;
use super::{Leader, spec};
use crate::jobs::BATCH_MAX;

const MIB: usize = 1 << 20;

#[test]
fn nothing_is_cut_without_a_trace() {
    let mut outcomes = [row(vec![1; RESULT_BYTES_MAX + 1]), Outcome::Error("é".repeat(MIB))];
    outcomes.iter_mut().for_each(Outcome::limit);
    let [Err(too_large), Err(too_long)] = [outcomes[0].row(), outcomes[1].row()] else {
        panic!("{outcomes:?}");
    };
    assert!(too_large.contains("4194305 bytes"), "{too_large}");
    assert!(too_long.len() <= TEXT_MAX && too_long.ends_with("[...]"), "{too_long}");
}

#[test]
fn a_task_keeps_all_its_held_rows_and_the_next_task_fits_into_the_memory_budget() {
    let mut leader = leader(inputs(100).into(), OutputSpec::embedding(), "a", 32);
    let first = leader.inputs('a');
    let second = leader.finish_task('a', row(vec![1; 4 * MIB - 1_000]));
    assert_eq!(second[0] as usize, first.len(), "no input is computed again");
    assert_eq!(second.len(), TASK_ROW_BYTES_MAX / (4 * MIB));
}

#[test]
fn the_logged_rows_of_a_task_fit_into_a_frame() {
    let mut leader = Leader::new(5, 5, "a");
    assert_eq!(leader.finish_task('a', row(vec![1; RESULT_BYTES_MAX / 2])), [2, 3, 4]);
}

#[test]
fn tasks_without_a_batch_size_grow_only_while_their_job_runs_alone() {
    let mut leader = Leader::elected(super::Jobs::default(), "a");
    leader.parallelism = 2;
    let submit =
        |leader: &mut Leader| super::start(&mut leader.jobs, spec("lenet"), inputs(10_000).into());
    submit(&mut leader);
    leader.report('a', leader.status(0), None);
    let finish = |leader: &mut Leader| {
        leader.wait(1);
        leader.succeed('a').len()
    };
    let sizes = Vec::from_iter((0..9).map(|_| finish(&mut leader)));
    // The first task had 2 inputs. Each later task has as many as the node has finished so far, but
    // at least 16 (8 per thread), and at most 1,024.
    assert_eq!(sizes, [16, 18, 36, 72, 144, 288, 576, 1_024, 1_024]);
    submit(&mut leader);
    assert!((0..5).all(|_| finish(&mut leader) <= 16));
}

#[test]
fn tasks_shrink_when_few_inputs_are_left() {
    // `size` is the size of the node's second task, whose inputs `succeed` returns. It is at most
    // 64, and about half of the node's share of the waiting inputs, in multiples of 8.
    for (count, size) in [(1_000, 64), (40, 8), (70, 16)] {
        let mut leader = Leader::elected(super::Jobs::default(), "ab");
        leader.parallelism = 8;
        super::start(&mut leader.jobs, spec("lenet"), inputs(count).into());
        "ab".chars().for_each(|name| leader.report(name, leader.status(0), None));
        leader.wait(10);
        assert_eq!(leader.succeed('a').len(), size, "{count} inputs");
    }
}

#[test]
fn two_hundred_workers_all_get_full_tasks_of_one_job() {
    let names: String = ('\u{100}'..).take(200).collect();
    let mut leader = Leader::new(500_000, BATCH_MAX, &names);
    let sizes = Vec::from_iter(names.chars().map(|name| leader.inputs(name).len()));
    // Until a task has been timed, it has as many inputs as its node processes in parallel.
    assert_eq!(sizes, [usize::from(leader.parallelism); 200]);
    let sizes = Vec::from_iter(names.chars().map(|name| leader.succeed(name).len()));
    assert_eq!(sizes, [BATCH_MAX as usize; 200]);
    leader.scheduler.check_invariants(&leader.jobs);
}

#[test]
fn the_tasks_of_a_large_node_grow_beyond_the_largest_batch_size() {
    let mut leader = Leader::elected(super::Jobs::default(), "a");
    leader.parallelism = 8 * 32;
    super::start(&mut leader.jobs, spec("lenet"), inputs(50_000).into());
    leader.report('a', leader.status(0), None);
    let finish = |_| {
        leader.wait(1);
        leader.succeed('a').len()
    };
    assert_eq!(Vec::from_iter((0..4).map(finish)), [2_048, 2_304, 4_096, 4_096]);
}

#[test]
fn a_lease_with_long_names_takes_several_messages() {
    let mut leader = Leader::elected(super::Jobs::default(), "a");
    leader.parallelism = 4_096;
    let mut files = inputs(10_000);
    for (number, file) in files.iter_mut().enumerate() {
        file.name = FileName::new(&format!("{number:01024}")).expect("a name");
    }
    super::start(&mut leader.jobs, spec("lenet"), files.into());
    leader.report('a', leader.status(0), None);
    // The task is complete only if all 4 MiB of its inputs' names have reached the node.
    assert_eq!(leader.inputs('a').len(), 4_096);
}
