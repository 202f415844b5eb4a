//! What dlc makes of all sources about an ONNX file together.

use std::fs;

use dlc_image::Plan;
use dlc_model::manifest::Filter;
use test_support::onnx::{
    file, floats, graph, integer, integers, message, node, value, weights, with_metadata,
};

use super::*;

const PROCESSOR: &str = "preprocessor_config.json";
const TIMM: &str = r#"{"pretrained_cfg": {"input_size": [3, 64, 64], "crop_pct": 1.0,
    "interpolation": "bicubic", "mean": [0.5, 0.5, 0.5], "std": [0.5, 0.5, 0.5]}}"#;
const TAGS: (&str, &str) = ("selected_tags.csv", "tag_id,name\n9,ant\n8,bee\n7,cat\n");
const ULTRALYTICS: [(&str, &str); 3] =
    [("task", "classify"), ("imgsz", "[64, 64]"), ("names", "{0: 'ant', 1: 'bee', 2: 'cat'}")];
const FIXED: [i64; 4] = [-1, 3, 64, 64];
const DYNAMIC: [i64; 4] = [-1, 3, -1, -1];
const CHANNELS_LAST: [i64; 4] = [-1, 64, 64, 3];

/// Returns a classifier of three classes that first applies these `steps` to its input.
fn model(shape: [i64; 4], steps: &[&str]) -> Vec<u8> {
    let mut nodes = Vec::new();
    let mut image = "x";
    for step in steps {
        let linear = message([(1, "mode".into()), (4, "linear".into())]);
        let (operator, inputs, attributes) = match *step {
            "scale" => ("Div", vec![image, "white"], vec![]),
            "center" => ("Sub", vec![image, "half"], vec![]),
            "spread" => ("Div", vec![image, "std"], vec![]),
            "shift" => ("Add", vec![image, "white"], vec![]),
            "caffe" => ("Sub", vec![image, "bgr_mean"], vec![]),
            "flip" => ("Gather", vec![image, "reversed"], vec![integer("axis", 1)]),
            "linear" => ("Resize", vec![image, "", "", "sizes"], vec![linear]),
            "nearest" => ("Resize", vec![image, "", "", "sizes"], vec![]),
            "crop" => ("Slice", vec![image, "starts", "ends", "axes"], vec![]),
            _ => panic!("unknown step {step}"),
        };
        nodes.push(node(operator, &inputs, &[step], &attributes));
        image = step;
    }
    nodes.push(node("ReduceMean", &[image], &["y"], &[integers("axes", &[2, 3])]));
    let list = |name, values: &[i64]| {
        let bytes = values.iter().flat_map(|value| value.to_le_bytes());
        weights(name, 7, &[values.len() as i64], bytes.collect())
    };
    let constants = [
        floats("white", &[], &[255.0]),
        floats("half", &[], &[0.5]),
        floats("std", &[3, 1, 1], &[0.229, 0.224, 0.225]),
        floats("bgr_mean", &[3, 1, 1], &[103.9, 116.8, 123.7]),
        list("reversed", &[2, 1, 0]),
        list("sizes", &[1, 3, 48, 48]),
        list("starts", &[4, 4]),
        list("ends", &[44, 44]),
        list("axes", &[2, 3]),
    ];
    file(graph(&nodes, &constants, &[value("x", 1, &shape)], &[value("y", 1, &[-1, 3])]))
}

fn import_for(
    request: &OutputRequest,
    model: &[u8],
    files: &[(&str, &str)],
) -> Result<Manifest, PrepareError> {
    let directory = tempfile::tempdir().unwrap();
    for (name, content) in files {
        fs::write(directory.path().join(name), content).unwrap();
    }
    let path = directory.path().join("model.onnx");
    fs::write(&path, model).unwrap();
    let manifest = prepare(&path, request)?.manifest;
    manifest.validate("model").unwrap();
    Ok(manifest)
}

#[track_caller]
fn import(model: &[u8], files: &[(&str, &str)]) -> Manifest {
    import_for(&OutputRequest::default(), model, files).unwrap()
}

/// Checks that the refusal names both `sources`, and that a manifest settles it.
#[track_caller]
fn assert_conflict(model: &[u8], files: &[(&str, &str)], sources: [&str; 2]) {
    let error = import_for(&OutputRequest::default(), model, files).expect_err("a refusal");
    let message = error.to_string();
    for part in ["contradict", sources[0], sources[1], "NAME.toml"] {
        assert!(message.contains(part), "no {part:?} in {message:?}");
    }
    let manifest = import(&self::model(FIXED, &[]), &[]);
    let text = String::from_utf8(manifest.to_bytes()).unwrap();
    assert_eq!(import(model, &[files, &[("model.toml", &text)]].concat()).mean, manifest.mean);
}

