//! The demo's datasets and their ground-truth labels.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;
use test_support::digits::{Split, write_digits};
use test_support::models::has_pretrained_resnet;
use test_support::synthetic_flowers::draw_flower;

/// The smallest number of flowers. The job must outlast the comparison of the rates, so that the
/// failure hits it. A smaller dataset is repeated.
const FLOWERS_MIN: usize = 400;

/// A local directory of numbered images.
pub struct Dataset {
    pub model: &'static str,
    /// The dataset pattern, which matches its files both locally and in SDFS.
    pub name: &'static str,
    /// The label of each image, indexed by the number in its file name.
    pub labels: Vec<String>,
    /// The lowest acceptable accuracy, in percent. An error says why the dataset gets no true
    /// labels, and so has no accuracy.
    pub accuracy_min: Result<f64, &'static str>,
}

impl Dataset {
    /// Asserts that a job has exactly one successful row per input. Returns how many are correct.
    pub fn check_rows(&self, rows: &BTreeMap<String, Result<String, String>>) -> usize {
        let name = self.name;
        let expected = self.labels.len();
        let actual = rows.len();
        assert!(actual == expected, "{name}: {actual} rows for {expected} inputs");
        let mut correct = 0;
        for (index, label) in self.labels.iter().enumerate() {
            let input = name.replace('.', &format!("{index}."));
            match rows.get(&input) {
                Some(Ok(actual)) => correct += usize::from(actual == label),
                other => panic!("{input}: expected a label, got {other:?}"),
            }
        }
        correct
    }

    /// Asserts that the `--json` object of `evaluate` covers every input, agrees with the count of
    /// [`Dataset::check_rows`], and reaches the minimum accuracy.
    pub fn check_evaluation(&self, evaluation: &Value, correct: usize) {
        let name = self.name;
        let total = self.labels.len();
        assert!(
            evaluation["correct"] == correct && evaluation["labelled"] == total,
            "{name}: {correct} of {total} rows are correct, but `evaluate` says {evaluation}"
        );
        let accuracy = evaluation["accuracy"].as_f64().map(|ratio| 100.0 * ratio);
        assert!(
            accuracy >= self.accuracy_min.ok(),
            "the accuracy on {name} is too low: {evaluation}"
        );
    }
}

/// Writes the MNIST test set to `dir` as PNG files.
pub fn digits(dir: &Path) -> Result<Dataset> {
    let labels = write_digits(dir, Split::Test, 10_000).context("run `make data` first")?;
    Ok(Dataset {
        model: "lenet",
        name: "digit.png",
        labels: labels.iter().map(u8::to_string).collect(),
        accuracy_min: Ok(98.9),
    })
}

/// Writes the test split of the flowers dataset to `dir` as JPEG files, or synthetic drawings if it
/// is not installed, with a `labels.csv` if the accuracy on them means something.
pub fn flowers(root: &Path, dir: &Path) -> Result<Dataset> {
    std::fs::create_dir_all(dir)?;
    let mut images = test_support::test_split(&root.join("data/flowers"));
    let mut accuracy_min = Ok(92.0);
    if images.is_empty() {
        accuracy_min = Err("its flowers are drawings (`make data-flowers` gets photographs)");
        let drawings = (0..FLOWERS_MIN).map(draw_flower);
        images = drawings.map(|(label, bytes)| (label.to_string(), bytes)).collect();
    } else if !has_pretrained_resnet() {
        accuracy_min = Err("its weights are random (`make models` gets the real weights)");
    }
    let mut labels = Vec::new();
    for (label, bytes) in images.iter().cycle().take(images.len().max(FLOWERS_MIN)) {
        let path = dir.join(format!("flower{}.jpg", labels.len()));
        std::fs::write(&path, bytes).with_context(|| path.display().to_string())?;
        labels.push(label.clone());
    }
    if accuracy_min.is_ok() {
        let row = |(index, label)| format!("flower{index}.jpg,{label}\n");
        let rows: String = labels.iter().enumerate().map(row).collect();
        std::fs::write(dir.join("labels.csv"), format!("file,label\n{rows}"))?;
    }
    Ok(Dataset { model: "resnet50", name: "flower.jpg", labels, accuracy_min })
}
