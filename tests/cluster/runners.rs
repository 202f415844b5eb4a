//! The runner processes of models: their confinement, their libraries, and what happens when they
//! are killed, stopped or jammed. The forbidden actions are tried in `src/base/sandbox`.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use dlc_model::backend::{BackendLoader as _, Device};
use dlc_model::manifest::Manifest;
use dlc_model::tensor::{EMBEDDING, InputTensor, PROBABILITIES};
use dlc_model::weights::WeightsFile;
use dlc_runners::ModelLoader;
use dlc_types::model::precision::Precision;
use rustix::process::{Pid, Signal, kill_process};
use test_support::measurements::memory_kib;
use test_support::onnx::{columns, save_model};
use test_support::{Cluster, Process, TIMEOUT, executable, repeat_files, root, wait_until};

use crate::custom_models::draw_bars;

const INFER_ONNX: [&str; 5] = ["infer", "columns.onnx", "bars", "--out", "-"];
const INFER_LENET: [&str; 5] = ["infer", "lenet", "bars", "--out", "-"];

fn write_inputs(dir: &Path) {
    draw_bars(&dir.join("bars"));
    save_model(dir.join("columns.onnx"), columns(3, 4));
}

/// Reads a file in `/proc/PID`, which is empty if the process has ended.
fn proc_file(pid: u32, file: &str) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()).into()
}

/// Returns the live subprocesses of `node` whose command line contains `word`.
fn runners(node: &Process, word: &str) -> Vec<u32> {
    let is_runner = |command: String| command.contains("--sandbox") && command.contains(word);
    node.subprocesses().into_iter().filter(|pid| is_runner(proc_file(*pid, "cmdline"))).collect()
}

fn signal(pid: u32, signal: Signal) {
    let _ = kill_process(Pid::from_raw(pid as i32).unwrap(), signal);
}

#[test]
fn an_idle_node_needs_at_most_50_mib() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::with_nodes(dir.path(), 1);
    let kib = memory_kib(&cluster.nodes["n1"].child.id().to_string(), "VmRSS");
    assert!(kib <= 50 << 10, "{kib} KiB");
}

#[test]
fn every_subprocess_is_confined_and_dies_with_its_node() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_inputs(dir);
    let mut cluster = Cluster::with_nodes(dir, 1);
    let node = cluster.nodes["n1"].child.id();
    cluster.ok("n1", &INFER_ONNX);
    cluster.ok("n1", &INFER_LENET);
    let mut workloads = vec!["onnx", "lenet"];
    if dlc_image::heif::check_installed().is_ok() {
        fs::copy(root().join("data/fixtures/half-red.heic"), dir.join("red0.heic")).unwrap();
        cluster.ok("n1", &["upload_data", "red.heic", "1"]);
        let job = cluster.json("n1", &["infer", "columns", "red.heic", "1"])["job"].to_string();
        cluster.ok("n1", &["wait", &job]);
        workloads.push("heif");
    }
    assert!(!proc_file(node, "maps").contains("libtorch"));
    assert!(!proc_file(node, "maps").contains("libonnxruntime"));
    let find = |workload: &&str| runners(&cluster.nodes["n1"], workload)[0];
    let subprocesses = Vec::from_iter(workloads.iter().map(find));
    for (pid, workload) in subprocesses.iter().zip(workloads) {
        assert_eq!(proc_file(*pid, "maps").contains("libtorch_cpu"), workload == "lenet");
        assert!(!proc_file(*pid, "environ").contains("XDG_"), "{workload}");
        let filters = |status: String| {
            let count = status.lines().find_map(|line| line.strip_prefix("Seccomp_filters:\t"));
            count.map(|count| count.parse::<u32>().unwrap())
        };
        let inherited = filters(proc_file(node, "status"));
        for thread in fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten() {
            // A thread may end meanwhile.
            if let Ok(status) = fs::read_to_string(thread.path().join("status")) {
                assert_eq!(filters(status), inherited.map(|count| count + 1), "{workload}");
            }
        }
        // A stopped runner cannot notice that its socket closes.
        signal(*pid, Signal::STOP);
    }
    cluster.kill("n1");
    let have_ended = || subprocesses.iter().all(|pid| proc_file(*pid, "cmdline").is_empty());
    wait_until("the subprocesses have ended", TIMEOUT, have_ended);
}

