//! ONNX models as common exporters write them. Each test model outputs the mean of each colour
//! channel, so its predictions reveal which preprocessing was applied.

use std::path::Path;

use image::{Rgb, RgbImage};
use test_support::Cluster;
use test_support::onnx::{
    file, floats, graph, integer, integers, message, node, value, weights, with_metadata,
};

/// The RGB colour of the test image, whose left and right quarters are black.
const COLOUR: [f32; 3] = [204.0, 102.0, 51.0];
const NCHW: [i64; 4] = [-1, 3, 8, 8];
const NHWC: [i64; 4] = [-1, 8, 8, 3];

/// Builds a model that applies the operator and constant `first` to `x`, and reduces the result to
/// the channel means `m`. The nodes in `tail` compute further outputs from `m`.
fn model(
    input: Vec<u8>,
    axes: &[i64],
    first: (&str, f32),
    tail: &[Vec<u8>],
    outputs: &[Vec<u8>],
) -> Vec<u8> {
    let mean = [integers("axes", axes), integer("keepdims", 0)];
    let nodes = [
        node("Cast", &["x"], &["f"], &[integer("to", 1)]),
        node(first.0, &["f", "c"], &["s"], &[]),
        node("ReduceMean", &["s"], &["m"], &mean),
    ];
    let zero = weights("zero", 7, &[1], vec![0; 8]);
    let constants = [floats("c", &[], &[first.1]), floats("small", &[], &[0.01]), zero];
    file(graph(&[&nodes, tail].concat(), &constants, &[input], outputs))
}

/// A model whose logits are the channel means. `element_type` is an ONNX `TensorProto.DataType`.
fn channel_means(shape: [i64; 4], element_type: i64, first: (&str, f32)) -> Vec<u8> {
    let axes: &[i64] = if shape == NCHW { &[2, 3] } else { &[1, 2] };
    model(value("x", element_type, &shape), axes, first, &[], &[value("m", 1, &[-1, 3])])
}

fn exported_by_keras(file: Vec<u8>) -> Vec<u8> {
    [file, message([(2, "tf2onnx".into())])].concat()
}

/// A model as Azure Custom Vision exports it: its output is a sequence of maps.
fn custom_vision() -> Vec<u8> {
    let keys = message([
        (1, "classlabels_strings".into()),
        (20, 8.into()),
        (9, "b".into()),
        (9, "g".into()),
        (9, "r".into()),
    ]);
    let map =
        [node("ZipMap", &["p"], &["loss"], &[keys]), message([(7, "ai.onnx.ml".into())])].concat();
    let tail =
        [node("Mul", &["m", "small"], &["l"], &[]), node("Softmax", &["l"], &["p"], &[]), map];
    let file =
        model(value("x", 1, &NCHW), &[2, 3], ("Mul", 1.0), &tail, &[message([(1, "loss".into())])]);
    [file, message([(8, message([(1, "ai.onnx.ml".into()), (2, 1.into())]).into())])].concat()
}

/// A binary classifier: its only output is the operator `last` applied to the red mean.
fn single_output(last: &str) -> Vec<u8> {
    let tail = [
        node("Gather", &["m", "zero"], &["r"], &[integer("axis", 1)]),
        node(last, &["r"], &["y"], &[]),
    ];
    model(value("x", 1, &NCHW), &[2, 3], ("Div", 255.0), &tail, &[value("y", 1, &[-1, 1])])
}

fn disguised_softmax() -> Vec<u8> {
    let tail = [node("Softmax", &["m"], &["p"], &[]), node("Abs", &["p"], &["y"], &[])];
    model(value("x", 1, &NCHW), &[2, 3], ("Sub", 0.5), &tail, &[value("y", 1, &[-1, 3])])
}

fn softmax(logits: [f32; 3]) -> Vec<f32> {
    logits.map(|logit| logit.exp() / logits.map(f32::exp).iter().sum::<f32>()).into()
}

fn sigmoid(logit: f32) -> f32 {
    1.0 / (1.0 + (-logit).exp())
}

