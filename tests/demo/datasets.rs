//! The demo's datasets and their ground-truth labels.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;
use test_support::digits::{Split, write_digits};
use test_support::models::has_pretrained_resnet;

/// Number of synthetic images to generate if the flowers dataset is not installed.
const SYNTHETIC_IMAGES: usize = 200;

/// A local directory of numbered images.
pub struct Dataset {
    pub model: &'static str,
    /// The dataset pattern, which matches its files both locally and in SDFS.
    pub name: &'static str,
    /// The label of each image, indexed by the number in its file name.
    pub labels: Vec<String>,
    /// The lowest acceptable accuracy, in percent. `None` for synthetic images and random weights,
    /// where accuracy is meaningless.
    pub accuracy_min: Option<f64>,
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
        println!("{name}: {expected} rows, each input exactly once");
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
        assert!(accuracy >= self.accuracy_min, "the accuracy on {name} is too low: {evaluation}");
    }
}

/// Writes the MNIST test set to `dir` as PNG files.
pub fn digits(dir: &Path) -> Result<Dataset> {
    let labels = write_digits(dir, Split::Test, 10_000).context("run `make data` first")?;
    Ok(Dataset {
        model: "lenet",
        name: "digit.png",
        labels: labels.iter().map(u8::to_string).collect(),
        accuracy_min: Some(98.9),
    })
}

/// Writes the test split of the flowers dataset to `dir` as JPEG files, or synthetic drawings if it
/// is not installed, with a `labels.csv` if the accuracy on them means something.
pub fn flowers(root: &Path, dir: &Path) -> Result<Dataset> {
    std::fs::create_dir_all(dir)?;
    let source = root.join("data/flowers");
    let mut labels = Vec::new();
    let mut add = |label: &str, bytes: &[u8]| {
        let path = dir.join(format!("flower{}.jpg", labels.len()));
        labels.push(label.to_string());
        std::fs::write(&path, bytes).with_context(|| path.display().to_string())
    };
    let has_photographs = source.is_dir();
    if has_photographs {
        for (label, bytes) in test_support::test_split(&source) {
            add(&label, &bytes)?;
        }
    } else {
        println!(
            "data/flowers is missing (run `make data-flowers`, or set FLOWERS=DIR):\nusing \
             synthetic drawings, which have no accuracy\n"
        );
        for index in 0..SYNTHETIC_IMAGES {
            let (label, bytes) = test_support::synthetic_flowers::draw_flower(index);
            add(label, &bytes)?;
        }
    }
    let accuracy_min = (has_photographs && has_pretrained_resnet()).then_some(92.0);
    if accuracy_min.is_some() {
        let row = |(index, label)| format!("flower{index}.jpg,{label}\n");
        let rows: String = labels.iter().enumerate().map(row).collect();
        std::fs::write(dir.join("labels.csv"), format!("file,label\n{rows}"))?;
    }
    Ok(Dataset { model: "resnet50", name: "flower.jpg", labels, accuracy_min })
}
