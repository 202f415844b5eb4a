//! Compares our tensors with those of `transformers` and timm, for every processor class.
//!
//! It downloads the processor files of five models from the Hugging Face hub.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use dlc_model::manifest::Manifest;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::classes::CLASSES;
use super::*;
use crate::conflict::Source;

/// An input shape with three channels, and any batch size, height and width.
const DYNAMIC: [Option<u64>; 4] = [None, Some(3), None, None];
/// The maximum difference between a pixel value from dlc and from Python, on a scale of 0 to 255.
/// The two round differently when they resize.
const ERROR_MAX: f32 = 2.1;
const MEAN_ERROR_MAX: f32 = 0.35;

/// An entry of `cases.json`: see `tests/reference/processors.py`.
#[derive(Deserialize)]
struct Case {
    name: String,
    shapes: Vec<[u32; 3]>,
    is_refused: bool,
}

fn read_json<T: DeserializeOwned>(path: &Path) -> T {
    serde_json::from_slice(&std::fs::read(path).expect("written by the script")).expect("valid")
}

fn derive_manifest(case_directory: &Path) -> Result<Manifest, InputError> {
    let directory = ModelDirectory::locate(&case_directory.join("model.onnx")).unwrap();
    let timm = directory.read_json("config.json").unwrap()["pretrained_cfg"].clone();
    let source = read_processor_file(&directory).unwrap();
    let source = source.unwrap_or(Sourced { value: timm, source: Source::File("config.json") });
    let Preprocessing { input, mean, std, .. } = resolve_stated(&[source], &DYNAMIC)?;
    let manifest = json!({
        "name": "net", "architecture": "onnx", "weights": "net.onnx",
        "input": input, "mean": mean, "std": std,
    });
    Ok(serde_json::from_value(manifest).expect("a manifest"))
}

/// Returns the largest and the mean error in 8-bit levels.
fn measure_errors(actual: &[f32], expected: &[u8], std: &[f32]) -> [f32; 2] {
    let plane = actual.len() / std.len();
    let mut max = 0.0_f32;
    let mut sum = 0.0_f64;
    for (index, (actual, expected)) in actual.iter().zip(expected.as_chunks().0).enumerate() {
        let error = (actual - f32::from_ne_bytes(*expected)).abs() * std[index / plane] * 255.0;
        max = max.max(error);
        sum += f64::from(error);
    }
    [max, (sum / actual.len() as f64) as f32]
}

/// Returns how a case differs from Python, if it does.
fn find_difference(root: &Path, case: &Case) -> Option<String> {
    let directory = root.join("cases").join(&case.name);
    let manifest = match (derive_manifest(&directory), case.is_refused) {
        (Ok(manifest), false) => manifest,
        (Err(InputError::Preprocessing(_)), true) => return None,
        (Ok(_), true) => return Some("not refused".into()),
        (Err(error), _) => return Some(error.to_string()),
    };
    case.shapes.iter().enumerate().find_map(|(index, shape)| {
        let image = std::fs::read(root.join(format!("images/{index}.png"))).expect("written");
        let expected = std::fs::read(directory.join(format!("{index}.f32"))).expect("written");
        manifest.input.check().expect("a valid input");
        let tensor = manifest.preprocess(&image).expect("a valid image");
        if [3, tensor.height, tensor.width] != *shape {
            return Some(format!("{}x{} instead of {shape:?}", tensor.width, tensor.height));
        }
        let [max, mean] = measure_errors(&tensor.values, &expected, &manifest.std);
        let is_close = max <= ERROR_MAX && mean <= MEAN_ERROR_MAX;
        (!is_close).then(|| format!("image {index} differs by up to {max}, on average by {mean}"))
    })
}

/// Describes how dlc's tensor sizes for the processor `class` differ from Python's, if they do.
/// Each row is `[image width, image height, expected tensor width, expected tensor height]`.
fn find_size_difference(class: &str, rows: &[[u32; 4]]) -> Option<String> {
    let value = json!({ "image_processor_type": format!("{class}ImageProcessor") });
    let sources = [Sourced { value, source: Source::File(HUGGING_FACE_CONFIG) }];
    let input = resolve_stated(&sources, &DYNAMIC).unwrap().input;
    let sizes =
        rows.iter().map(|row| (row, dlc_image::Plan::new(&input, (row[0], row[1])).tensor_size()));
    let wrong: Vec<_> = sizes.filter(|(row, size)| *size != (row[2], row[3])).collect();
    let example = wrong.first()?;
    Some(format!("{class}: {} of {} sizes differ, as {example:?}", wrong.len(), rows.len()))
}

#[test]
#[ignore = "needs downloads"]
fn tensors_match_python() {
    let python = test_support::Reference::Models.program("python");
    let directory = tempfile::tempdir().expect("temporary directory");
    let root = directory.path();
    let status = Command::new(&python)
        .arg(test_support::root().join("tests/reference/processors.py"))
        .arg(root)
        .args(CLASSES.iter().map(|class| class.name))
        .status();
    assert!(status.expect("Python starts").success(), "{python:?}");
    let cases: Vec<Case> = read_json(&root.join("cases.json"));
    let sizes: BTreeMap<String, Vec<[u32; 4]>> = read_json(&root.join("sizes.json"));
    let refused = cases.iter().filter(|case| case.is_refused).count();
    println!("{} cases, of which {refused} must be refused", cases.len());
    assert!(cases.len() - refused > CLASSES.len() && !sizes.is_empty());
    let differences: Vec<String> = cases
        .iter()
        .filter_map(|case| Some(format!("{}: {}", case.name, find_difference(root, case)?)))
        .chain(sizes.iter().filter_map(|(class, rows)| find_size_difference(class, rows)))
        .collect();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
