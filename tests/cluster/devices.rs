//! Models on GPUs: on WebGPU with a software driver, and on simulated NVIDIA GPUs.

use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use test_support::onnx::{columns, file, floats, graph, node, save_model, value};
use test_support::simulated_gpu::SimulatedGpus;
use test_support::{Cluster, Process};

use crate::job_page::says;
use crate::restricted_hosts::without;
use crate::shards::png;

const IMAGES: usize = 300;

/// Writes the images, and `net.onnx`: a convolution, an activation and a pooling.
fn write_inputs(dir: &Path) {
    fs::create_dir(dir.join("photos")).unwrap();
    for number in 0..IMAGES {
        let pixel =
            |x: u32, y: u32| image::Rgb([x * 30, y * 30, number as u32].map(|level| level as u8));
        image::RgbImage::from_fn(8, 8, pixel)
            .save(dir.join(format!("photos/{number}.png")))
            .unwrap();
    }
    let weights = Vec::from_iter((0..4 * 27).map(|index| (index as f32).sin()));
    let nodes = [
        node("Conv", &["image", "kernel"], &["maps"], &[]),
        node("Sigmoid", &["maps"], &["active"], &[]),
        node("GlobalAveragePool", &["active"], &["means"], &[]),
        node("Flatten", &["means"], &["features"], &[]),
    ];
    let kernel = floats("kernel", &[4, 3, 3, 3], &weights);
    let input = value("image", 1, &[-1, 3, 8, 8]);
    let model = file(graph(&nodes, &[kernel], &[input], &[value("features", 1, &[-1, 4])]));
    save_model(dir.join("net.onnx"), model);
}

fn start(cluster: &mut Cluster, dir: &Path, name: &str, configure: impl FnOnce(&mut Command)) {
    let mut command = cluster.node_command(name, &["--join", "--share"]);
    command.arg(dir.join("photos"));
    configure(&mut command);
    let node = Process::start(command, &dir.join(format!("{name}.log"))).unwrap();
    cluster.nodes.insert(name.into(), node);
}

/// The results and messages of an embedding job on one node.
struct JobOutput {
    embeddings: Vec<f64>,
    stderr: String,
    status: String,
}

/// Embeds the images of `inputs` on a new cluster with one node.
fn run(inputs: &Path, name: &str, configure: impl FnOnce(&mut Command)) -> JobOutput {
    run_in("full", inputs, name, configure)
}

fn run_in(
    precision: &str,
    inputs: &Path,
    name: &str,
    configure: impl FnOnce(&mut Command),
) -> JobOutput {
    let dir = inputs.join(name);
    fs::create_dir(&dir).unwrap();
    let mut cluster = Cluster::without_models(&dir);
    start(&mut cluster, inputs, name, configure);
    cluster.wait_for_members(1);
    let infer =
        ["--json", "infer", "../net.onnx", "../photos", "--task", "embedding", "-v", "--out", "-"];
    let output = cluster.dlc(name, &[&infer[..], &["--precision", precision]].concat());
    let embedding = |line| serde_json::from_str::<Value>(line).unwrap()["embedding"].take();
    let values = |line| serde_json::from_value::<Vec<f64>>(embedding(line)).expect(&output.stderr);
    let embeddings = output.stdout.lines().flat_map(values).collect();
    JobOutput { embeddings, stderr: output.stderr, status: cluster.ok(name, &["status"]) }
}

fn assert_same_rows(actual: &JobOutput, expected: &JobOutput) {
    assert_close_rows(actual, expected, 1e-3);
}

fn assert_close_rows(actual: &JobOutput, expected: &JobOutput, difference_max: f64) {
    assert_eq!(actual.embeddings.len(), 4 * IMAGES, "{}", actual.stderr);
    let mut pairs = actual.embeddings.iter().zip(&expected.embeddings);
    assert!(pairs.all(|(actual, expected)| (actual - expected).abs() < difference_max));
}

