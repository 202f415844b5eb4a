//! Golden scripts of the crate `dlc-sink`, which show each change to the files of a table.
//!
//! The scripts are in `src/sink/scripts`. `WRITE_SCRIPTS=1 cargo test --release --test sim scripts`
//! writes them anew.

use dlc_protocol::parts::{DestinationFile, RunId, WriterActivity};
use dlc_protocol::source::listing::ListedFile;
use serde_json::Value;

use super::dataset::{Health, image, images};
use super::lone_writer::{Coordinator, Run};
use super::storage::MemoryStorage;

const STEPS_MAX: usize = 1_000;

/// A destination, and the text of all that has happened to it.
#[derive(Default)]
struct Script {
    storage: MemoryStorage,
    text: String,
    run_count: u64,
}

impl Script {
    fn comment(&mut self, text: &str) {
        self.text += "\n";
        for line in text.lines() {
            self.text += &format!("# {}\n", line.trim());
        }
    }

    /// Submits the next job, whose directory has these `files`.
    fn submit(&mut self, files: Vec<ListedFile>) -> Run {
        self.run_count += 1;
        Run::new(Coordinator::of_files(RunId(self.run_count), files))
    }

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
        let counts = ["rows", "computed", "unchanged", "stale", "removed"]
            .map(|name| format!("{} {name}", manifest[name]));
        self.text += &format!("    the manifest says: {}\n", counts.join(", "));
    }

    fn run_job(&mut self, files: Vec<ListedFile>) {
        let run = self.submit(files);
        self.complete(run);
    }

    /// Returns a script whose table has a result for each letter of `names` already.
    fn with_table(names: &str) -> Script {
        let mut script = Script::default();
        script.run_job(images(names));
        script.text = format!("# An earlier run has left the rows {}.\n", script.visible_rows());
        script
    }

    fn compare(self, name: &str) {
        let path = format!("{}/../../src/sink/scripts/{name}.txt", env!("CARGO_MANIFEST_DIR"));
        let actual = self.text.trim_start();
        if std::env::var_os("WRITE_SCRIPTS").is_some() {
            std::fs::write(&path, actual).expect("the script can be written");
        }
        let expected = std::fs::read_to_string(&path).expect("the script exists");
        assert!(actual == expected, "the steps differ from {path}. They are:\n{actual}");
    }
}

#[test]
fn a_first_run() {
    let mut script = Script::default();
    script.comment(
        "A job writes the rows of five images into an empty directory. Its writer takes the lease.
         Workers stage their parts under names that readers ignore, and the writer renames each part.",
    );
    script.run_job(images("abcde"));
    script.comment("The same job runs again. Nothing is computed, and no part changes.");
    script.run_job(images("abcde"));
    script.compare("first_run");
}

#[test]
fn a_changed_dataset() {
    let mut script = Script::with_table("abc");
    script.comment(
        "The image b was edited, c was deleted, and d is new. The new rows arrive before the old rows
         go, so a crash leaves too many rows and never too few. The result of c is saved first.",
    );
    script.run_job([images("ad"), vec![image("b", 1, Health::Good)]].concat());
    script.compare("changed_dataset");
}

#[test]
fn unreadable_inputs() {
    let mut script = Script::with_table("abc");
    script.comment(
        "The images b and c were edited. Now b cannot be read, which says nothing about the image, so
         b keeps its result as stale. The image c was read and is damaged, so c gets an error row.",
    );
    script.run_job(vec![
        image("a", 0, Health::Good),
        image("b", 1, Health::Denied),
        image("c", 1, Health::Bad),
    ]);
    script.compare("unreadable_inputs");
}

#[test]
fn a_dataset_that_shrinks() {
    let mut script = Script::with_table("abcdefghijklmn");
    script.comment(
        "Only a and b are left. That may be an accident, so all other results stay as stale.",
    );
    script.run_job(images("ab"));
    script.compare("shrinking_dataset");
}

#[test]
fn a_takeover() {
    let mut script = Script::default();
    script.comment("A job over five images begins, but its writer hangs after the first part.");
    let mut first = script.submit(images("abcde"));
    script.run_until(&mut first, |_, storage| !storage.rows().is_empty());

    script.comment("The coordinator appoints another writer, which takes the next lease.");
    let mut coordinator = first.coordinator.clone();
    coordinator.orders.generation += 1;
    script.complete(Run::new(coordinator));

    script.comment("The first writer wakes up. It has lost its lease, so readers see no change.");
    script.run_until(&mut first, |run, _| run.activity != WriterActivity::Working);
    script.compare("takeover");
}
