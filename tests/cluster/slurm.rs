//! Imitates the tasks of a Slurm step with processes that have Slurm's environment variables.
//! `make test SUITE=platforms` uses real Slurm.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Output};

use test_support::digits::{Split, write_digits};
use test_support::{TIMEOUT, wait_until};

use crate::infer::{IMAGES, start_stalled, write_model_and_photos};
use crate::stall::Stall;
use crate::standalone::{directories, dlc, nodes, text};
use crate::transcript::mask_measurements;

const DIGITS: usize = 60;
const TASKS: usize = 4;

fn start_task(home: &Path, rank: usize, table: &str) -> Child {
    task(home, rank, &["infer", "lenet", "digits", "--out", table]).spawn().unwrap()
}

fn task(home: &Path, rank: usize, arguments: &[&str]) -> Command {
    let mut command = dlc(home, arguments);
    command.env("SLURM_JOB_ID", "7").env("SLURM_STEP_ID", "0");
    command.env("SLURM_STEP_NUM_TASKS", TASKS.to_string()).env("SLURM_PROCID", rank.to_string());
    command
}

#[track_caller]
fn succeed(task: Child) -> Output {
    let output = task.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    output
}

fn rows(home: &Path, table: &str) -> usize {
    fs::read_to_string(home.join(table)).unwrap().lines().count() - 1
}

#[test]
fn a_worker_takes_over_from_a_killed_task_and_a_latecomer_does_nothing() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    if write_digits(&home.join("digits"), Split::Test, DIGITS).is_none() {
        return;
    }
    let stall = Stall::new([home.join("digits/digit30.png")].into_iter());
    let mut leader = start_task(home, 0, "rows.csv");
    wait_until("the command runs", TIMEOUT, || stall.is_reached());
    let workers = [1, 2].map(|rank| start_task(home, rank, "rows.csv"));
    wait_until("each task has a node", TIMEOUT, || nodes(home).len() == 3);
    leader.kill().and_then(|()| leader.wait()).unwrap();
    drop(stall);
    let outputs = workers.map(succeed);
    assert_eq!(
        outputs.iter().filter(|output| text(&output.stderr).contains("takes over")).count(),
        1
    );
    assert_eq!(rows(home, "rows.csv"), DIGITS);

    fs::remove_file(home.join("rows.csv")).unwrap();
    succeed(start_task(home, 3, "rows.csv"));
    assert!(!home.join("rows.csv").exists() && !home.join(".cache/dlc/slurm").exists());
    wait_until("all nodes are gone", TIMEOUT, || nodes(home).is_empty() && directories(home) == 0);
}

#[test]
fn tasks_with_other_arguments_stay_independent() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    if write_digits(&home.join("digits"), Split::Test, DIGITS).is_none() {
        return;
    }
    let tables = ["a.csv", "b.csv"];
    for task in [0, 1].map(|rank| start_task(home, rank, tables[rank])) {
        succeed(task);
    }
    assert_eq!(tables.map(|table| rows(home, table)), [DIGITS; 2]);
}

#[test]
fn the_tasks_of_infer_write_one_table() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    write_model_and_photos(home);
    let infer = ["infer", "net.onnx", "photos", "--out", "rows.csv"];
    let (leader, stall) = start_stalled(home, task(home, 0, &infer));
    let worker = task(home, 1, &infer).spawn().unwrap();
    wait_until("each task has a node", TIMEOUT, || nodes(home).len() == 2);
    drop(stall);
    let printed = [leader, worker].map(|task| text(&succeed(task).stdout));
    let summary = format!("wrote {IMAGES} rows to rows.csv in TIME (RATE), SIZE\n");
    let [leader, worker] = printed.map(|text| mask_measurements(&text));
    // A further line names the lister, unless the job has ended before the second node has joined.
    assert!(leader.starts_with(&summary), "{leader}");
    assert_eq!(worker, "");
    assert_eq!((nodes(home).len(), directories(home)), (0, 0));
}
