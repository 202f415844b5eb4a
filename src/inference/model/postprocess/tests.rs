//! Tests of the postprocessors, on handwritten tensors.

use std::num::NonZero;

use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::row::Row;
use ndarray::array;
use serde_json::{Value, json};

use super::classification::USUAL_TOP;
use super::classification::{accuracy, prediction};
use super::*;
use crate::linear::LinearHead;
use crate::tensor::{EMBEDDING, Elements, PROBABILITIES};

/// Returns a manifest with the labels `x` and `y`, in which `lines` of TOML are added or replaced.
fn manifest(lines: &str) -> Manifest {
    let defaults = r#"
        name = "net"
        architecture = "onnx"
        weights = "net.onnx"
        input = { channels = 1, height = 1, width = 1 }
        mean = [0.0]
        std = [1.0]
        labels = ["x", "y"]
    "#;
    let mut table: toml::Table = defaults.parse().expect("valid");
    table.extend(lines.parse::<toml::Table>().expect("valid"));
    Manifest::parse(table.to_string().as_bytes(), "net.toml").expect("valid")
}

/// Returns the row of an image of 200 x 100 pixels, without its `file`.
fn json_row(manifest: &Manifest, request: &OutputRequest, tensors: &[(&str, Tensor)]) -> Value {
    let spec = resolve(request, manifest).expect("a suitable request");
    let tensors = tensors.iter().map(|(name, tensor)| (name.to_string(), tensor.clone())).collect();
    let rows = postprocessor(&spec, manifest, None).rows(
        vec![tensors],
        &[Geometry::new(200, 100)],
        &StopSignal::default(),
    );
    let mut row = dlc_rows::row_json("", &rows[0], None, &schema(&spec)).expect("valid");
    row.as_object_mut().expect("an object").remove("file");
    row
}

fn matrix<const N: usize>(rows: &[[f32; N]]) -> Tensor {
    Tensor::new(vec![rows.len(), N], rows.as_flattened().into())
}

fn label_set() -> LabelSet {
    let weights = array![[10.0, 0.0], [0.0, 10.0], [0.0, 0.0]];
    let head = LinearHead { weights, biases: vec![0.0, 0.0, 4.0] };
    LabelSet { labels: ["a", "b", "c"].map(String::from).into(), head }
}

fn run(postprocessor: &dyn Postprocessor, name: &str, images: &[&[f32]]) -> Vec<Outcome> {
    let tensors = |values: &&[f32]| [(name.into(), Tensor::vector(values.to_vec()))].into();
    let geometry = vec![Geometry::new(1, 1); images.len()];
    postprocessor.rows(images.iter().map(tensors).collect(), &geometry, &StopSignal::default())
}

fn top_labels(outcome: &Outcome) -> String {
    let spec = OutputSpec { top: Some(USUAL_TOP), ..OutputSpec::default() };
    let row = dlc_rows::row_json("", outcome, None, &schema(&spec)).expect("valid");
    let ranks = row["top"].as_array().expect("a list").iter();
    Vec::from_iter(ranks.map(|rank| rank["label"].as_str().expect("a label"))).join(",")
}

#[test]
fn a_label_set_replaces_the_labels_of_the_model() {
    let spec = OutputSpec { top: Some(3), ..OutputSpec::default() };
    let manifest = manifest("");
    let labels = LabelSet::parse(&label_set().to_bytes()).expect("valid");
    let classification = Classification::new(&spec, &manifest, Some(&labels));
    let rows = run(&classification, EMBEDDING, &[&[0.6, 0.8], &[0.9, 0.1], &[-1.0, 0.0]]);
    assert_eq!(Vec::from_iter(rows.iter().map(top_labels)), ["b,a,c", "a,c,b", "c,b,a"]);
}

#[test]
fn an_embedding_of_another_length_gets_an_error() {
    let spec = OutputSpec { has_embedding: true, ..OutputSpec::default() };
    let manifest = manifest("");
    let labels = label_set();
    let classification = Classification::new(&spec, &manifest, Some(&labels));
    let images: [&[f32]; 4] = [&[1.0], &[0.0, 1.0], &[1.0, 0.0, 0.0], &[f32::NAN, 1.0]];
    let rows = run(&classification, EMBEDDING, &images);
    assert_eq!(Vec::from_iter(rows.iter().map(Outcome::is_error)), [true, false, true, true]);
    let error = rows[2].row().expect_err("too long");
    assert!(error.contains("has 3 dimensions") && error.contains("takes 2"), "{error}");
}

