//! Tests of the ONNX Runtime backend, on small handwritten graphs and against Python.

use std::process::Command;

use dlc_model::tensor::{PROBABILITIES, Tensor};
use dlc_model::vector::top_k;
use test_support::onnx::{columns, external, file, graph, integer, integers, node, value};

use super::*;

fn input(channels: u32, side: u32) -> InputSpec {
    let height = side;
    let width = side;
    InputSpec { channels, height, width, ..InputSpec::default() }
}

fn load(input: InputSpec, file: &[u8]) -> Result<OnnxModel, BackendError> {
    let mut model = OnnxModel::start(file, input)?;
    model.add_sessions(file)?;
    Ok(model)
}

#[test]
fn outputs_keep_input_order_with_any_thread_count() {
    let side = 4;
    let count = 7;
    let mut images = vec![vec![0.0; 3 * side * side]; count];
    for (index, image) in images.iter_mut().enumerate() {
        image[index % side] = 100.0;
    }
    for threads in [1, 3] {
        let threads = rayon::ThreadPoolBuilder::new().num_threads(threads).build();
        let classify = || {
            let model = load(input(3, 4), &columns(3, 4)).expect("valid");
            (1..=count)
                .map(|count| {
                    let images = images[..count].concat();
                    model.run(&images, &[PROBABILITIES]).expect("probabilities")
                })
                .collect::<Vec<_>>()
        };
        for batch in threads.expect("started").install(classify) {
            for (image, output) in batch.iter().enumerate() {
                let best = top_k(&output[PROBABILITIES].values, 5).expect("finite")[0].0;
                assert_eq!(best, image % side);
            }
        }
    }
}