/// Checks that a node gives the CPU's rows in both precisions, and returns the job with `half`.
/// The tests call this for every kind of candidate that the machine has.
fn check_both_precisions(dir: &Path, configure: impl Fn(&mut Command, &str)) -> JobOutput {
    write_inputs(dir);
    let on_cpu = run(dir, "cpu", |node| {
        node.args(["--device", "cpu"]);
    });
    assert!(on_cpu.status.contains("net runs on the CPU: cpu"), "{}", on_cpu.status);
    let full = run(dir, "full", |node| configure(node, "full"));
    assert_same_rows(&full, &on_cpu);
    assert!(
        !full.stderr.contains("float16") && !full.stderr.contains("using the CPU"),
        "{}",
        full.stderr
    );
    let half = run_in("half", dir, "half", |node| configure(node, "half"));
    assert_close_rows(&half, &on_cpu, 2e-2);
    half
}

#[test]
fn the_candidates_of_this_machine_give_the_rows_of_the_cpu() {
    let dir = tempfile::tempdir().unwrap();
    let half = check_both_precisions(dir.path(), |node, _| {
        node.args(["--device", "auto"]).env("DLC_BFLOAT16", "always");
    });
    assert!(half.stderr.contains("float16"), "{}", half.stderr);
}

#[test]
fn a_gpu_uses_float16_only_with_half_precision_and_only_if_that_is_faster() {
    for (half_speedup, decision) in [
        (8.0, "images/s per GPU); on 8 of your images, the worst cosine"),
        (0.25, "using float32, because float16 is not clearly faster"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let gpus = SimulatedGpus { image_seconds: 0.001, half_speedup, ..SimulatedGpus::ONE };
        let half = check_both_precisions(dir.path(), |node, name| {
            gpus.attach(node, &dir.path().join(format!("{name}-libraries")));
        });
        assert!(half.stderr.contains(decision), "{}", half.stderr);
    }
}

#[test]
fn a_job_on_webgpu_gives_the_rows_of_the_cpu() {
    let Some(lavapipe) = std::env::var_os("LAVAPIPE").map(PathBuf::from) else {
        return test_support::skipped(
            "set LAVAPIPE to an environment with conda-forge's mesa-lavapipe and libvulkan-loader",
        );
    };
    let dir = tempfile::tempdir().unwrap();
    let on_gpu = check_both_precisions(dir.path(), |node, _| {
        node.args(["--device", "webgpu"])
            .env("DLC_GPU_LIBRARIES", dlc_os::cache::installed_directory("gpu").unwrap())
            .env("LD_LIBRARY_PATH", lavapipe.join("lib"))
            .env(
                "VK_ICD_FILENAMES",
                lavapipe.join(format!("share/vulkan/icd.d/lvp_icd.{ARCH}.json")),
            )
            .env("ORT_WEBGPU_EP_ALLOW_SOFTWARE_ADAPTER", "1");
    });
    // ONNX Runtime's own record of which provider has each operator.
    let words =
        Vec::from_iter(on_gpu.status.rsplit_once("runs on WebGPU").unwrap().1.split(['(', ' ']));
    let of = words.iter().position(|word| *word == "of").unwrap();
    assert_eq!(words[of - 1], words[of + 1], "{}", on_gpu.status);
    assert!(on_gpu.stderr.contains("the GPU was"), "{}", on_gpu.stderr);
}

#[test]
fn batches_shrink_when_memory_runs_out_and_a_wrong_gpu_is_not_used() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_inputs(dir);
    let simulate = |name, gpus: SimulatedGpus| {
        run(dir, name, |node| gpus.attach(node, &dir.join(format!("{name}-libraries"))))
    };
    let on_cpu = run(dir, "cpu", |_| ());
    let small = SimulatedGpus { count: 3, batch_max: 8, roomy_runs: 16, ..SimulatedGpus::ONE };
    let small = simulate("small", small);
    assert_same_rows(&small, &on_cpu);
    assert!(small.status.contains("runs on CUDA, 3 x Simulated GPU ("), "{}", small.status);
    let wrong = simulate("wrong", SimulatedGpus { count: 2, factor: 0.5, ..SimulatedGpus::ONE });
    assert_same_rows(&wrong, &on_cpu);
    let reason = "using the CPU, because float32 on the GPU changes the rows";
    assert!(wrong.stderr.contains(reason), "{}", wrong.stderr);
}