#[test]
fn scores_without_a_label_or_a_finite_value_are_errors() {
    let spec = OutputSpec::default();
    let manifest = manifest("");
    let images: [&[f32]; 4] = [&[0.25, 0.75], &[0.0, 0.0, 1.0], &[f32::NAN, 1.0], &[]];
    let rows = run(&Classification::new(&spec, &manifest, None), PROBABILITIES, &images);
    assert_eq!(prediction(&rows[0]), Ok(Some(("y".into(), 0.75))));
    assert!(rows[1..].iter().all(Outcome::is_error), "{rows:?}");
}

#[test]
fn accuracy_counts_error_rows_as_wrong_and_ignores_rows_without_truth() {
    let spec = OutputSpec::default();
    let rose = || classification::row(&spec, vec![("rose".into(), 0.5)], None);
    let rows = [
        (Some("rose"), rose()),
        (Some("tulip"), rose()),
        (Some("rose"), Outcome::Error("bad".into())),
        (None, rose()),
    ];
    let rows = rows.map(|(truth, outcome)| Row {
        kept: None,
        identity: None,
        index: 0,
        file: String::new(),
        truth: truth.map(String::from),
        outcome,
    });
    let Accuracy { correct, labelled, .. } = accuracy(&spec, &rows, &[]);
    assert_eq!((correct, labelled), (1, 3));
    assert_eq!(accuracy(&OutputSpec::embedding(), &rows, &[]), Accuracy::default());
}

#[test]
fn a_threshold_lists_all_labels_above_it_and_top_any_number() {
    let tagger = manifest("labels = []");
    let scores = Vec::from_iter((0..16u8).map(|class| f32::from(class) / 16.0));
    let listed = |top: Option<u32>, threshold| {
        let top = top.and_then(NonZero::new);
        let request = OutputRequest { top, threshold, ..OutputRequest::default() };
        let row = json_row(&tagger, &request, &[(PROBABILITIES, Tensor::vector(scores.clone()))]);
        assert_eq!(row["label"], "15");
        row["top"].as_array().expect("a list").len()
    };
    assert_eq!(listed(Some(12), None), 12);
    assert_eq!(listed(Some(u32::MAX), None), 16);
    assert_eq!(listed(None, Some(0.5)), 7);
    assert_eq!(listed(Some(3), Some(0.5)), 3);
    assert_eq!(listed(None, Some(0.99)), 0);
}

#[test]
fn an_embedding_is_exact_and_is_the_first_of_several_tokens() {
    let model = manifest("task = 'embedding'\noutputs = [{ name = 'e', role = 'embedding' }]");
    let embed = |tensor, normalize| {
        let request = OutputRequest { normalize, ..OutputRequest::default() };
        json_row(&model, &request, &[("e", tensor)])
    };
    let tokens = matrix(&[[3e7, -4e7], [1.0, 1.0]]);
    assert_eq!(embed(tokens.clone(), false), json!({ "error": null, "embedding": [3e7, -4e7] }));
    assert_eq!(embed(tokens, true)["embedding"], json!([0.6f32, -0.8f32]));
    assert_eq!(
        embed(Tensor::new(vec![2, 1, 1], vec![1.0, 2.0]), false)["embedding"],
        json!([1.0, 2.0])
    );
    assert!(embed(Tensor::new(vec![2, 2, 2], vec![0.0; 8]), false)["error"].is_string());
}