#[test]
fn softmax_is_applied_only_to_logits() {
    // Computes the mean of each column, followed by the given operators.
    let model = |last: &[&str]| {
        let sums = [integers("axes", &[1, 2]), integer("keepdims", 0)];
        let mut nodes = vec![node("ReduceMean", &["x"], &["0"], &sums)];
        for (index, operator) in last.iter().enumerate() {
            let [from, to] = [index, index + 1].map(|name| name.to_string());
            nodes.push(node(operator, &[&from], &[&to], &[]));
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
        let model = load(input(3, 2), &model(last)).expect("valid");
        let outputs = model.run(&images, &[PROBABILITIES]).expect("probabilities");
        let probabilities = &outputs[0][PROBABILITIES].values;
        let error = probabilities.iter().zip(expected).map(|(a, b)| (a - b).abs());
        assert!(error.fold(0.0, f32::max) < 0.001, "{last:?}: {probabilities:?}");
    }
}

#[test]
fn unusable_files_are_rejected_with_a_reason() {
    let simple = |node: Vec<u8>, output: Vec<u8>, extra: &[Vec<u8>]| {
        file(graph(&[node], extra, &[value("x", 1, &[-1, 3, 2, 2])], &[output]))
    };
    let same =
        |operator| simple(node(operator, &["x"], &["y"], &[]), value("y", 1, &[-1, 3, 2, 2]), &[]);
    let valid = columns(3, 2);
    let external_weights = external("w", &[1], "/etc/shadow", 0);
    let two = [value("x", 1, &[-1, 3, 2, 2]), value("z", 1, &[1])];
    let sum = node("Add", &["x", "z"], &["y"], &[]);
    for (file, reason) in [
        (b"PK\x03\x04 a zip file".to_vec(), "not an ONNX file"),
        (valid[..valid.len() / 2].to_vec(), "not an ONNX file"),
        (same("Frobnicate"), "Frobnicate"),
        (same("Relu"), "instead of one float32 per label"),
        (
            simple(node("Relu", &["x"], &["y"], &[]), value("y", 1, &[1]), &[external_weights]),
            "/etc/shadow",
        ),
        (file(graph(&[sum], &[], &two, &[value("y", 1, &[1])])), "2 inputs"),
        (columns(3, 5), "[-1, 3, 5, 5]"),
        (columns(1, 2), "[-1, 1, 2, 2]"),
    ] {
        let classify = |model: OnnxModel| model.run(&[0.0; 12], &[PROBABILITIES]);
        let error = load(input(3, 2), &file).and_then(classify).expect_err(reason).to_string();
        assert!(error.contains(reason) && !error.contains('\n'), "{reason}: {error}");
    }
}

#[test]
fn any_float_output_is_returned_by_its_name() {
    let to_half = [integer("to", 10)];
    let nodes = [
        node("Neg", &["x"], &["map"], &[]),
        node("Cast", &["x"], &["half"], &to_half),
        node("ReduceMax", &["x"], &["unbatched"], &[integer("keepdims", 0)]),
        node("Shape", &["x"], &["sizes"], &[]),
    ];
    let shape = [-1, 1, 2, 2];
    let outputs = [
        value("map", 1, &shape),
        value("half", 10, &shape),
        value("unbatched", 1, &[]),
        value("sizes", 7, &[4]),
    ];
    let file = file(graph(&nodes, &[], &[value("x", 1, &shape)], &outputs));
    let model = load(input(1, 2), &file).expect("valid");
    let pixels = Vec::from_iter((0..40u8).map(f32::from));
    let second = |name| model.run(&pixels, &[name]).expect("a float output")[1][name].clone();
    let map = |values: [f32; 4]| Tensor { shape: vec![1, 2, 2], values: values.into() };
    assert_eq!(second("map"), map([-4.0, -5.0, -6.0, -7.0]));
    assert_eq!(second("half"), map([4.0, 5.0, 6.0, 7.0]));
    assert_eq!(second("unbatched"), Tensor { shape: vec![], values: vec![7.0] });
    for name in ["sizes", "missing"] {
        let error = model.run(&pixels, &[name]).expect_err(name).to_string();
        assert!(error.contains(name) && error.contains("map, half, unbatched"), "{error}");
    }
}

/// Maximum absolute error of a logit.
const TOLERANCE: f32 = 1e-3;

#[test]
fn logits_match_onnx_runtime_in_python() {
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
    let read_floats = |path: std::path::PathBuf| -> Vec<f32> {
        let bytes = std::fs::read(path).expect("the script wrote it");
        let read_floats = bytes.as_chunks::<4>().0.iter();
        read_floats.map(|bytes| f32::from_le_bytes(*bytes)).collect()
    };
    let mut count = 0;
    for entry in std::fs::read_dir(dir.path()).expect("listed") {
        let path = entry.expect("an entry").path();
        if path.extension().is_none_or(|extension| extension != "onnx") {
            continue;
        }
        let file = std::fs::read(&path).expect("written");
        let mut read = |external: onnx::ExternalData| {
            let data = std::fs::read(dir.path().join(&external.file)).expect("written");
            let from = &data[external.offset as usize..];
            Ok::<_, onnx::OnnxError>(
                from[..external.length.map_or(from.len(), |it| it as usize)].to_vec(),
            )
        };
        let inlined = onnx::inline_external_data(&file, &mut read).expect("valid");
        let file = inlined.map_or_else(|| file.clone(), |chunks| chunks.concat());
        let images = read_floats(path.with_extension("images"));
        let expected = read_floats(path.with_extension("logits"));
        let side = (images.len() / 9).isqrt() as u32;
        let model = load(input(3, side), &file).expect("usable");
        let logits = &model.outputs.find(PROBABILITIES).expect("scores").name;
        let actual = model.run(&images, &[logits]).expect("logits");
        let actual = Vec::from_iter(actual.iter().flat_map(|image| image[logits].values.clone()));
        assert!(actual.iter().all(|logit| logit.is_finite()));
        let pairs = actual.iter().zip(&expected);
        let difference = pairs.fold(0f32, |max, (a, b)| max.max((a - b).abs()));
        println!("{}: {difference:.1e}", path.display());
        assert!(
            actual.len() == expected.len() && difference < TOLERANCE,
            "{}: {difference}",
            path.display()
        );
        count += 1;
    }
    assert!(count >= 40, "{count}");
}
