//! Tests of the ONNX Runtime backend, on small handwritten graphs and against Python.

mod rewrites;

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use dlc_image::Normalization;
use dlc_model::backend::BackendError;
use dlc_model::manifest::Fit;
use dlc_model::onnx;
use dlc_model::tensor::{Elements, InputTensor, Tensor};
use dlc_model::vector::top_k;
use dlc_model::weights::WeightsFile;
use dlc_os::memory::process_memory;
use test_support::onnx::{columns, external, file, floats, graph, integer, integers, node, value};

use super::cpu_session::{CpuSession, Threading};
use super::*;
use crate::runner::{Images, Load, Model as _, OutputBatch};

fn input(channels: u32, side: u32) -> InputSpec {
    let height = side;
    let width = side;
    InputSpec { channels, height, width, ..InputSpec::default() }
}

/// Returns an arbitrary normalization. The tests pass floats, which are not normalized.
fn any_normalization(input: &InputSpec) -> Normalization {
    let ones = vec![1.0; input.channels as usize];
    Normalization::new(input, &ones, &ones)
}

fn load(input: InputSpec, file: &[u8]) -> Result<CpuModel, BackendError> {
    load_file(input, WeightsFile::from_bytes(file).expect("created"))
}

fn load_file(input: InputSpec, weights: WeightsFile) -> Result<CpuModel, BackendError> {
    let normalization = any_normalization(&input);
    weights.digest().expect("readable");
    let mut model =
        CpuModel::start(Load { weights, measurements: None }, input, &normalization, None)?;
    model.check_batching();
    model.switch_to(Threading::PerImage)?;
    Ok(model)
}

/// Returns the output `name` for each of the images in `pixels`, which have the model's input size.
fn run(model: &CpuModel, pixels: &[f32], name: &str) -> Result<Vec<Tensor>, BackendError> {
    let InputSpec { height, width, .. } = model.input;
    let image = |values: &[f32]| InputTensor { height, width, values: values.into() }.into();
    let list = Vec::from_iter(pixels.chunks(model.input.len()).map(image));
    let normalization = &any_normalization(&model.input);
    let batches = model.run(Images { list: &list, normalization }, &[name])?;
    Ok(batches.iter().flat_map(OutputBatch::split).flatten().collect())
}

/// A model that returns the mean of each image, for an input of this `shape`.
fn mean(shape: [i64; 4]) -> Vec<u8> {
    let mean = [integers("axes", &[1, 2, 3]), integer("keepdims", 0)];
    let nodes = [node("ReduceMean", &["x"], &["mean"], &mean)];
    file(graph(&nodes, &[], &[value("x", 1, &shape)], &[value("mean", 1, &shape[..1])]))
}

#[test]
#[ignore = "needs downloads"]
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
                    run(&model, &images, "columns").expect("scores")
                })
                .collect::<Vec<_>>()
        };
        for batch in threads.expect("started").install(classify) {
            for (image, output) in batch.iter().enumerate() {
                let best = top_k(&output.clone().into_floats(), 5).expect("finite")[0].0;
                assert_eq!(best, image % side);
            }
        }
    }
}

#[test]
#[ignore = "needs downloads"]
fn a_fixed_batch_size_takes_any_number_of_images() {
    for batch_size in [1, 3, 16] {
        let model = load(input(1, 1), &mean([batch_size, 1, 1, 1])).expect("valid");
        for count in [1, 2, 3, 7, 40u8] {
            let pixels = Vec::from_iter((0..count).map(f32::from));
            let means = run(&model, &pixels, "mean").expect("means").into_iter();
            assert_eq!(Vec::from_iter(means.flat_map(Tensor::into_floats)), pixels);
        }
    }
}

#[test]
#[ignore = "needs downloads"]
fn only_a_model_that_mixes_its_images_gets_one_at_a_time() {
    for batch_size in [-1, 4] {
        let shape = [batch_size, 1, 2, 2];
        let subtract = |operator, axes: &[i64]| {
            let nodes = [
                node(operator, &["x"], &["level"], &[integers("axes", axes)]),
                node("Sub", &["x", "level"], &["y"], &[]),
            ];
            let graph = graph(&nodes, &[], &[value("x", 1, &shape)], &[value("y", 1, &shape)]);
            load(input(1, 2), &file(graph)).expect("valid")
        };
        let plain_images = Vec::from_iter((0..40u8).flat_map(|level| [f32::from(level); 4]));
        for operator in ["ReduceMax", "ReduceMin", "ReduceMean"] {
            let outputs = run(&subtract(operator, &[0, 2, 3]), &plain_images, "y").expect("runs");
            let mut values = outputs.into_iter().flat_map(Tensor::into_floats);
            assert!(values.all(|value| value == 0.0), "{operator} with a batch of {batch_size}");
        }
        if batch_size > 0 {
            assert_eq!(subtract("ReduceMean", &[2, 3]).measured.batch_size, 4);
        }
    }
}