#[test]
fn raw_outputs_keep_their_shapes_and_types() {
    let model = manifest(
        "task = 'raw'
         outputs = [
             { name = 'age', shape = [1] },
             { name = 'points', shape = [-1, 2] },
             { name = 'error', shape = [2], integer = true },
         ]",
    );
    let ids = Tensor { shape: vec![2], elements: Elements::Integers(vec![1 << 40 | 1, -1]) };
    let row = |age, points| {
        let tensors =
            [("age", Tensor::vector(vec![age])), ("points", points), ("error", ids.clone())];
        json_row(&model, &OutputRequest::default(), &tensors)
    };
    let expected = json!({
        "age": 66.5, "error": null, "points": [[1.0, 2.0]], "output_error": [1i64 << 40 | 1, -1],
    });
    assert_eq!(row(66.5, matrix(&[[1.0, 2.0]])), expected);
    assert_eq!(row(1.0, matrix::<2>(&[]))["points"], json!([]));
    for age in [f32::NAN, f32::INFINITY] {
        assert!(row(age, matrix::<2>(&[]))["error"].is_string());
    }
    assert!(row(1.0, Tensor::new(vec![1 << 40, 0], vec![]))["error"].is_string());
}

#[test]
fn a_regression_has_all_its_digits_in_csv_and_no_embedding() {
    let model = manifest(
        "task = 'raw'
         outputs = [
             { name = 'file', shape = [1] },
             { name = 'output_file', shape = [1] },
             { name = 'features', shape = [8], role = 'embedding' },
         ]",
    );
    let spec = resolve(&OutputRequest::default(), &model).unwrap();
    let layout = dlc_rows::TableLayout::new(dlc_rows::TableFormat::Csv, schema(&spec)).unwrap();
    let key = dlc_types::model::ModelKey::new(model.name, dlc_types::Digest::of(b""));
    let mut table = dlc_rows::TableWriter::new(Vec::new(), layout, &key);
    let values = [3.2e-7, 66.25].map(dlc_rows::Value::Float);
    let outcome = dlc_rows::Record(values.into()).encode();
    let row = Row { index: 0, file: "a".into(), truth: None, kept: None, outcome, identity: None };
    table.write_row(&row).unwrap();
    let expected = "file,output_output_file,output_file,error\na,3.2e-7,66.25,\n";
    assert_eq!(String::from_utf8(table.finish().unwrap()).unwrap(), expected);
}

/// A detector whose input is 100 x 100 pixels, with the image in its rows 25 to 75.
fn yolo(detector: &str) -> Manifest {
    manifest(&format!(
        "task = 'detection'
         input = {{ channels = 1, height = 100, width = 100, fit = 'letterbox' }}
         outputs = [{{ name = 'boxes', role = 'boxes' }}]
         detector = {{ {detector} }}"
    ))
}

/// Returns each box as `LABEL CONFIDENCE [CORNERS]`, or the error.
fn boxes(model: &Manifest, threshold: Option<f32>, tensors: &[(&str, Tensor)]) -> Vec<String> {
    let row = json_row(model, &OutputRequest { threshold, ..OutputRequest::default() }, tensors);
    let describe = |found: &Value| {
        let corners = found["box"].as_array().unwrap().iter().map(|value| value.as_f64().unwrap());
        let corners = Vec::from_iter(corners.map(|value| value.round() as i32));
        let label = found["label"].as_str().unwrap();
        format!("{label} {:.2} {corners:?}", found["confidence"].as_f64().unwrap())
    };
    match row["boxes"].as_array() {
        Some(boxes) => boxes.iter().map(describe).collect(),
        None => vec![row["error"].to_string()],
    }
}

#[test]
fn a_box_in_a_region_is_clipped_to_it_and_has_the_pixels_of_the_image() {
    let model = yolo("layout = 'yolov8'");
    let spec = resolve(&OutputRequest::default(), &model).unwrap();
    let anchor = matrix(&[[10.0], [25.0], [10.0], [20.0], [0.9], [0.0]]);
    let region = Geometry { left: 1_000, top: 300, width: 200, height: 100 };
    let tensors = vec![[("boxes".into(), anchor)].into()];
    let rows = postprocessor(&spec, &model, None).rows(tensors, &[region], &StopSignal::default());
    let found = detection::of_row(&rows[0]).unwrap();
    assert_eq!(found.boxes[0].bounds, [1_010.0, 300.0, 1_030.0, 320.0]);
}