#[test]
fn an_unsupported_gpu_is_named_and_the_others_are_used() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_inputs(dir);
    let gpus = SimulatedGpus { count: 3, old_count: 1, ..SimulatedGpus::ONE };
    let job = run(dir, "mixed", |node| gpus.attach(node, &dir.join("libraries")));
    assert!(job.status.contains("runs on CUDA, 2 x Simulated GPU ("), "{}", job.status);
    let log = fs::read_to_string(dir.join("mixed.log")).unwrap();
    assert!(log.contains("GPU 0, Simulated GPU, has compute capability 7.0"), "{log}");
}

#[test]
fn an_idle_model_is_unloaded_only_if_the_gpu_is_full() {
    for (free_bytes, is_kept) in [(80 << 30, true), (1 << 30, false)] {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        write_inputs(dir);
        save_model(dir.join("other.onnx"), columns(3, 4));
        let mut cluster = Cluster::without_models(dir);
        let gpus = SimulatedGpus { free_bytes, ..SimulatedGpus::ONE };
        start(&mut cluster, dir, "gpu", |node| gpus.attach(node, &dir.join("libraries")));
        cluster.wait_for_members(1);
        for model in ["net.onnx", "other.onnx"] {
            cluster.ok("gpu", &["infer", model, "./photos", "--task", "raw", "-o", "rows.jsonl"]);
        }
        let status = cluster.ok("gpu", &["status"]);
        assert_eq!(status.contains("net runs on CUDA"), is_kept, "{status}");
    }
}

#[test]
fn gpu_and_cpu_nodes_share_a_job() {
    // The GPU alone needs a minute, so even on a busy machine it leaves work for the CPU.
    const IMAGES: usize = 3_000;
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    fs::create_dir(dir.join("photos")).unwrap();
    for number in 0..IMAGES {
        fs::write(dir.join(format!("photos/{number}.png")), png(number % 4)).unwrap();
    }
    save_model(dir.join("net.onnx"), columns(3, 4));
    let mut cluster = Cluster::without_models(dir);
    let slow = SimulatedGpus { image_seconds: 0.02, batch_max: 4, ..SimulatedGpus::ONE };
    start(&mut cluster, dir, "gpu", |node| slow.attach(node, &dir.join("libraries")));
    cluster.wait_for_members(1);
    let job = cluster.json("gpu", &["infer", "net.onnx", "./photos", "4"])["job"].to_string();
    let count = |cluster: &Cluster| cluster.finished_queries("gpu")[0];
    test_support::wait_until("the GPU has rows", test_support::TIMEOUT, || count(&cluster) >= 20);
    cluster.ok("gpu", &["pause", &job]);
    let alone = cluster.json("gpu", &["job_stats"])["jobs"][0].take();
    let seconds = alone["count"].as_f64().unwrap() * slow.image_seconds;
    assert!(alone["stages"]["inference"].as_f64().unwrap() >= seconds, "{alone}");

    start(&mut cluster, dir, "cpu", |_| ());
    cluster.wait_for_members(2);
    let is_loaded = || cluster.ok("gpu", &["status"]).contains("net runs on the CPU: cpu");
    test_support::wait_until("both have the model", test_support::TIMEOUT, is_loaded);
    cluster.ok("gpu", &["resume", &job]);
    let ended = cluster.json("gpu", &["wait", &job]);
    assert_eq!(ended["count"], IMAGES);
    assert_eq!(ended["nodes"].as_array().unwrap().len(), 2, "{ended}");

    // The pages name the GPU, also once the job has ended.
    let device = ended["nodes"][1]["device"].as_str().unwrap();
    assert!(device.contains("GPU") && device.ends_with(", float32"), "{ended}");
    assert_eq!(ended["nodes"][0]["device"], "CPU, float32");
    let url = cluster.json("gpu", &["dashboard", &job])["url"].take();
    let Some(mut page) = test_support::Browser::open(url.as_str().unwrap(), 390) else {
        return test_support::skipped("chromium is not installed");
    };
    page.wait_for(&format!("nodes.innerText.includes('{device}\\nlimited by')"));
    page.check_accessibility("job on a GPU");
    page.click("#back");
    page.wait_for(&format!("/GPU \\d+ % busy/.test(load.innerText) && {}", says(device)));
    page.check_accessibility("node with a GPU");
}

