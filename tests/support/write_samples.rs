//! `write-samples DIR` generates the images of `data/samples` in DIR. It is run by `data/fetch.sh`.
//!
//! `lenet0.png`, `lenet1.png`, … are the MNIST test digits. `resnet0.jpg`, `resnet1.jpg`, … are the
//! test split of `data/flowers`, or generated drawings if that is missing. `labels.csv` has the
//! true labels. A drawing has none, because an accuracy on drawings would say nothing about the
//! model.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

use test_support::digits::{Split, read_digits};
use test_support::synthetic_flowers::draw_flower;
use test_support::{root, test_split};

const DIGITS: usize = 10_000;
const SYNTHETIC_FLOWERS: usize = 600;

/// The true label of an image, if it has one, and the bytes of its file.
type Sample = (Option<String>, Vec<u8>);

fn main() -> ExitCode {
    let Some(directory) = std::env::args_os().nth(1).map(PathBuf::from) else {
        eprintln!("usage: write-samples DIR");
        return ExitCode::from(2);
    };
    match write_samples(&directory) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: cannot write the samples to {}: {error}", directory.display());
            ExitCode::FAILURE
        }
    }
}

fn write_samples(directory: &Path) -> io::Result<()> {
    let mut labels = String::from("file,label\n");
    for (stem, extension, samples) in [("lenet", "png", digits()?), ("resnet", "jpg", flowers())] {
        for (index, (label, bytes)) in samples.iter().enumerate() {
            let name = format!("{stem}{index}.{extension}");
            fs::write(directory.join(&name), bytes)?;
            if let Some(label) = label {
                labels += &format!("{name},{label}\n");
            }
        }
    }
    fs::write(directory.join("labels.csv"), labels)
}

fn digits() -> io::Result<Vec<Sample>> {
    let digits = read_digits(Split::Test, DIGITS);
    let digits = digits.ok_or_else(|| io::Error::other("MNIST is missing: run `make data`"))?;
    Ok(digits.into_iter().map(|(label, bytes)| (Some(label.to_string()), bytes)).collect())
}

fn flowers() -> Vec<Sample> {
    let images = test_split(&root().join("data/flowers"));
    if !images.is_empty() {
        return interleave_classes(images);
    }
    eprintln!(
        "samples: data/flowers has no test images, so resnet*.jpg are generated drawings, without \
         true labels"
    );
    (0..SYNTHETIC_FLOWERS).map(draw_flower).map(|(_, bytes)| (None, bytes)).collect()
}

/// Interleaves the classes round-robin, so that any prefix is a balanced dataset.
fn interleave_classes(images: Vec<(String, Vec<u8>)>) -> Vec<Sample> {
    let mut seen: HashMap<String, usize> = HashMap::new();
    let mut ranked: Vec<(usize, Sample)> = Vec::new();
    for (label, bytes) in images {
        let rank = seen.entry(label.clone()).or_default();
        *rank += 1;
        ranked.push((*rank, (Some(label), bytes)));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, sample)| sample).collect()
}