#[test]
fn each_yolo_layout_gives_the_same_boxes_in_image_pixels() {
    let expected =
        ["x 0.90 [80, 30, 120, 70]", "y 0.60 [80, 30, 120, 70]", "x 0.55 [0, 0, 20, 20]"];
    // The second anchor repeats the first, and the fourth reaches into the padding.
    let anchors = [
        [50.0, 50.0, 20.0, 20.0, 0.9, 0.0],
        [51.0, 50.0, 20.0, 20.0, 0.8, 0.0],
        [50.0, 50.0, 20.0, 20.0, 0.1, 0.6],
        [5.0, 25.0, 10.0, 20.0, 0.55, 0.0],
        [90.0, 50.0, 10.0, 10.0, 0.4, 0.0],
    ];
    let v8: [[f32; 5]; 6] = std::array::from_fn(|row| anchors.map(|anchor| anchor[row]));
    let v8 = [("boxes", matrix(&v8))];
    assert_eq!(boxes(&yolo("layout = 'yolov8', iou = 0.7"), None, &v8), expected);
    assert_eq!(boxes(&yolo("layout = 'yolov8', iou = 0.7"), Some(0.3), &v8).len(), 4);
    let across_classes = yolo("layout = 'yolov8', iou = 0.7, across_classes = true");
    assert_eq!(boxes(&across_classes, None, &v8), [expected[0], expected[2]]);
    let normalized = [("boxes", matrix(&[[0.5], [0.5], [0.2], [0.2], [0.9], [0.0]]))];
    assert!(
        boxes(&yolo("layout = 'yolov8', iou = 0.7"), None, &normalized)[0].contains("fractions")
    );
    let v5 = anchors.map(|[x, y, w, h, a, b]| [x, y, w, h, 0.9, a / 0.9, b / 0.9]);
    let v5 = [("boxes", matrix(&v5))];
    assert_eq!(boxes(&yolo("layout = 'yolov5', iou = 0.45"), None, &v5), expected);
    let final_boxes = matrix(&[
        [40.0, 40.0, 60.0, 60.0, 0.6, 1.0],
        [40.0, 40.0, 60.0, 60.0, 0.9, 0.0],
        [0.0, 15.0, 10.0, 35.0, 0.55, 0.0],
        [0.0, 0.0, 0.0, 0.0, 0.0, -1.0],
    ]);
    assert_eq!(
        boxes(&yolo("layout = 'end-to-end'"), Some(0.0), &[("boxes", final_boxes)]),
        expected
    );
}

#[test]
fn a_single_box_of_torchvision_is_mapped_back_through_each_step() {
    let model = manifest(
        "task = 'detection'
         input = { channels = 1, height = 40, width = 40, steps = [
             { window = { size = { longer = 1.0 } } },
             { resize = { to = [50, 50] }, window = { size = { pixels = [40, 40] } } },
         ] }
         outputs = [
             { name = 'boxes', role = 'boxes' },
             { name = 'scores', role = 'scores' },
             { name = 'labels', role = 'classes' },
         ]
         detector = { layout = 'torchvision' }",
    );
    let tensors = [
        ("boxes", Tensor::vector(vec![0.0, 10.0, 20.0, 30.0])),
        ("scores", Tensor::new(vec![], vec![0.9])),
        ("labels", Tensor { shape: vec![], elements: Elements::Integers(vec![1]) }),
    ];
    assert_eq!(boxes(&model, None, &tensors), ["y 0.90 [20, 10, 100, 90]"]);
}

#[test]
fn the_task_of_a_job_decides_how_logits_become_confidences() {
    use OutputKind::{Classification, MultiLabel};
    for (own, activation, task, expected) in [
        (Classification, "softmax", None, 0.62),
        (Classification, "softmax", Some(MultiLabel), 0.71),
        (MultiLabel, "sigmoid", None, 0.71),
        (MultiLabel, "sigmoid", Some(Classification), 0.62),
        (Classification, "none", Some(MultiLabel), 0.9),
    ] {
        let scores = format!("{{ name = 'y', role = 'scores', activation = '{activation}' }}");
        let model = manifest(&format!("task = '{own}'\noutputs = [{scores}]"));
        let request = OutputRequest { task, ..OutputRequest::default() };
        let row = json_row(&model, &request, &[("y", Tensor::vector(vec![0.4, 0.9]))]);
        let confidence = row["confidence"].as_f64().expect("a number");
        assert!((confidence - expected).abs() < 0.01, "{own} {task:?}: {confidence}");
    }
}