#[test]
fn settings_may_not_repeat_what_the_graph_does() {
    let cropping = r#"{"size": 48, "crop_size": 40}"#;
    for (shape, steps, file) in [
        (FIXED, &["scale"][..], ("config.json", TIMM)),
        (FIXED, &["scale"], (PROCESSOR, r#"{"do_normalize": false}"#)),
        (FIXED, &["center"], (PROCESSOR, r#"{"image_mean": 0.5, "image_std": 1}"#)),
        (FIXED, &["center"], (PROCESSOR, r#"{"do_rescale": false}"#)),
        (FIXED, &["spread"], ("config.json", TIMM)),
        (FIXED, &["flip"], (PROCESSOR, r#"{"do_flip_channel_order": true}"#)),
        (
            FIXED,
            &["caffe"],
            (PROCESSOR, r#"{"do_rescale": false, "do_flip_channel_order": false}"#),
        ),
        (FIXED, &["crop"], (PROCESSOR, r#"{"size": 40}"#)),
        (DYNAMIC, &["linear", "crop"], (PROCESSOR, cropping)),
        (DYNAMIC, &["linear"], (PROCESSOR, r#"{"size": 64}"#)),
    ] {
        assert_conflict(&model(shape, steps), &[file], [file.0, "the graph"]);
    }
    let yolo = with_metadata(model(FIXED, &["scale"]), &ULTRALYTICS);
    assert_conflict(&yolo, &[], ["Ultralytics", "the graph"]);
    // The shell creates this file for `models show model.onnx > model.toml`.
    assert_eq!(import(&yolo, &[("model.toml", "")]).std, [1.0 / 255.0; 3]);
}

#[test]
fn files_and_metadata_may_not_contradict_each_other() {
    let plain = model(DYNAMIC, &[]);
    for settings in [
        r#"{"size": 64}"#,
        r#"{"size": 96, "crop_pct": 1.0}"#,
        r#"{"size": 64, "crop_pct": 0.875}"#,
        r#"{"resample": 0}"#,
        r#"{"image_mean": [0.5, 0.5, 0.4], "image_std": 0.5}"#,
        r#"{"do_flip_channel_order": true}"#,
    ] {
        let files = [(PROCESSOR, settings), ("config.json", TIMM)];
        assert_conflict(&plain, &files, [PROCESSOR, " config.json"]);
    }
    let yolo = with_metadata(plain.clone(), &ULTRALYTICS);
    assert_conflict(&yolo, &[("config.json", TIMM)], ["config.json", "Ultralytics"]);
    let bgr = with_metadata(plain, &[("Image.BitmapPixelFormat", "Bgr8")]);
    assert_conflict(&bgr, &[("config.json", TIMM)], ["config.json", "Custom Vision"]);
    let files = [("config.json", TIMM), TAGS];
    assert_conflict(&model(CHANNELS_LAST, &[]), &files, ["config.json", TAGS.0]);
}

#[test]
fn sources_that_agree_complete_each_other() {
    let same = r#"{"size": {"shortest_edge": 64}, "crop_size": 64, "rescale_factor": 0.00784313,
        "image_mean": 1, "image_std": 1}"#;
    let manifest = import(&model(FIXED, &[]), &[(PROCESSOR, same), ("config.json", TIMM)]);
    assert_eq!(manifest.input.filter, Filter::Bicubic);

    // The size of Custom Vision is only usual, so a file may give another.
    let bgr = with_metadata(model(DYNAMIC, &["scale"]), &[("Image.BitmapPixelFormat", "Bgr8")]);
    let manifest = import(&bgr, &[(PROCESSOR, r#"{"size": 96}"#)]);
    assert_eq!((manifest.input.width, manifest.input.is_bgr), (96, true));
    assert_eq!(manifest.std, [1.0 / 255.0; 3]);

    // The file subtracts the mean, and the graph divides.
    let centered = r#"{"do_rescale": false, "image_mean": 127.5, "image_std": 1}"#;
    assert_eq!(import(&model(FIXED, &["scale"]), &[(PROCESSOR, centered)]).mean, [0.5; 3]);
    let cropping = r#"{"size": 56, "crop_size": 48}"#;
    assert_eq!(import(&model(DYNAMIC, &["linear"]), &[(PROCESSOR, cropping)]).input.width, 48);
}

#[test]
fn nothing_is_guessed_that_the_graph_does_itself() {
    let plan = |shape, steps| Plan::new(&import(&model(shape, steps), &[]).input, (300, 200));
    for (shape, steps, size) in [
        (DYNAMIC, &["nearest"][..], (300, 200)),
        (DYNAMIC, &["crop"], (300, 200)),
        (DYNAMIC, &["crop", "linear"], (300, 200)),
        (DYNAMIC, &["linear", "crop"], (48, 48)),
        (FIXED, &["crop"], (64, 64)),
        (FIXED, &["linear"], (64, 64)),
    ] {
        let plan = plan(shape, steps);
        assert_eq!(plan.tensor_size(), size, "{steps:?}");
        assert!(plan.image_extent().is_some(), "{steps:?}");
    }
    let rescaled = [(PROCESSOR, r#"{"do_rescale": true}"#)];
    assert_eq!(import(&model(FIXED, &["center"]), &rescaled).mean, [0.0; 3]);
    assert!(import(&model(FIXED, &["caffe"]), &[]).input.is_bgr);
    let unclear = import_for(&OutputRequest::default(), &model(FIXED, &["shift"]), &[]);
    assert!(matches!(unclear, Err(PrepareError::Input(InputError::UnclearRange))));
}

#[test]
fn a_file_may_rename_classes_but_not_reorder_them() {
    let yolo = with_metadata(model(FIXED, &[]), &ULTRALYTICS);
    let renamed = ("labels.txt", "emmet\nbee\nkitten");
    assert_eq!(import(&yolo, &[renamed]).labels, ["emmet", "bee", "kitten"]);
    let placeholders = ("config.json", r#"{"id2label": ["LABEL_0", "LABEL_1", "LABEL_2"]}"#);
    assert_eq!(import(&yolo, &[placeholders]).labels, ["ant", "bee", "cat"]);
    assert_eq!(import(&yolo, &[("labels.txt", "0\n1\n2")]).labels, ["0", "1", "2"]);

    let reordered = ("classes.txt", "bee\nant\ncat");
    assert_conflict(&yolo, &[renamed, reordered], ["classes.txt", "the ONNX metadata"]);
    let config = ("config.json", r#"{"id2label": {"0": "ant", "1": "bee", "2": "cat"}}"#);
    assert_conflict(&model(FIXED, &[]), &[config, reordered], ["config.json", "classes.txt"]);
    assert_conflict(&model(CHANNELS_LAST, &[]), &[TAGS, reordered], [TAGS.0, "classes.txt"]);

    let raw = OutputRequest { task: Some(OutputKind::Raw), ..OutputRequest::default() };
    assert!(import_for(&raw, &yolo, &[reordered]).unwrap().labels.is_empty());
}

#[test]
fn a_wd_tagger_gets_bgr_on_a_white_square() {
    let manifest = import(&model(CHANNELS_LAST, &[]), &[TAGS]);
    assert_eq!(manifest.task, OutputKind::MultiLabel);
    assert_eq!(manifest.labels, ["ant", "bee", "cat"]);
    assert!(manifest.input.is_bgr);
    assert_eq!(manifest.input.steps[0].window.unwrap().fill, [255.0; 3]);
    let extent = Plan::new(&manifest.input, (200, 100)).image_extent();
    assert_eq!(extent, Some([0.0..1.0, 0.25..0.75]));
    let other = import_for(&OutputRequest::default(), &model(FIXED, &[]), &[TAGS]);
    assert!(other.unwrap_err().to_string().contains(TAGS.0));
}

#[test]
fn a_list_of_another_length_does_not_name_the_classes_of_a_class_map() {
    let output = value("y", 7, &[1, 64, 64]);
    let classes = node("ArgMax", &["x"], &["y"], &[integer("axis", 1), integer("keepdims", 0)]);
    let semantic = file(graph(&[classes], &[], &[value("x", 1, &[1, 3, 64, 64])], &[output]));
    let semantic = with_metadata(semantic, &[("task", "semantic"), ULTRALYTICS[1], ULTRALYTICS[2]]);
    let shifted = ("labels.txt", "background\nant\nbee\ncat");
    assert_eq!(import(&semantic, &[shifted]).labels, ["ant", "bee", "cat"]);
}

#[test]
fn a_config_json_that_is_not_timms_states_nothing_and_a_hostile_one_causes_no_panic() {
    let handwritten = ("config.json", r#"{"architecture": "unet", "input_size": 512}"#);
    let manifest = import(&model(DYNAMIC, &[]), &[handwritten, (PROCESSOR, r#"{"size": 96}"#)]);
    assert_eq!(manifest.input.width, 96);
    let hostile = r#"{"pretrained_cfg": {"input_size": [3, 64, 96], "crop_pct": 1000}}"#;
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("config.json"), hostile).unwrap();
    let path = directory.path().join("model.onnx");
    fs::write(&path, model(DYNAMIC, &[])).unwrap();
    let prepared = prepare(&path, &OutputRequest::default());
    assert!(!prepared.is_ok_and(|prepared| prepared.manifest.validate("model").is_ok()));
}

#[test]
fn a_yolo_that_resizes_itself_gets_exactly_that_size_or_is_refused() {
    let yolo = |shape: [i64; 4], side: &str| {
        let sizes = [1_i64, 3, 64, 64].iter().flat_map(|size| size.to_le_bytes()).collect();
        let nodes = [
            node("Resize", &["x", "", "", "sizes"], &["resized"], &[]),
            node("Conv", &["resized", "w"], &["y"], &[]),
        ];
        let input = value("x", 1, &shape);
        let output = value("y", 1, &[-1, 7, 84]);
        let model = file(graph(&nodes, &[weights("sizes", 7, &[4], sizes)], &[input], &[output]));
        let size = format!("[{side}, {side}]");
        let metadata = [("task", "detect"), ("stride", "32"), ("imgsz", &size), ULTRALYTICS[2]];
        import_for(&OutputRequest::default(), &with_metadata(model, &metadata), &[])
    };
    let input = yolo(DYNAMIC, "64").unwrap().input;
    assert_eq!(Plan::new(&input, (128, 40)).tensor_size(), (64, 64));
    assert!(matches!(yolo([-1, 3, 128, 128], "128"), Err(PrepareError::BoxCoordinates)));
}