#[test]
#[ignore = "needs downloads"]
fn the_memory_of_a_panorama_is_freed_after_its_run() {
    const WIDTH: u32 = 12_000;
    // Like attention, this model compares each column with every other column.
    let nodes = [
        node("Transpose", &["x"], &["columns"], &[integers("perm", &[0, 1, 3, 2])]),
        node("MatMul", &["columns", "x"], &["scores"], &[]),
        node("ReduceMax", &["scores"], &["y"], &[integers("axes", &[1, 2, 3])]),
    ];
    let inputs = [value("x", 1, &[-1, 1, -1, -1])];
    let file = file(graph(&nodes, &[], &inputs, &[value("y", 1, &[-1, 1, 1, 1])]));
    let input = InputSpec { fit: Fit::Variable, width: WIDTH, ..input(1, 4) };
    let model = load(input.clone(), &file).expect("valid");
    // An arena never frees its first block, which in a real model holds an early, small tensor.
    let small = [InputTensor { height: 4, width: 4, values: vec![1.0; 16] }.into()];
    let images = Images { list: &small, normalization: &any_normalization(&input) };
    model.run(images, &["y"]).expect("runs");
    let values = vec![1.0; input.len()];
    let list = [InputTensor { height: 4, width: WIDTH, values }.into()];
    let images = Images { list: &list, normalization: &any_normalization(&input) };

    let before = process_memory("VmRSS:");
    let outputs = model.run(images, &["y"]).expect("runs");
    assert_eq!(outputs[0].tensors_of(0).remove(0).into_floats(), [4.0]);
    let scores_bytes = u64::from(WIDTH).pow(2) * size_of::<f32>() as u64;
    let kept_bytes = process_memory("VmRSS:").saturating_sub(before);
    assert!(kept_bytes < scores_bytes / 2, "{kept_bytes} of {scores_bytes} bytes are kept");
}

#[test]
#[ignore = "needs downloads"]
fn images_of_different_sizes_share_a_round() {
    let input = InputSpec { fit: Fit::Variable, ..input(1, 3) };
    let model = load(input.clone(), &mean([-1, 1, -1, -1])).expect("valid");
    let list =
        [(2, 3, 1.0), (1, 1, 2.0), (3, 3, 3.0), (3, 1, 4.0)].map(|(height, width, value)| {
            InputTensor { height, width, values: vec![value; (height * width) as usize] }.into()
        });
    let images = Images { list: &list, normalization: &any_normalization(&input) };
    let means = model.run(images, &["mean"]).expect("means");
    let means = means.iter().flat_map(OutputBatch::split).flatten().flat_map(Tensor::into_floats);
    assert_eq!(Vec::from_iter(means), [1.0, 2.0, 3.0, 4.0]);
    assert!(load(input, &mean([-1, 1, 3, 3])).is_err(), "the graph has a fixed size");
}

#[test]
#[ignore = "needs downloads"]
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
        (
            simple(node("Relu", &["x"], &["y"], &[]), value("y", 1, &[1]), &[external_weights]),
            "/etc/shadow",
        ),
        (file(graph(&[sum], &[], &two, &[value("y", 1, &[1])])), "the inputs x, z"),
        (columns(3, 5), "[-1, 3, 5, 5]"),
        (columns(1, 2), "[-1, 1, 2, 2]"),
    ] {
        let error = load(input(3, 2), &file).map(drop).expect_err(reason).to_string();
        assert!(error.contains(reason) && !error.contains('\n'), "{reason}: {error}");
    }
}

#[test]
#[ignore = "needs downloads"]
fn any_output_is_returned_by_its_name() {
    // In ONNX, the data type 1 is float32, 7 is int64, and 10 is float16.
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
    let second = |name| run(&model, &pixels, name).expect("an output").remove(1);
    let map = |values: [f32; 4]| Tensor::new(vec![1, 2, 2], values.into());
    assert_eq!(second("map"), map([-4.0, -5.0, -6.0, -7.0]));
    assert_eq!(second("half"), map([4.0, 5.0, 6.0, 7.0]));
    assert_eq!(second("unbatched"), Tensor::new(vec![], vec![7.0]));
    assert_eq!(second("sizes").elements, Elements::Integers(vec![1, 1, 2, 2]));
    let error = run(&model, &pixels, "missing").expect_err("unknown").to_string();
    assert!(error.contains("\"missing\": use one of half, map, sizes, unbatched"), "{error}");
}