#[test]
fn classes_without_anchors_take_no_time() {
    let model = Manifest { labels: Vec::new(), ..yolo("layout = 'yolov8'") };
    let found = boxes(&model, None, &[("boxes", Tensor::new(vec![1 << 60, 0], vec![]))]);
    assert_eq!(found, [""; 0]);
}

#[test]
fn an_output_of_another_layout_is_an_error() {
    let error = |layout: &str, tensor| boxes(&yolo(layout), None, &[("boxes", tensor)]).concat();
    assert!(error("layout = 'yolov5'", matrix(&[[0.5; 6]])).contains("expects 2 outputs"));
    assert!(error("layout = 'yolov5'", matrix(&[[0.5; 2]])).contains("expects 2 outputs"));
    assert!(error("layout = 'yolov5'", matrix(&[[7.0; 7]])).contains("above 1"));
    assert!(error("layout = 'end-to-end'", matrix(&[[0.7; 6]])).contains("class 0.7"));
    assert!(error("layout = 'end-to-end'", matrix(&[[0.7; 7]])).contains("[boxes, 6]"));
    assert!(error("layout = 'yolov8'", Tensor::vector(vec![0.0; 6])).contains("a matrix"));
}

#[test]
fn detr_has_one_class_per_query_and_rt_detr_the_best_pairs() {
    let model = |layout: &str| {
        manifest(&format!(
            "task = 'detection'
             input = {{ channels = 1, height = 80, width = 133, fit = 'variable' }}
             outputs = [{{ name = 'logits', role = 'scores' }}, {{ name = 'boxes', role = 'boxes' }}]
             detector = {{ layout = '{layout}' }}"
        ))
    };
    let queries = ("boxes", matrix(&[[0.5, 0.5, 0.2, 0.2], [0.1, 0.1, 0.1, 0.1]]));
    let logits = ("logits", matrix(&[[0.0, 3.0, 0.0], [2.0, 0.0, 8.0]]));
    let found = boxes(&model("detr"), None, &[queries.clone(), logits]);
    assert_eq!(found, ["y 0.91 [80, 40, 120, 60]"]);
    let logits = ("logits", matrix(&[[2.0, 3.0], [1.0, -3.0]]));
    let found = boxes(&model("rt-detr"), None, &[queries, logits]);
    assert_eq!(found, ["y 0.95 [80, 40, 120, 60]", "x 0.88 [80, 40, 120, 60]"]);
}

