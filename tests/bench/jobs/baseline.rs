//! The baseline without a cluster: classifies the same files on one thread per core, each with its
//! own instance of the model.

use std::fmt::Write;
use std::path::Path;
use std::time::Instant;

use dlc_inference::Engines;
use dlc_model::backend::Network;
use dlc_model::manifest::Manifest;
use dlc_model::outputs::rank;
use dlc_model::preprocess::prepare_into;
use rayon::{ThreadPool, ThreadPoolBuilder};
use test_support::models;

use crate::Workload;

pub struct Plain {
    manifest: Manifest,
    /// A backend runs on the thread pool that calls it. Each pool has one thread.
    lanes: Vec<(ThreadPool, Box<dyn Network>)>,
}

impl Plain {
    pub fn load(model: &str) -> Plain {
        let models = models::directory();
        let manifest =
            Manifest::read(&models.join(format!("{model}.toml"))).expect("a valid model");
        let weights = std::fs::read(models.join(&manifest.weights)).expect("the model's weights");
        let load = || Engines::new("cpu")?.start(&manifest, &weights, true);
        let start_lane = |_| {
            let pool = ThreadPoolBuilder::new().num_threads(1).build();
            let pool = pool.expect("build the thread pool");
            let network = pool.install(load).expect("a valid model");
            (pool, network)
        };
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let lanes = (0..cores).map(start_lane).collect();
        Plain { manifest, lanes }
    }

    /// Classifies the files in `dir` once per job of the workload. Returns queries per second.
    pub fn run(&self, workload: &Workload, folder: &Path, batch: usize) -> f64 {
        let names = (0..workload.count)
            .map(|number| format!("{}{number}.{}", workload.stem, workload.extension));
        let names: Vec<String> = names.collect();
        let start = Instant::now();
        std::thread::scope(|scope| {
            for (lane, (pool, network)) in self.lanes.iter().enumerate() {
                let batches = names.chunks(batch).skip(lane).step_by(self.lanes.len());
                let classify = move || {
                    for _ in 0..workload.jobs {
                        let rows = batches.clone();
                        let rows = rows.map(|names| self.classify(network.as_ref(), folder, names));
                        let rows: String = rows.collect();
                        std::fs::write(folder.join(format!("{lane}.csv")), rows)
                            .expect("write the file");
                    }
                };
                scope.spawn(|| pool.install(classify));
            }
        });
        (workload.count * workload.jobs) as f64 / start.elapsed().as_secs_f64()
    }

    /// Returns the CSV rows of one batch.
    fn classify(&self, network: &dyn Network, folder: &Path, names: &[String]) -> String {
        let mut input = Vec::with_capacity(names.len() * self.manifest.input.len());
        for name in names {
            let bytes = std::fs::read(folder.join(name)).expect("read the file");
            prepare_into(&bytes, &self.manifest, &mut input).expect("an image");
        }
        let answers = network.classify(&input, names.len()).expect("run inference");
        let mut rows = String::new();
        for (name, answer) in names.iter().zip(answers) {
            let (label, confidence) = rank(&answer).expect("finite logits")[0];
            let label = &self.manifest.labels[label];
            writeln!(rows, "{name},{label},{confidence:.6},").expect("a row");
        }
        rows
    }
}