/// A model that adds 20,000 weights of 1 to each pixel. They are not packed, and they are too many
/// to stay in the graph.
fn offsets() -> Vec<u8> {
    let weights = floats("w", &[20_000], &[1.0; 20_000]);
    let nodes = [node("Add", &["x", "w"], &["y"], &[])];
    let outputs = [value("y", 1, &[-1, 1, 1, 20_000])];
    file(graph(&nodes, &[weights], &[value("x", 1, &[-1, 1, 1, 1])], &outputs))
}

#[test]
#[ignore = "needs downloads"]
fn damage_to_the_file_of_a_loaded_model_changes_no_result() {
    let content = offsets();
    let replica = tempfile::NamedTempFile::new().expect("created");
    std::fs::write(&replica, &content).expect("written");
    let weights = WeightsFile::open(replica.path()).expect("opened");
    let model = load_file(input(1, 1), weights).expect("valid");
    replica.as_file().write_all_at(&[0; 8], content.len() as u64 / 2).expect("written");

    let sums = run(&model, &[1.0], "y").expect("runs").remove(0).into_floats();
    assert!(sums.iter().all(|sum| *sum == 2.0));
    // A new session would have the damaged weights.
    let error = model.switch_to(Threading::IntraOp).expect_err("refused");
    assert!(error.to_string().contains("have digest"), "{error}");
    assert_eq!(run(&model, &[1.0], "y"), Err(error));
}

#[test]
#[ignore = "needs downloads"]
fn a_measured_model_loads_without_a_pass() {
    let measurements = load(input(1, 1), &offsets()).expect("valid").measurements();
    // Every pass of this model fails, because an image has too few values for its new shape.
    let shape = test_support::onnx::weights("shape", 7, &[1], 7_i64.to_le_bytes().into());
    let nodes = [node("Reshape", &["x", "shape"], &["y"], &[])];
    let inputs = [value("x", 1, &[-1, 1, 1, 1])];
    let failing = file(graph(&nodes, &[shape], &inputs, &[value("y", 1, &[7])]));
    assert!(load(input(1, 1), &failing).is_err());
    let load = Load { weights: WeightsFile::from_bytes(&failing).expect("created"), measurements };
    assert!(CpuModel::start(load, input(1, 1), &any_normalization(&input(1, 1)), None).is_ok());
}

#[test]
#[ignore = "needs downloads"]
fn a_session_is_replaced_only_after_many_unsuitable_rounds_in_a_row() {
    let threads = rayon::ThreadPoolBuilder::new().num_threads(2).build().expect("started");
    threads.install(|| {
        let weights = WeightsFile::from_bytes(&offsets()).expect("created");
        let session = CpuSession::start(&weights, &input(1, 1), Threading::PerImage);
        let mut session = session.expect("valid");
        // Each of these rounds has one image, and so wastes half of its time.
        session.record(Threading::IntraOp, Duration::from_secs(1), 1);
        assert!(!session.should_yield_to(Threading::IntraOp));
        session.record(Threading::IntraOp, Duration::from_secs(1_000), 1);
        assert!(session.should_yield_to(Threading::IntraOp));
        assert!(!session.should_yield_to(Threading::PerImage));
        session.record(Threading::PerImage, Duration::from_secs(1), 2);
        assert!(!session.should_yield_to(Threading::IntraOp));
    });
}

/// Returns the ONNX `file` with the external data in `directory` inlined.
fn inline_external_data(file: &[u8], directory: &Path) -> Vec<u8> {
    let read = |external: &onnx::ExternalData| {
        let data = std::fs::read(directory.join(&external.file)).expect("written");
        let from = &data[external.offset as usize..];
        from[..external.length.map_or(from.len(), |length| length as usize)].to_vec()
    };
    let chunks = onnx::inline_external_data::<onnx::OnnxError>(file, &mut |external| {
        Ok(read(external).len() as u64)
    });
    let Some(chunks) = chunks.expect("valid") else { return file.into() };
    let mut inlined = Vec::new();
    for chunk in chunks {
        match chunk {
            onnx::Chunk::Bytes(bytes) => inlined.extend(&*bytes),
            onnx::Chunk::External(external, _) => inlined.extend(read(&external)),
        }
    }
    inlined
}

/// Maximum absolute error of a logit.
const TOLERANCE: f32 = 1e-3;

#[test]
#[ignore = "needs downloads"]
fn logits_match_onnx_runtime_in_python() {
    let python = test_support::Reference::Models.program("python");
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
        let file = inline_external_data(&file, dir.path());
        let images = read_floats(path.with_extension("images"));
        let expected = read_floats(path.with_extension("logits"));
        // The file has three square images with three channels each.
        let side = (images.len() / 9).isqrt() as u32;
        let model = load(input(3, side), &file).expect("usable");
        let logits = &onnx::describe(&file).expect("valid").outputs[0].name;
        let actual = run(&model, &images, logits).expect("logits");
        let actual = Vec::from_iter(actual.into_iter().flat_map(Tensor::into_floats));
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