#[test]
fn options_that_would_have_no_effect_or_mislabel_an_output_are_refused() {
    let classifier = manifest(
        "outputs = [
             { name = 'age', shape = [1], activation = 'sigmoid' },
             { name = 'species', shape = [2], activation = 'softmax', role = 'scores' },
             { name = 'mask', shape = [9, 512, 512] },
         ]",
    );
    let detector = yolo("layout = 'yolov8'");
    let none = OutputRequest::default;
    let select = |name: &str, task| OutputRequest { output: vec![name.into()], task, ..none() };
    assert_eq!(resolve(&select("age", None), &classifier).unwrap().kind, OutputKind::Raw);
    for (model, request, expected) in [
        (&classifier, select("age", Some(OutputKind::Classification)), "has 2 labels"),
        (&classifier, select("ages", None), "\"age\" [1], \"species\" [2]"),
        (&classifier, select("mask", None), "9.0 MiB per image"),
        (&classifier, select("mask", Some(OutputKind::Embedding)), "no such output for embedding"),
        (&classifier, OutputRequest { normalize: true, ..none() }, "--normalize"),
        (&classifier, OutputRequest { task: Some(OutputKind::Detection), ..none() }, "detection"),
        (&detector, OutputRequest { top: NonZero::new(3), ..none() }, "--top"),
        (&detector, OutputRequest { embeddings: true, ..none() }, "--embeddings"),
    ] {
        let error = resolve(&request, model).expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

/// Returns the error of an image of 4,000 x 3,000 pixels, for which a model has this one output.
fn error_of(
    model: &Manifest,
    request: &OutputRequest,
    output: Tensor,
    stop: &StopSignal,
) -> String {
    let spec = resolve(request, model).expect("a suitable request");
    let tensors = vec![[(model.outputs[0].name.clone(), output)].into()];
    let rows =
        postprocessor(&spec, model, None).rows(tensors, &[Geometry::new(4_000, 3_000)], stop);
    rows[0].row().err().unwrap_or("no error").into()
}

fn segmenter() -> Manifest {
    manifest("task = 'segmentation'\nlabels = []\noutputs = [{ name = 'y', role = 'map' }]")
}

fn filled(shape: &[usize], value: f32) -> Tensor {
    Tensor::new(shape.into(), vec![value; shape.iter().product()])
}

#[test]
fn a_mask_of_very_many_tied_classes_exceeds_its_time() {
    let tied = filled(&[1 << 16, 2, 2], 0.0);
    let error = error_of(&segmenter(), &OutputRequest::default(), tied, &StopSignal::default());
    assert_eq!(error, OutputError::TimeLimit.to_string());
}

#[test]
fn a_small_output_cannot_make_a_huge_row() {
    let unlabeled = |output: &str| manifest(&format!("labels = []\noutputs = [{output}]"));
    let classifier = unlabeled("{ name = 'y', role = 'scores', activation = 'none' }");
    let all_labels = OutputRequest { threshold: Some(0.5), ..OutputRequest::default() };
    let integers = Tensor { shape: vec![5 << 20], elements: Elements::Integers(vec![0; 5 << 20]) };
    let counter = manifest("task = 'raw'\noutputs = [{ name = 'y', integer = true }]");
    let boxes = Tensor::new(vec![500_000, 6], [0.0, 0.0, 9.0, 9.0, 0.9, 0.0].repeat(500_000));
    for (model, request, output) in [
        (classifier, all_labels, filled(&[1 << 20], 1.0)),
        (counter, OutputRequest::default(), integers),
        (yolo("layout = 'end-to-end'"), OutputRequest::default(), boxes),
    ] {
        let error = error_of(&model, &request, output, &StopSignal::default());
        assert_eq!(error, OutputError::MemoryLimit.to_string());
    }
}

#[test]
fn a_raised_signal_stops_a_postprocessor() {
    let stop = StopSignal::default();
    stop.raise();
    let error = error_of(&segmenter(), &OutputRequest::default(), filled(&[2, 2, 2], 0.0), &stop);
    assert_eq!(error, OutputError::Stopped.to_string());
}

/// Merges `count` boxes in a tiled image of 6,400 x 6,400 pixels, and returns how many remain.
/// `corners` maps the index of a box to its corners.
fn merge(count: u32, corners: impl Fn(f32) -> [f32; 4]) -> Result<usize, OutputError> {
    let tiling = dlc_types::job::Tiling { size: 100, overlap: 0 };
    let mut tiles = detection::tiles::Tiles::new(Geometry::new(6_400, 6_400), tiling);
    // The last region is the whole image.
    while tiles.remaining().len() > 1 {
        tiles.add(Vec::new());
    }
    let found = |number| detection::Detection {
        label: "x".into(),
        confidence: 0.9,
        detail: None,
        bounds: corners(number as f32),
        crop: None,
    };
    tiles.add((0..count).map(found).collect());
    Ok(tiles.merge(0.5, &StopSignal::default())?.boxes.len())
}

#[test]
fn merging_tiles_is_limited_only_where_boxes_crowd() {
    let lattice = |pitch: f32| {
        move |number: f32| {
            let x = pitch * (number % 300.0);
            let y = pitch * (number / 300.0).floor();
            [x, y, x + pitch / 2.0, y + pitch / 2.0]
        }
    };
    assert_eq!(merge(90_000, lattice(20.0)), Ok(90_000), "a forest is no attack");
    assert_eq!(merge(90_000, lattice(0.25)), Err(OutputError::TimeLimit));
    assert_eq!(merge(5_000, |_| [0.0, 0.0, 6_400.0, 6_400.0]), Err(OutputError::MemoryLimit));
}