#[test]
fn a_node_does_not_start_without_the_device_that_it_was_given() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::without_models(dir);
    let refusal = |device, gpus: Option<SimulatedGpus>| {
        let mut node = cluster.node_command("n1", &["--device", device]);
        gpus.inspect(|gpus| gpus.attach(&mut node, &dir.join(device.replace(':', "-"))));
        let output = node.output().unwrap();
        assert!(!output.status.success());
        String::from_utf8(output.stderr).unwrap()
    };
    let old_driver = SimulatedGpus { driver_version: 12_040, ..SimulatedGpus::ONE };
    let old_gpu = SimulatedGpus { old_count: 1, ..SimulatedGpus::ONE };
    for (device, gpus, reason) in [
        ("gpu", None, "expected auto, cpu, cuda, webgpu or cuda:N"),
        ("cuda", None, "libonnxruntime_providers_cuda.so"),
        ("webgpu", None, "cannot be found: run `make gpu-libraries PROVIDERS=webgpu`"),
        ("cuda:1", Some(SimulatedGpus::ONE), "GPU 1 does not exist, because 1 are visible"),
        ("cuda", Some(old_driver), "supports only CUDA 12.4: install driver 580"),
        ("cuda:0", Some(old_gpu), "has compute capability 7.0, for which"),
    ] {
        let error = refusal(device, gpus);
        assert!(error.contains(reason), "{error}");
    }
}

/// NVIDIA's real driver must start in the sandbox. The driver fails with error 304 if the sandbox
/// denies it something, and with error 100 if it only lacks a GPU.
#[test]
fn nvidias_own_driver_starts_in_the_sandbox() {
    let Some(driver) = std::env::var_os("LIBCUDA").filter(|path| !path.is_empty()) else {
        return test_support::skipped(
            "set LIBCUDA to libcuda.so.1 of conda-forge's cuda-compat-impl",
        );
    };
    if Path::new("/proc/driver/nvidia").exists() {
        return test_support::skipped("this machine has a GPU: run `make gpu-test`");
    }
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::without_models(dir.path());
    let mut node = cluster.node_command("n1", &[]);
    let libraries = dir.path().join("libraries");
    SimulatedGpus::ONE.attach(&mut node, &libraries);
    for name in ["cuda/libcuda.so", "cuda/libcuda.so.1"] {
        fs::remove_file(libraries.join(name)).unwrap();
    }
    std::os::unix::fs::symlink(driver, libraries.join("cuda/libcuda.so.1")).unwrap();
    // As root and without Landlock, the driver would create device files that make other nodes look
    // for a GPU.
    let calls = [
        libc::SYS_mknodat,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_mknod,
    ];
    let error = String::from_utf8(without(&mut node, &calls).output().unwrap().stderr).unwrap();
    assert!(error.contains("error 100"), "{error}");
    assert!(!Path::new("/dev/nvidiactl").exists());
}