#[test]
fn killed_and_stopped_runners_cost_no_row_and_no_other_job() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_inputs(dir);
    let cluster = Cluster::with_nodes(dir, 1);
    let node = &cluster.nodes["n1"];
    cluster.ok("n1", &INFER_ONNX);
    cluster.ok("n1", &INFER_LENET);
    let lenet = runners(node, "lenet");
    let addr = node.addr;
    std::thread::scope(|scope| {
        // On a busy machine, the test lasts long enough for the node to unload an idle model.
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(Duration::from_secs(5)) == Err(RecvTimeoutError::Timeout) {
                let output = test_support::dlc(addr, dir, &["train", "lenet"]);
                assert_eq!(output.status, 0, "{output:?}");
            }
        });
        kill_and_stop_runners(&cluster, dir);
    });
    assert_eq!(runners(node, "lenet"), lenet, "the other model keeps its runner");
}

/// Runs jobs of the model `columns` while its runner is killed or stopped, and checks their rows.
fn kill_and_stop_runners(cluster: &Cluster, dir: &Path) {
    const INPUTS: usize = 20;
    let node = &cluster.nodes["n1"];
    repeat_files(&dir.join("bars/bar.png"), 4, INPUTS);
    cluster.ok("n1", &["upload_data", "bars/bar.png", &INPUTS.to_string()]);
    let stop_runner = || {
        // Another job shows that the model is loaded again.
        let job = cluster.json("n1", &["infer", "columns", "bar.png", "8"])["job"].to_string();
        cluster.ok("n1", &["wait", &job]);
        let [runner] = runners(node, "onnx")[..] else { panic!("the model has one runner") };
        signal(runner, Signal::STOP);
        runner
    };
    // With no kills, the node must detect the stopped runner by itself.
    for (batch, kills) in [("1", 3), ("8", 3), ("8", 0)] {
        let mut runner = stop_runner();
        let number = cluster.json("n1", &["infer", "columns", "bar.png", batch])["job"].take();
        let number = number.as_u64().unwrap();
        let job = number.to_string();
        let has_task = || {
            let jobs = cluster.json("n1", &["job_stats"])["jobs"].take();
            let mut jobs = jobs.as_array().unwrap().iter();
            jobs.any(|stats| stats["job"] == number && !stats["assigned_nodes"][0].is_null())
        };
        // Each kill hits the job's first input.
        for kill in 1..=kills {
            wait_until("the node waits for the runner", TIMEOUT, has_task);
            cluster.ok("n1", &["pause", &job]);
            signal(runner, Signal::KILL);
            if kill < kills {
                runner = stop_runner();
            }
            cluster.ok("n1", &["resume", &job]);
        }
        cluster.ok("n1", &["wait", &job]);
        let rows = cluster.result("n1", number);
        assert_eq!(rows.len(), INPUTS);
        for (number, row) in (0..INPUTS).map(|number| (number, &rows[&format!("bar{number}.png")]))
        {
            assert_eq!(*row, Ok((number % 4).to_string()));
        }
    }
}

#[test]
fn runners_that_fail_without_exiting_are_replaced_and_cost_no_row() {
    const INPUTS: usize = 200;
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_inputs(dir);
    repeat_files(&dir.join("bars/bar.png"), 4, INPUTS);
    let cluster = Cluster::with_nodes(dir, 1);
    let node = &cluster.nodes["n1"];
    let expected = cluster.ok("n1", &INFER_ONNX);
    let jammed = runners(node, "onnx");
    node.jam_runners();
    assert_eq!(cluster.ok("n1", &INFER_ONNX), expected);
    assert_ne!(runners(node, "onnx"), jammed);
    let log = fs::read_to_string(dir.join("n1.log")).unwrap();
    assert_eq!(log.matches("restarting the runner of model `columns`").count(), 1, "{log}");
}

#[test]
fn runners_that_are_killed_while_they_load_only_delay_the_job() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_inputs(dir);
    repeat_files(&dir.join("bars/bar.png"), 4, 4);
    let cluster = Cluster::with_nodes(dir, 1);
    let node = &cluster.nodes["n1"];
    cluster.ok("n1", &["upload_data", "bars/bar.png", "4"]);
    cluster.ok("n1", &["train", "lenet"]);
    let kill_runners = || {
        let found = runners(node, "lenet");
        found.iter().for_each(|pid| signal(*pid, Signal::KILL));
        found.len()
    };
    wait_until("no runner is left", TIMEOUT, || kill_runners() == 0);
    let job = cluster.json("n1", &["infer", "lenet", "bar.png", "1"])["job"].to_string();
    wait_until("a load fails", TIMEOUT, || {
        kill_runners();
        fs::read_to_string(dir.join("n1.log")).unwrap().contains("cannot load model")
    });
    cluster.ok("n1", &["wait", &job]);
}

