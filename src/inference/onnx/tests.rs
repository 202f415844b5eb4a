//! Tests of the ONNX Runtime backend, on small handwritten graphs and against Python.

use std::process::Command;

use dlc_model::outputs::rank;
use test_support::onnx::{columns, external, file, graph, integer, integers, node, value};

use super::*;

fn input(channels: u32, side: u32) -> Input {
    let (height, width) = (side, side);
    Input { channels, height, width, ..Input::default() }
}

fn load(input: Input, file: &[u8]) -> Result<OnnxNetwork> {
    OnnxLoader::default().load(input, file, Digest::of(file))
}

#[test]
fn each_image_gets_its_own_answer_on_any_number_of_lanes() {
    let (side, count) = (4, 7);
    let mut images = vec![0.0; count * 3 * side * side];
    for image in 0..count {
        images[image * 3 * side * side + image % side] = 100.0;
    }
    for lanes in [1, 3] {
        let lanes = rayon::ThreadPoolBuilder::new().num_threads(lanes).build();
        let classify = || {
            let network = load(input(3, 4), &columns(3, 4)).expect("valid");
            (1..=count)
                .map(|count| {
                    let images = &images[..count * 3 * side * side];
                    network.classify(images, count).expect("probabilities")
                })
                .collect::<Vec<_>>()
        };
        for answers in lanes.expect("started").install(classify) {
            for (image, answer) in answers.iter().enumerate() {
                let best = rank(answer).expect("finite")[0].0;
                assert_eq!(best, image % side);
            }
        }
    }
}

#[test]
fn probabilities_stay_as_they_are() {
    // Computes the mean of each column, followed by the given operators.
    let network = |last: &[&str]| {
        let sums = [integers("axes", &[1, 2]), integer("keepdims", 0)];
        let mut nodes = vec![node("ReduceMean", &["x"], &["0"], &sums)];
        for (place, kind) in last.iter().enumerate() {
            let [from, to] = [place, place + 1].map(|name| name.to_string());
            nodes.push(node(kind, &[&from], &[&to], &[]));
        }
        let output = value(&last.len().to_string(), 1, &[1, 2]);
        file(graph(&nodes, &[], &[value("x", 1, &[1, 3, 2, 2])], &[output]))
    };
    let images = [0.0, 2.0].repeat(6);
    for (last, expected) in [
        (&["Relu"][..], [0.119, 0.881]),
        (&["Softmax"], [0.119, 0.881]),
        (&["Sigmoid"], [0.5, 0.881]),
        // Here only the output values show whether they are probabilities.
        (&["Softmax", "Abs"], [0.119, 0.881]),
        (&["Exp", "Log"], [0.119, 0.881]),
    ] {
        let network = load(input(3, 2), &network(last)).expect("valid");
        let answer = network.classify(&images, 1).expect("probabilities").concat();
        let error = answer.iter().zip(expected).map(|(a, b)| (a - b).abs());
        assert!(error.fold(0.0, f32::max) < 0.001, "{last:?}: {answer:?}");
    }
}

#[test]
fn files_that_cannot_be_used_are_refused_with_a_reason() {
    let simple = |node: Vec<u8>, output: Vec<u8>, extra: &[Vec<u8>]| {
        file(graph(&[node], extra, &[value("x", 1, &[-1, 3, 2, 2])], &[output]))
    };
    let same = |kind| simple(node(kind, &["x"], &["y"], &[]), value("y", 1, &[-1, 3, 2, 2]), &[]);
    let whole = columns(3, 2);
    let foreign = external("w", &[1], "/etc/shadow", 0);
    let two = [value("x", 1, &[-1, 3, 2, 2]), value("z", 1, &[1])];
    let sum = node("Add", &["x", "z"], &["y"], &[]);
    for (file, reason) in [
        (b"PK\x03\x04 a zip file".to_vec(), "not an ONNX file"),
        (whole[..whole.len() / 2].to_vec(), "not an ONNX file"),
        (same("Frobnicate"), "Frobnicate"),
        (same("Relu"), "instead of one float32 per label"),
        (simple(node("Relu", &["x"], &["y"], &[]), value("y", 1, &[1]), &[foreign]), "/etc/shadow"),
        (file(graph(&[sum], &[], &two, &[value("y", 1, &[1])])), "2 inputs"),
        (columns(3, 5), "[-1, 3, 5, 5]"),
        (columns(1, 2), "[-1, 1, 2, 2]"),
    ] {
        let error = load(input(3, 2), &file).err().expect(reason).to_string();
        assert!(error.contains(reason) && !error.contains('\n'), "{reason}: {error}");
    }
}

#[test]
fn networks_with_the_same_file_share_its_sessions() {
    let (mut loader, file) = (OnnxLoader::default(), columns(3, 2));
    let digest = Digest::of(&file);
    let first = loader.load(input(3, 2), &file, digest).expect("valid");
    let second = loader.load(input(3, 2), &file, digest).expect("valid");
    assert!(Arc::ptr_eq(&first.sessions, &second.sessions));
    drop((first, second));
    assert_eq!(loader.loaded[&digest].strong_count(), 0);
}

/// Maximum absolute error of a logit.
const TOLERANCE: f32 = 1e-3;

#[test]
fn logits_are_those_of_onnx_runtime_in_python() {
    let Some(python) = std::env::var_os("REFERENCE_PYTHON") else {
        test_support::skipped(
            "set REFERENCE_PYTHON to a Python with torch, torchvision, timm, onnx and onnxruntime",
        );
        return;
    };
    let dir = tempfile::tempdir().expect("temporary directory");
    let script = test_support::root().join("tests/reference/models.py");
    let status = Command::new(&python).arg(script).arg(dir.path()).status();
    assert!(status.expect("Python starts").success(), "{python:?}");
    let numbers = |path: std::path::PathBuf| -> Vec<f32> {
        let bytes = std::fs::read(path).expect("the script wrote it");
        let numbers = bytes.as_chunks::<4>().0.iter();
        numbers.map(|bytes| f32::from_le_bytes(*bytes)).collect()
    };
    let mut count = 0;
    for entry in std::fs::read_dir(dir.path()).expect("listed") {
        let path = entry.expect("an entry").path();
        if path.extension().is_none_or(|extension| extension != "onnx") {
            continue;
        }
        let file = std::fs::read(&path).expect("written");
        let mut read = |external: onnx::External| {
            let data = std::fs::read(dir.path().join(&external.file)).expect("written");
            let from = &data[external.offset as usize..];
            Ok(from[..external.length.map_or(from.len(), |it| it as usize)].to_vec())
        };
        let packed = onnx::pack(&file, &mut read).expect("valid");
        let file = packed.map_or_else(|| file.clone(), |parts| parts.concat());
        let images = numbers(path.with_extension("images"));
        let expected = numbers(path.with_extension("logits"));
        let side = (images.len() / 9).isqrt() as u32;
        let network = load(input(3, side), &file).expect("usable");
        let found = network.compute(&images, 3, Output::Answers).expect("logits").concat();
        assert!(found.iter().all(|logit| logit.is_finite()));
        let pairs = found.iter().zip(&expected);
        let difference = pairs.fold(0f32, |most, (a, b)| most.max((a - b).abs()));
        println!("{}: {difference:.1e}", path.display());
        assert!(
            found.len() == expected.len() && difference < TOLERANCE,
            "{}: {difference}",
            path.display()
        );
        count += 1;
    }
    assert!(count >= 40, "{count}");
}
