//! `train`: makes the project's own weights on one machine, without a cluster.

mod label_embeddings;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use dlc_inference::torch::restart_with_settings;
use dlc_inference::training;
use dlc_util::terminal;

/// Train networks on one machine, without a cluster
#[derive(Parser)]
#[command(name = "train", version)]
enum Command {
    /// Train LeNet on MNIST
    Lenet(training::Recipe),
    /// Compute the numbers of the words in everyday.txt again, after a change
    Words {
        /// Folder of everyday.txt and the network for texts
        #[arg(long, default_value = "models")]
        models: PathBuf,
    },
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("train: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> anyhow::Result<()> {
    terminal::start_log("warn");
    let command = Command::parse();
    if let Err(error) = restart_with_settings() {
        eprintln!("computing will be slower: {error}");
    }
    match command {
        Command::Lenet(recipe) => {
            let started = Instant::now();
            let percent = 100.0 * training::train(&recipe)?;
            let seconds = started.elapsed().as_secs();
            println!("trained in {seconds} s: {percent:.2} % of the test images are right");
        }
        Command::Words { models } => {
            let count = label_embeddings::write(&models)?;
            println!("{}: {count} words", models.display());
        }
    }
    Ok(())
}
