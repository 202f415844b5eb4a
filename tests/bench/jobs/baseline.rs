//! The baseline without a cluster: classifies the same files on one thread per core, each with its
//! own instance of the model, in this process.

use std::fmt::Write;
use std::path::Path;
use std::time::Instant;

use dlc_image::prepare;
use dlc_inference::runner::{Images, Model as _};
use dlc_model::manifest::Manifest;
use dlc_model::tensor::PROBABILITIES;
use dlc_model::vector::top_k;
use dlc_torch::TorchModel;
use rayon::{ThreadPool, ThreadPoolBuilder};
use test_support::models;

use crate::throughput::Workload;

pub struct Baseline {
    manifest: Manifest,
    /// A backend runs on the thread pool that calls it. Each pool has one thread.
    workers: Vec<(ThreadPool, TorchModel)>,
}

impl Baseline {
    pub fn load(model: &str) -> Baseline {
        let models = models::directory();
        let manifest =
            Manifest::read(&models.join(format!("{model}.toml"))).expect("a valid model");
        let weights = std::fs::read(models.join(&manifest.weights)).expect("the model's weights");
        let load = || TorchModel::new(manifest.architecture, manifest.input, &weights, None);
        let start_worker = |_| {
            let pool = ThreadPoolBuilder::new().num_threads(1).build();
            let pool = pool.expect("build the thread pool");
            let backend = pool.install(load).expect("a valid model");
            (pool, backend)
        };
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let workers = (0..cores).map(start_worker).collect();
        Baseline { manifest, workers }
    }

    /// Classifies the files of the workload in `dir`. Returns queries per second.
    pub fn run(&self, workload: &Workload, dir: &Path, batch: usize) -> f64 {
        let names = (0..workload.count)
            .map(|number| format!("{}{number}.{}", workload.stem, workload.extension));
        let names: Vec<String> = names.collect();
        let start = Instant::now();
        std::thread::scope(|scope| {
            for (worker, (pool, backend)) in self.workers.iter().enumerate() {
                let batches = names.chunks(batch).skip(worker).step_by(self.workers.len());
                let classify = move || {
                    let rows = batches.map(|names| self.classify(backend, dir, names));
                    let rows: String = rows.collect();
                    std::fs::write(dir.join(format!("{worker}.csv")), rows)
                        .expect("write the file");
                };
                scope.spawn(|| pool.install(classify));
            }
        });
        workload.count as f64 / start.elapsed().as_secs_f64()
    }

    /// Returns the CSV rows of one batch.
    fn classify(&self, backend: &TorchModel, dir: &Path, names: &[String]) -> String {
        let preprocess = |name| {
            let bytes = std::fs::read(dir.join(name)).expect("read the file");
            prepare(&bytes, &self.manifest.input).expect("an image").0
        };
        let list = Vec::from_iter(names.iter().map(preprocess));
        let images = Images { list: &list, normalization: &self.manifest.normalization() };
        let outputs = backend.run(images, &[PROBABILITIES]).expect("run inference");
        let mut rows = String::new();
        for (name, output) in names.iter().zip(outputs) {
            let probabilities = output[PROBABILITIES].clone().into_floats();
            let (label, confidence) = top_k(&probabilities, 5).expect("finite")[0];
            let label = &self.manifest.labels[label];
            writeln!(rows, "{name},{label},{confidence:.6},").expect("a row");
        }
        rows
    }
}