/// The programs are copied, and `torch-runner` is changed to need a library that does not exist.
#[test]
fn a_node_without_libtorch_runs_onnx_models_and_says_what_lenet_needs() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_inputs(dir);
    let needs_libtorch = |program| {
        let libraries = Command::new("ldd").arg(executable(program)).output().unwrap().stdout;
        String::from_utf8_lossy(&libraries).contains("libtorch_cpu")
    };
    assert_eq!(["node", "dlc", "torch-runner"].map(needs_libtorch), [false, false, true]);
    let mut runner = fs::read(executable("torch-runner")).unwrap();
    let name = b"libtorch_cpu.so\0";
    let position = runner.windows(name.len()).position(|bytes| bytes == name).unwrap();
    runner[position..][..name.len()].copy_from_slice(b"libtorch_not.so\0");
    fs::write(dir.join("changed"), runner).unwrap();
    // Copy in a subprocess. If this process wrote the programs, a concurrent `fork` could keep them
    // open for writing, and executing them would fail.
    for (from, to) in [(dir.join("changed"), "torch-runner"), (executable("node"), "node")] {
        assert!(Command::new("install").arg(from).arg(dir.join(to)).status().unwrap().success());
    }
    let mut cluster = Cluster::new(dir);
    let mut node = Command::new(dir.join("node"));
    node.args(cluster.node_command("n1", &["--join"]).get_args());
    cluster.nodes.insert("n1".into(), Process::start(node, &dir.join("n1.log")).unwrap());
    cluster.wait_for_members(1);
    cluster.ok("n1", &INFER_ONNX);
    let error = cluster.refused("n1", &INFER_LENET);
    assert!(error.contains("and libtorch") && error.contains("libtorch_not.so"), "{error}");

    // `train` waits for every node, and passes on why a node cannot load the model.
    cluster.start("n2");
    cluster.start("n3");
    cluster.wait_for_members(3);
    let output = cluster.ok("n2", &["train", "lenet"]);
    let expected = "Models are ready for inference\nwarning: n1 cannot load lenet";
    assert!(output.starts_with(expected) && output.contains("libtorch_not.so"), "{output}");
    assert_eq!(cluster.nodes["n3"].subprocesses().len(), 1, "n3 has a runner");
}

fn loader() -> ModelLoader {
    let programs = executable("torch-runner").with_file_name("");
    ModelLoader::new(Device::Cpu, &programs).unwrap()
}

fn lenet() -> (Manifest, WeightsFile) {
    let manifest = Manifest::read(&root().join("models/lenet.toml")).unwrap();
    let weights = WeightsFile::open(&root().join("models").join(&manifest.weights)).unwrap();
    (manifest, weights)
}

#[test]
fn models_with_the_same_weights_share_a_runner_but_not_its_checks() {
    let mut loader = loader();
    let (mut manifest, weights) = lenet();
    let first = loader.load(&mut manifest, &weights, Precision::Full).unwrap().reference;
    manifest.labels.reverse();
    assert!(Arc::ptr_eq(
        &first,
        &loader.load(&mut manifest, &weights, Precision::Full).unwrap().reference
    ));
    manifest.labels.pop();
    let error = loader.load(&mut manifest, &weights, Precision::Full).err().expect("ten outputs");
    assert!(error.to_string().contains("the model has 10"), "{error}");
    let mut content = weights.map().unwrap().to_vec();
    *content.last_mut().unwrap() ^= 1;
    let weights = WeightsFile::from_bytes(&content).unwrap();
    let error =
        loader.load(&mut manifest, &weights, Precision::Full).err().expect("another digest");
    assert!(error.to_string().contains("have digest"), "{error}");
}

#[test]
fn a_batch_that_exceeds_a_round_keeps_its_order() {
    let (mut manifest, weights) = lenet();
    let backend = loader().load(&mut manifest, &weights, Precision::Full).unwrap().reference;
    let image = |index: usize| {
        let values = vec![(index % 7) as f32; manifest.input.len()];
        InputTensor { height: 28, width: 28, values }.into()
    };
    let images = Vec::from_iter((0..2_500).map(image));
    let outputs = backend.run(&images, &[EMBEDDING, PROBABILITIES]).unwrap();
    assert_eq!(outputs.len(), images.len());
    assert_eq!(outputs[0][PROBABILITIES].shape, [10]);
    let sum = |index: usize| outputs[index][EMBEDDING].clone().into_floats().iter().sum::<f32>();
    assert!((sum(0) - sum(1)).abs() > 0.1);
    assert!((0..images.len()).all(|index| (sum(index) - sum(index % 7)).abs() < 0.01));
    assert_eq!(backend.run(&[], &[EMBEDDING]), Ok(Vec::new()));
    let error = backend.run(&images[..1], &["boxes"]).unwrap_err().to_string();
    assert!(error.contains("\"boxes\": use one of probabilities, embedding"), "{error}");
}