/// A model file, the files next to it, its labels, and the expected probability of each label.
type Case = (Vec<u8>, Vec<(&'static str, &'static str)>, &'static str, Vec<f32>);

fn cases() -> Vec<Case> {
    let unit = COLOUR.map(|level| level / 255.0);
    let identity = ("Mul", 1.0);
    // Resizing without a crop keeps the black half of the image.
    let squeezed = unit.map(|level| level / 2.0);
    let rgb = vec![("labels.txt", "r\ng\nb\n")];
    let imagenet =
        [(unit[0] - 0.485) / 0.229, (unit[1] - 0.456) / 0.224, (unit[2] - 0.406) / 0.225];
    let ultralytics =
        [("task", "classify"), ("imgsz", "[8, 8]"), ("names", "{0: 'r', 1: 'g', 2: 'b'}")];
    let newer =
        [("Image.BitmapPixelFormat", "Rgb8"), ("Image.NominalPixelRange", "Normalized_0_1")];
    let multi_label = r#"{"id2label": {"0": "r", "1": "g", "2": "b"}, "problem_type": "multi_label_classification"}"#;
    let timm = r#"{"label_names": ["r", "g", "b"], "pretrained_cfg": {"input_size": [3, 8, 8], "mean": [0, 0, 0], "std": [1, 1, 1]}}"#;
    let hub = r#"{"config": {"image_size": [8, 8], "scale": 0.00784314, "offset": -1.0}}"#;
    let binary = vec![1.0 - sigmoid(unit[0]), sigmoid(unit[0])];
    vec![
        (channel_means(NCHW, 1, identity), rgb.clone(), "r,g,b", softmax(imagenet)),
        (channel_means(NCHW, 1, identity), vec![("config.json", timm)], "r,g,b", softmax(unit)),
        (
            channel_means(NCHW, 1, identity),
            vec![("config.json", multi_label)],
            "r,g,b",
            imagenet.map(sigmoid).into(),
        ),
        (channel_means(NCHW, 1, ("Sub", 0.5)), rgb.clone(), "r,g,b", softmax(unit)),
        (
            with_metadata(channel_means(NCHW, 1, identity), &ultralytics),
            vec![],
            "r,g,b",
            softmax(unit),
        ),
        // Keras: channels first, its default channels last, uint8 and float16 input, and Keras
        // Hub.
        (
            exported_by_keras(channel_means(NCHW, 1, ("Mul", 1.0 / 255.0))),
            vec![],
            "0,1,2",
            softmax(squeezed),
        ),
        (
            exported_by_keras(channel_means(NHWC, 1, ("Div", 255.0))),
            vec![("labels.txt", "0 r\n1 g\n2 b")],
            "r,g,b",
            softmax(squeezed),
        ),
        (channel_means(NHWC, 2, ("Div", 255.0)), rgb.clone(), "r,g,b", softmax(squeezed)),
        (channel_means(NHWC, 10, identity), rgb.clone(), "r,g,b", softmax(squeezed)),
        (
            channel_means(NHWC, 1, identity),
            vec![("image_converter.json", hub)],
            "0,1,2",
            softmax(unit.map(|level| 2.0 * level)),
        ),
        (
            custom_vision(),
            vec![],
            "b,g,r",
            softmax([2, 1, 0].map(|channel| COLOUR[channel] / 200.0)),
        ),
        (with_metadata(channel_means(NCHW, 1, identity), &newer), rgb, "r,g,b", softmax(squeezed)),
        // Here only the warm-up shows that the output is a distribution.
        (disguised_softmax(), vec![], "0,1,2", softmax(unit)),
        (single_output("Identity"), vec![("labels.txt", "cat\ndog")], "cat,dog", binary.clone()),
        (single_output("Sigmoid"), vec![("labels.txt", "red")], "not red,red", binary),
    ]
}

fn write_case(directory: &Path, file: &[u8], side_files: &[(&str, &str)]) -> String {
    std::fs::create_dir(directory).unwrap();
    for (name, content) in side_files {
        std::fs::write(directory.join(name), content).unwrap();
    }
    std::fs::write(directory.join("model.onnx"), file).unwrap();
    directory.join("model.onnx").display().to_string()
}

#[test]
fn each_model_gets_the_preprocessing_and_labels_of_its_exporter() {
    let dir = tempfile::tempdir().unwrap();
    let pixel =
        |x, _| Rgb(COLOUR.map(|level| if (64..192).contains(&x) { level as u8 } else { 0 }));
    RgbImage::from_fn(256, 100, pixel).save(dir.path().join("image.png")).unwrap();
    let cluster = Cluster::with_nodes(dir.path(), 1);
    cluster.ok("n1", &["put", "image.png", "image.png"]);
    for (number, (file, side_files, labels, probabilities)) in cases().into_iter().enumerate() {
        let model_path = write_case(&dir.path().join(format!("case{number}")), &file, &side_files);
        let infer = ["infer", &model_path, "image.png", "--top", "3", "--out", "-"];
        // If nothing states the preprocessing, the refusal proposes what is usual for the exporter.
        let refusal = cluster.dlc("n1", &infer).stderr;
        if let Some(settings) = refusal.lines().find(|line| line.starts_with('{')) {
            let file = Path::new(&model_path).with_file_name("preprocessor_config.json");
            std::fs::write(file, settings).unwrap();
        }
        let row = cluster.json("n1", &infer);
        for (label, probability) in labels.split(',').zip(probabilities) {
            let mut found =
                row["top"].as_array().unwrap().iter().filter(|entry| entry["label"] == label);
            let found = found.next().and_then(|entry| entry["confidence"].as_f64()).unwrap_or(-1.0);
            assert!(
                (found as f32 - probability).abs() < 0.005,
                "case {number}: {label} should have probability {probability}: {row}"
            );
        }
    }
}
