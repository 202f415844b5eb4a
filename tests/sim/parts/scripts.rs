//! Runs the [`goldenscript`] files in `src/data/tables/scripts`, which show each change to the
//! files of a table. [`Command`] describes their commands.
//!
//! `UPDATE_GOLDENFILES=1 cargo test --release --test sim scripts` writes their output anew.

use std::error::Error;

use dlc_types::parts::{DestinationFile, RunId, WriterActivity};
use serde_json::Value;

use super::dataset::{Health, image, images};
use super::lone_writer::{Coordinator, Run};
use super::storage::MemoryStorage;

const STEPS_MAX: usize = 1_000;

/// A command of a script. The output of a command in parentheses is left out.
#[derive(goldenscript::Command)]
enum Command {
    /// `submit NAMES [edited=NAMES] [denied=NAMES] [damaged=NAMES] [option=prune|append]` starts a
    /// job. Each letter is an image. The images after `NAMES` have a new revision.
    Submit {
        names: String,
        #[arg(key, optional)]
        edited: String,
        #[arg(key, optional)]
        denied: String,
        #[arg(key, optional)]
        damaged: String,
        #[arg(key, optional)]
        option: String,
    },
    /// `run` runs the job to its end, and prints the counts in its manifest.
    Run,
    /// `run_until_visible` runs the job until readers see a row.
    RunUntilVisible,
    /// `replace_writer` appoints another writer, and leaves the old writer hanging.
    ReplaceWriter,
    /// `wake_old_writer` lets the replaced writer go on, until it stops by itself.
    WakeOldWriter,
}

/// A destination, and the runs that write to it.
#[derive(Default)]
struct Script {
    storage: MemoryStorage,
    /// The output of the current command.
    text: String,
    run_count: u64,
    /// The unfinished runs. The newest writer is last.
    runs: Vec<Run>,
}

impl goldenscript::Runner for Script {
    type Command = Command;

    fn run(
        &mut self,
        command: &Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        match command {
            Command::Submit { names, edited, denied, damaged, option } => {
                let mut files = images(names);
                for (names, health) in
                    [(edited, Health::Good), (denied, Health::Denied), (damaged, Health::Bad)]
                {
                    files.extend(names.chars().map(|name| image(&name.to_string(), 1, health)));
                }
                self.run_count += 1;
                let mut coordinator = Coordinator::of_files(RunId(self.run_count), files);
                coordinator.orders.parts.is_pruning = option == "prune";
                coordinator.orders.parts.is_appending = option == "append";
                self.runs.push(Run::new(coordinator));
            }
            Command::Run => {
                let run = self.runs.pop().ok_or("no job runs")?;
                self.complete(run);
            }
            Command::RunUntilVisible => {
                let mut run = self.runs.pop().ok_or("no job runs")?;
                self.run_until(&mut run, |_, storage| !storage.rows().is_empty());
                self.runs.push(run);
            }
            Command::ReplaceWriter => {
                let mut coordinator = self.runs.last().ok_or("no job runs")?.coordinator.clone();
                coordinator.orders.generation += 1;
                self.runs.push(Run::new(coordinator));
            }
            Command::WakeOldWriter => {
                let mut run = self.runs.pop().ok_or("no writer was replaced")?;
                self.run_until(&mut run, |run, _| run.activity != WriterActivity::Working);
            }
        }
        Ok(std::mem::take(&mut self.text))
    }
}

impl Script {
    /// Records the steps of `run` until `is_done` holds.
    fn run_until(&mut self, run: &mut Run, is_done: impl Fn(&Run, &MemoryStorage) -> bool) {
        for _ in 0..STEPS_MAX {
            if is_done(run, &self.storage) {
                return;
            }
            let rows_before = self.visible_rows();
            run.coordinator.update_orders(&self.storage, run.staging_epoch);
            self.record_change("a worker");
            run.step_writer(&self.storage);
            self.record_change("the writer");
            if self.visible_rows() != rows_before {
                self.text += &format!("    readers see: {}\n", self.visible_rows());
            }
        }
        panic!("the writer is still {:?} after:\n{}", run.activity, self.text);
    }

    fn record_change(&mut self, actor: &str) {
        if let Some(change) = self.storage.take_change() {
            self.text += &format!("{actor} {change}\n");
        }
    }

    fn visible_rows(&self) -> String {
        let mut names = Vec::new();
        for row in self.storage.rows() {
            let mark = if row.outcome.is_error() { "(error)" } else { "" };
            names.push(format!("{}{mark}", row.file));
        }
        names.sort();
        names.join(" ")
    }

    /// Records the remaining steps of `run`, and the counts in its manifest.
    fn complete(&mut self, mut run: Run) {
        self.run_until(&mut run, |run, _| matches!(run.activity, WriterActivity::Closed(_)));
        let files = self.storage.files.read();
        let manifest: Value =
            serde_json::from_slice(&files[&DestinationFile::Manifest]).expect("a manifest is JSON");
        let counts = ["rows", "computed", "unchanged", "stale", "vanished", "removed"]
            .map(|name| format!("{} {name}", manifest[name]));
        self.text += &format!("    the manifest says: {}\n", counts.join(", "));
    }
}

#[test]
fn scripts() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../src/data/tables/scripts");
    for entry in std::fs::read_dir(directory).expect("the directory exists") {
        let path = entry.expect("the directory is readable").path();
        goldenscript::run(&mut Script::default(), path).expect("the script is valid");
    }
}
