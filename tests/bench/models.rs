//! `make bench-models`: inference time per image on our backends. ONNX models also run on ONNX
//! Runtime and OpenVINO as a script would use them: in one single-threaded Python process per core.
//!
//! All runners use the same weights. Their runs are interleaved, so that noise affects them
//! equally, and the median round is reported. `PARTS` selects from `lenet`, `resnet50` and
//! `resnet18`, and `BATCHES` and `THREADS` set the sizes. `MODEL` names an ONNX file to measure
//! instead.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dlc_inference::ModelLoader;
use dlc_model::backend::{Backend, BackendLoader as _};
use dlc_model::manifest::{Architecture, InputSpec, Manifest};
use dlc_model::onnx;
use dlc_model::tensor::InputTensor;
use test_support::measurements::{env_number, env_numbers, mark_as_trial, median, record};
use test_support::parts::run_parts;
use test_support::{Process, executable, models, root};

/// Pause before each run, because the other runners' thread pools spin for a while after their last
/// task.
const PAUSE: Duration = Duration::from_millis(30);
/// Time allowed for a Python process to start or to finish a run.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs batches of the given size for the given seconds. Returns the median milliseconds per image.
type Runner = Box<dyn FnMut(usize, f64) -> Result<f64>>;

/// Returns an input batch whose element `i` is `sin(i)`.
fn batch(count: usize, manifest: &Manifest) -> Vec<f32> {
    let length = count * manifest.input.len();
    (0..length).map(|i| (i as f64).sin() as f32).collect()
}

/// Calls `run` for `seconds`, and returns the median milliseconds per image of its `count`.
fn time(count: usize, seconds: f64, mut run: impl FnMut() -> Result<()>) -> Result<f64> {
    // Warm-up.
    run()?;
    let mut times = Vec::new();
    let start = Instant::now();
    while times.is_empty() || start.elapsed().as_secs_f64() < seconds {
        let call_start = Instant::now();
        run()?;
        times.push(call_start.elapsed().as_secs_f64());
    }
    Ok(1e3 * median(times) / count as f64)
}

/// Returns a runner for our backend, called as the inference thread calls it.
fn ours(backend: Arc<dyn Backend>, manifest: &Manifest) -> Runner {
    let manifest = manifest.clone();
    Box::new(move |count, seconds| {
        let batch = batch(count, &manifest);
        let InputSpec { height, width, .. } = manifest.input;
        let image = |values: &[f32]| InputTensor { height, width, values: values.into() }.into();
        let images = Vec::from_iter(batch.chunks(manifest.input.len()).map(image));
        let classify = || backend.run(&images, &[&manifest.outputs[0].name]).map(drop);
        time(count, seconds, || Ok(classify()?))
    })
}

/// Returns a runner for the Python library `name`, with one process per thread.
fn peer(python: &Path, name: &'static str, model_file: &Path, threads: usize) -> Result<Runner> {
    let start = |_| {
        let mut command = Command::new(python);
        command.arg(root().join("tests/bench/runtimes.py"));
        command.arg(name).arg(model_file);
        let process = Process::spawn(command).map_err(anyhow::Error::msg)?;
        let first = process.read_line(TIMEOUT);
        ensure!(first.as_deref() == Some("ready"), "{name} did not start");
        Ok(process)
    };
    let mut processes = (0..threads).map(start).collect::<Result<Vec<Process>>>()?;
    // The batch is split across the processes. With fewer images than processes, some stay idle.
    Ok(Box::new(move |count, seconds| {
        let active = processes.len().min(count);
        for (number, process) in processes[..active].iter_mut().enumerate() {
            let images_per_process = count / active + usize::from(number < count % active);
            process.write_line(&format!("{images_per_process} {seconds}"));
        }
        let mut rate = 0.0;
        for process in &processes[..active] {
            let line = process.read_line(TIMEOUT);
            let line = line.with_context(|| format!("{name} printed no time"))?;
            rate += 1.0 / line.parse::<f64>()?;
        }
        Ok(1.0 / rate)
    }))
}

