//! `make bench-models`: inference time per image on our backends. ONNX models also run on ONNX
//! Runtime and OpenVINO as a script would use them: in one single-threaded Python process per core.
//!
//! All runners use the same weights. Their runs are interleaved, so that noise affects them
//! equally, and the median round is reported. `MODEL` may also be an ONNX file.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dlc_inference::{ModelLoader, torch};
use dlc_model::backend::{Backend, ModelOutput};
use dlc_model::manifest::{Architecture, Manifest};
use dlc_model::onnx;
use test_support::measurements::{env_number, env_numbers, median};
use test_support::{Process, models, root};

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
fn ours(backend: Box<dyn Backend>, manifest: &Manifest) -> Runner {
    let manifest = manifest.clone();
    Box::new(move |count, seconds| {
        let batch = batch(count, &manifest);
        let images: Vec<Vec<f32>> = batch.chunks(manifest.input.len()).map(Vec::from).collect();
        let classify = || backend.run(&images, ModelOutput::Probabilities).map(drop);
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
    let backend = ModelLoader::new("cpu")?.load_backend(manifest, &bytes)?;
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

fn main() -> Result<()> {
    // Start up as `node` does.
    dlc_inference::sandboxed::run_if_sandboxed();
    torch::reexec_with_library_env().ok();
    let only = std::env::args().nth(1);
    if let Some(file) = only.as_ref().filter(|only| only.ends_with(".onnx")) {
        return measure_onnx(Path::new(file));
    }
    let models = models::directory();
    for (model, counts, seconds) in [
        ("lenet", [1, 2, 4, 8, 16, 64, 256].as_slice(), 0.1),
        ("imagenet", [1, 2, 4, 8, 16].as_slice(), 0.5),
    ] {
        if only.as_ref().is_some_and(|only| only != model) {
            continue;
        }
        let manifest = Manifest::read(&models.join(format!("{model}.toml")))?;
        measure(&manifest, &models.join(&manifest.weights), counts, seconds)?;
    }
    if only.is_none_or(|only| only == "resnet18")
        && let Some(file) = models::resnet18_onnx()
    {
        measure_onnx(&file)?;
    }
    Ok(())
}

fn measure_onnx(file: &Path) -> Result<()> {
    measure(&manifest_for(file)?, file, &[1, 2, 4, 8, 16], 0.3)
}

/// Builds a manifest without labels for an ONNX file.
fn manifest_for(file: &Path) -> Result<Manifest> {
    let bytes = std::fs::read(file)?;
    let description = onnx::describe(&bytes)?;
    let size = description.input_shape.last().copied().flatten().unwrap_or(224);
    let text = format!(
        "name = \"user\"\narchitecture = \"onnx\"\nweights = \"user.onnx\"\ninput = {{ channels = \
         3, height = {size}, width = {size} }}\nmean = [0.0, 0.0, 0.0]\nstd = [1.0, 1.0, 1.0]\n"
    );
    Ok(Manifest::parse(text.as_bytes(), "user.toml")?)
}

/// Prints a table for one thread and one for two.
fn measure(manifest: &Manifest, weights: &Path, counts: &[usize], seconds: f64) -> Result<()> {
    let python = std::env::var_os("PEERS_PYTHON").filter(|path| !path.is_empty());
    let python = python.map(PathBuf::from);
    for threads in [1, 2] {
        let pool = rayon::ThreadPoolBuilder::new().num_threads(threads);
        pool.build()?.install(|| {
            let mut runners = runners(manifest, weights, python.as_deref(), threads)?;
            let model = &manifest.name;
            let size = manifest.input.height;
            println!("\n{model}, {size} x {size}, threads: {threads}");
            println!("milliseconds per image (and the ratio to ours)");
            let names = runners.iter().map(|(name, _)| format!("{name:>18}"));
            println!("batch{}", names.collect::<String>());
            for count in env_numbers("BATCHES", counts) {
                println!("{count:>5}{}", row(&mut runners, count, seconds)?);
            }
            Ok::<(), anyhow::Error>(())
        })?;
    }
    Ok(())
}

/// Returns the table row with each runner's time at a batch size of `count`.
fn row(runners: &mut [(&str, Runner)], count: usize, seconds: f64) -> Result<String> {
    let mut times = vec![Vec::new(); runners.len()];
    for _ in 0..env_number("ROUNDS", 7) {
        for ((_, run), times) in runners.iter_mut().zip(&mut times) {
            std::thread::sleep(PAUSE);
            times.push(run(count, seconds)?);
        }
    }
    let medians: Vec<f64> = times.into_iter().map(median).collect();
    let cells = medians.iter();
    let cells = cells.map(|time| format!("{time:>11.4} ({:.2})", time / medians[0]));
    Ok(cells.collect())
}
