//! `train`: produces the built-in weights on a single machine, without a cluster.

mod label_embeddings;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use dlc_torch::training;
use dlc_util::terminal;

/// Produce the built-in weights on a single machine, without a cluster
#[derive(Parser)]
#[command(name = "train", version)]
enum Command {
    /// Train LeNet on MNIST
    Lenet(training::TrainOptions),
    /// Recompute the zero-shot calibration and the head for default-labels.txt
    EmbedLabels {
        /// The output of `dlc classify --embeddings --out FILE.jsonl data/scenes`
        scenes: PathBuf,
        /// Directory that contains default-labels.txt and the text encoder
        #[arg(long, default_value = "models")]
        models: PathBuf,
    },
}

fn main() -> ExitCode {
    dlc_inference::run_if_sandboxed();
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("train: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> anyhow::Result<()> {
    terminal::init_logging("warn");
    let command = Command::parse();
    match command {
        Command::Lenet(options) => {
            let started = Instant::now();
            let percent = 100.0 * training::train(&options)?;
            let seconds = started.elapsed().as_secs();
            println!("trained in {seconds} s: test accuracy {percent:.2} %");
        }
        Command::EmbedLabels { scenes, models } => {
            let count = label_embeddings::write(&models, &scenes)?;
            println!("{}: embedded {count} labels", models.display());
        }
    }
    Ok(())
}