/// Returns all runners for one model, ours first.
fn runners(
    manifest: &Manifest,
    weights: &Path,
    python: Option<&Path>,
    threads: usize,
) -> Result<Vec<(&'static str, Runner)>> {
    let bytes = std::fs::read(weights).with_context(|| weights.display().to_string())?;
    let programs = executable("torch-runner").with_file_name("");
    let backend = ModelLoader::new(dlc_model::backend::Device::Cpu, &programs)?
        .load(&mut manifest.clone(), &bytes)?;
    let mut runners = vec![("ours", ours(backend, manifest))];
    if manifest.architecture == Architecture::Onnx {
        for name in ["onnxruntime", "openvino"] {
            let python = python.context("PEERS_PYTHON is not set");
            match python.and_then(|python| peer(python, name, weights, threads)) {
                Ok(peer) => runners.push((name, peer)),
                Err(error) => println!("{name}: SKIPPED, {error:#}"),
            }
        }
    }
    Ok(runners)
}

fn main() -> ExitCode {
    // Start up as `node` does.
    dlc_inference::run_if_sandboxed();
    if let Some(file) = std::env::var_os("MODEL").filter(|file| !file.is_empty()) {
        mark_as_trial();
        measure_onnx("file", Path::new(&file));
        return ExitCode::SUCCESS;
    }
    run_parts(&[
        ("lenet", |_| measure_built_in("lenet", "lenet.toml", 0.1)),
        ("resnet50", |_| measure_built_in("resnet50", "imagenet.toml", 0.5)),
        ("resnet18", |_| {
            if let Some(file) = models::resnet18_onnx() {
                measure_onnx("resnet18", &file);
            }
        }),
    ])
}

fn measure_built_in(name: &str, manifest: &str, seconds: f64) {
    let models = models::directory();
    let manifest = Manifest::read(&models.join(manifest)).expect("a valid manifest");
    measure(name, &manifest, &models.join(&manifest.weights), seconds).expect("the model runs");
}

fn measure_onnx(name: &str, file: &Path) {
    let manifest = manifest_for(file).expect("an ONNX classifier");
    measure(name, &manifest, file, 0.3).expect("the model runs");
}

/// Builds a manifest without labels for an ONNX file.
fn manifest_for(file: &Path) -> Result<Manifest> {
    let bytes = std::fs::read(file)?;
    let description = onnx::describe(&bytes)?;
    let size = description.input_shape.last().copied().flatten().unwrap_or(224);
    let output = &description.outputs[0].name;
    let text = format!(
        "name = \"user\"\narchitecture = \"onnx\"\nweights = \"user.onnx\"\ninput = {{ channels = \
         3, height = {size}, width = {size} }}\nmean = [0.0, 0.0, 0.0]\nstd = [1.0, 1.0, 1.0]\n\
         task = \"raw\"\noutputs = [{{ name = {output:?} }}]\n"
    );
    Ok(Manifest::parse(text.as_bytes(), "user.toml")?)
}

/// Records the time of each runner at each batch size, on all cores.
fn measure(model: &str, manifest: &Manifest, weights: &Path, seconds: f64) -> Result<()> {
    let python = std::env::var_os("PEERS_PYTHON").filter(|path| !path.is_empty());
    let python = python.map(PathBuf::from);
    let threads = env_number("THREADS", std::thread::available_parallelism()?.get());
    let pool = rayon::ThreadPoolBuilder::new().num_threads(threads).build()?;
    pool.install(|| {
        let mut runners = runners(manifest, weights, python.as_deref(), threads)?;
        for count in env_numbers("BATCHES", &[1, 8]) {
            let times = median_times(&mut runners, count, seconds)?;
            for ((runner, _), time) in runners.iter().zip(times) {
                record(&format!("models.{model}.batch-{count}.{runner}"), time, "ms");
            }
        }
        Ok(())
    })
}

/// Returns each runner's milliseconds per image at a batch size of `count`.
fn median_times(runners: &mut [(&str, Runner)], count: usize, seconds: f64) -> Result<Vec<f64>> {
    let mut times = vec![Vec::new(); runners.len()];
    for _ in 0..env_number("ROUNDS", 7) {
        for ((_, run), times) in runners.iter_mut().zip(&mut times) {
            std::thread::sleep(PAUSE);
            times.push(run(count, seconds)?);
        }
    }
    Ok(times.into_iter().map(median).collect())
}
