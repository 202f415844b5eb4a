//! Tests of the ONNX Runtime backend, on small handwritten graphs and against Python.

use std::process::Command;

use dlc_model::vector::top_k;
use test_support::onnx::{columns, external, file, graph, integer, integers, node, value};

use super::*;

fn input(channels: u32, side: u32) -> InputSpec {
    let height = side;
    let width = side;
    InputSpec { channels, height, width, ..InputSpec::default() }
}

fn load(input: InputSpec, file: &[u8]) -> Result<OrtBackend, BackendError> {
    OrtLoader::default().load(input, file, Digest::of(file))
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
                    let images = &images[..count];
                    model.run(images, ModelOutput::Probabilities).expect("probabilities")
                })
                .collect::<Vec<_>>()
        };
        for batch in threads.expect("started").install(classify) {
            for (image, output) in batch.iter().enumerate() {
                let best = top_k(&output.probabilities, 5).expect("finite")[0].0;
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
    let images = [[0.0, 2.0].repeat(6)];
    for (last, expected) in [
        (&["Relu"][..], [0.119, 0.881]),
        (&["Softmax"], [0.119, 0.881]),
        (&["Sigmoid"], [0.5, 0.881]),
        // Here only the output values show whether they are probabilities.
        (&["Softmax", "Abs"], [0.119, 0.881]),
        (&["Exp", "Log"], [0.119, 0.881]),
    ] {
        let model = load(input(3, 2), &model(last)).expect("valid");
        let outputs = model.run(&images, ModelOutput::Probabilities).expect("probabilities");
        let probabilities = &outputs[0].probabilities;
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
        let error = load(input(3, 2), &file).err().expect(reason).to_string();
        assert!(error.contains(reason) && !error.contains('\n'), "{reason}: {error}");
    }
}

#[test]
fn models_with_the_same_file_share_sessions() {
    let mut loader = OrtLoader::default();
    let file = columns(3, 2);
    let digest = Digest::of(&file);
    let first = loader.load(input(3, 2), &file, digest).expect("valid");
    let second = loader.load(input(3, 2), &file, digest).expect("valid");
    assert!(Arc::ptr_eq(&first.sessions, &second.sessions));
    let error = loader.load(input(3, 5), &file, digest).err().expect("another input size");
    assert!(matches!(error, BackendError::Signature(SignatureError::InputShape { .. })), "{error}");
    drop((first, second));
    assert_eq!(loader.loaded[&digest].strong_count(), 0);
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
        let images: Vec<InputTensor> = images.chunks(images.len() / 3).map(Vec::from).collect();
        let actual = model.compute(images.len(), copy_from(&images), ModelOutput::Probabilities);
        let actual =
            Vec::from_iter(actual.expect("logits").into_iter().flat_map(|it| it.probabilities));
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
