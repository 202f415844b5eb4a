//! `train`: produces the built-in weights on a single machine, without a cluster.

use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use dlc_os::terminal;
use dlc_torch::training;

/// Produce the built-in weights on a single machine, without a cluster
#[derive(Parser)]
#[command(name = "train", version)]
enum Command {
    /// Train LeNet on MNIST
    Lenet(training::TrainOptions),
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
    terminal::init_logging("warn");
    let Command::Lenet(options) = Command::parse();
    let started = Instant::now();
    let percent = 100.0 * training::train(&options)?;
    let seconds = started.elapsed().as_secs();
    println!("trained in {seconds} s: test accuracy {percent:.2} %");
    Ok(())
}
