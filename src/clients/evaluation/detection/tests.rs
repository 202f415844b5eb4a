use std::process::Command;

use dlc_model::postprocess::detection::Detection;
use serde_json::{Value, json};

use super::*;

/// A row's file name and boxes. The boxes are `None` for an error row.
type TestRow = (String, Option<Vec<Detection>>);

fn parse(file: &Value) -> Result<Annotations, AnnotationsProblem> {
    Annotations::parse(file.to_string().as_bytes())
}

fn found(label: &str, confidence: f32, corners: [u16; 4]) -> Detection {
    Detection {
        label: label.into(),
        confidence,
        detail: None,
        bounds: corners.map(f32::from),
        crop: None,
    }
}

fn evaluate(annotations: &Value, rows: Vec<TestRow>) -> Comparison {
    let annotations = parse(annotations).unwrap();
    let mut evaluator = Evaluator::new(&annotations, CONFIDENT);
    rows.iter().for_each(|(file, _)| evaluator.pairing.record(file));
    for (file, boxes) in rows {
        let outcome = match boxes {
            Some(boxes) => detection::row(Detections { width: 400, height: 400, boxes }),
            None => dlc_types::outcome::Outcome::Error("corrupt".into()),
        };
        let row = Row { index: 0, file, truth: None, kept: None, identity: None, outcome };
        evaluator.add(row.image(), sorted_detections(&row).as_ref());
    }
    evaluator.finish(&crate::tests::summary(0))
}

/// `expected` is as `evaluate` in tests/reference/detection.py returns it.
#[track_caller]
fn assert_agrees(comparison: &Comparison, expected: &Value) {
    let Metrics { map, map50, map75, small, medium, large } = comparison.metrics;
    let metrics = [map, map50, map75, small, medium, large].into_iter().enumerate();
    let metrics = metrics.map(|(index, ours)| (ours, &expected["metrics"][index]));
    let classes = comparison.classes.iter();
    let classes = classes.map(|class| (class.ap, &expected["classes"][&class.label]));
    assert_eq!(classes.len(), expected["classes"].as_object().unwrap().len());
    for (ours, theirs) in metrics.chain(classes) {
        let difference = ours.unwrap_or(-1.0) - theirs.as_f64().unwrap_or(-1.0);
        assert!(difference.abs() < 1e-9, "{ours:?} is not {theirs}: {:?}", comparison.metrics);
    }
}

/// Evaluates an example with a crowd annotation, equal confidences in two images, an IoU and an
/// area that each equal a COCO threshold, a mask smaller than its box, an error row, and a correct
/// detection beyond COCO's limit of 100 per image and class.
fn example() -> Comparison {
    let truth = |image: u8, category: u8, bbox: [u16; 4], area: u16, is_crowd: u8| {
        json!({
            "image_id": image, "category_id": category, "bbox": bbox, "area": area,
            "iscrowd": is_crowd,
        })
    };
    let annotations = json!({
        "images": [
            { "id": 7, "file_name": "a.jpg" },
            { "id": 3, "file_name": "b.jpg" },
            { "id": 4, "file_name": "broken.jpg" },
        ],
        "categories": [{ "id": 1, "name": "cat" }, { "id": 5, "name": "dog" }],
        "annotations": [
            truth(7, 1, [0, 0, 100, 100], 10_000, 0),
            truth(7, 1, [200, 0, 40, 40], 900, 0),
            truth(7, 1, [0, 200, 200, 100], 20_000, 1),
            truth(7, 5, [300, 300, 32, 32], 1024, 0),
            truth(3, 1, [10, 10, 50, 50], 2500, 0),
            truth(3, 5, [100, 100, 20, 20], 400, 0),
            truth(4, 5, [0, 0, 120, 120], 14_400, 0),
        ],
    });
    let first = vec![
        found("cat", 0.875, [10, 210, 50, 250]),
        found("cat", 0.875, [60, 210, 100, 250]),
        found("cat", 0.75, [0, 0, 100, 75]),
        found("cat", 0.5, [0, 0, 100, 100]),
        found("cat", 0.25, [200, 0, 240, 36]),
        found("dog", 0.5, [300, 300, 332, 330]),
    ];
    let mut second = vec![
        found("cat", 0.75, [300, 300, 350, 350]),
        found("cat", 0.625, [10, 10, 60, 40]),
        found("dog", 0.125, [100, 100, 120, 120]),
    ];
    second.extend(vec![found("dog", 0.375, [0, 0, 9, 9]); 100]);
    let rows = [("a.jpg", Some(first)), ("b.jpg", Some(second)), ("broken.jpg", None)];
    evaluate(&annotations, rows.map(|(file, boxes)| (file.into(), boxes)).into())
}

#[test]
fn the_metrics_are_those_of_pycocotools() {
    let expected = json!({
        "metrics": [0.3369801980, 0.4904290429, 0.3178217822, 0.6772277228, 0.525, 0.5],
        "classes": { "cat": 0.3709900990, "dog": 0.3029702970 },
    });
    let comparison = example();
    assert_agrees(&comparison, &expected);
    assert_eq!(Vec::from_iter(comparison.classes.iter().map(|class| class.support)), [3, 3]);
    assert_eq!(comparison.mismatches.errors, Tally { count: 1, example: "broken.jpg".into() });
}

#[test]
fn the_gallery_judges_only_confident_boxes() {
    use BoxKind::{Correct, Crowd, Detected, Found, Missed, Wrong};
    let kinds = |image: &DrawnImage| Vec::from_iter(image.boxes.iter().map(|drawn| drawn.kind));
    let first = vec![Detected, Detected, Correct, Wrong, Correct, Found, Missed, Crowd, Found];
    let second = vec![Wrong, Correct, Found, Missed];
    assert_eq!(Vec::from_iter(example().gallery.images.iter().map(kinds)), [first, second]);
}

#[test]
fn the_gallery_is_bounded_and_begins_with_the_worst_image() {
    let name = |id| format!("{id}.jpg");
    let images = Vec::from_iter((0..100).map(|id| json!({ "id": id, "file_name": name(id) })));
    let categories = json!([{ "id": 0, "name": "cat" }]);
    let annotations = json!({ "images": images, "categories": categories, "annotations": [] });
    let rows = (0..100).map(|id| (name(id), Some(vec![found("cat", 1.0, [0, 0, 9, 9]); id % 71])));
    let comparison = evaluate(&annotations, rows.collect());
    assert_eq!(comparison.gallery.images.len(), 48);
    assert_eq!(comparison.gallery.images[0].input.file, "70.jpg");
    assert_eq!(comparison.metrics.map, None);
}

#[test]
fn images_match_by_path_or_by_a_base_name_that_is_unique_on_both_sides() {
    let annotated = ["./a/same.jpg", "b/same.jpg", "C:\\data\\moved.jpg", "twice.jpg", "lost.jpg"];
    let images = annotated.map(|file| json!({ "id": file, "file_name": file, "width": 400 }));
    let annotations = json!({ "images": images, "categories": [], "annotations": [] });
    let files =
        ["a/same.jpg", "c/same.jpg", "x/moved.jpg", "x/twice.jpg", "y/twice.jpg", "new.jpg"];
    let files = files.into_iter().chain(["a/same.jpg"]);
    let rows = files.map(|file| (file.into(), Some(vec![found("cat", 1.0, [0, 0, 9, 9])])));
    let Comparison { images, mismatches, .. } = evaluate(&annotations, rows.collect());
    assert_eq!(images, 2);
    assert_eq!(mismatches.repeated, Tally { count: 1, example: "a/same.jpg".into() });
    assert_eq!(mismatches.ambiguous, Tally { count: 3, example: "c/same.jpg".into() });
    assert_eq!(mismatches.unannotated, Tally { count: 1, example: "new.jpg".into() });
    assert_eq!(mismatches.missing.count, 3);
    assert_eq!(mismatches.foreign_labels, [("cat".into(), 2)].into());
}

#[test]
fn a_malformed_file_is_refused_with_its_fault() {
    let image = |id: u8, file: &str| json!({ "id": id, "file_name": file });
    let truth = |bbox: Value| json!([{ "image_id": 1, "category_id": 1, "bbox": bbox }]);
    for (key, value, expected) in [
        ("images", json!([{ "id": 1 }]), "missing field `file_name` at line 1"),
        ("images", json!([{ "id": null, "file_name": "a" }]), "an integer or a string"),
        ("images", json!([image(1, "a"), image(1, "b")]), "two images have the id 1"),
        ("images", json!([image(1, "a"), image(2, "./a")]), "the file_name \"a\""),
        ("categories", json!([{ "id": 1, "name": "a" }, { "id": 1, "name": "b" }]), "the id 1"),
        ("annotations", truth(json!([1, 2, 3])), "length 4"),
        ("annotations", truth(json!([1, 2, -3, 4])), "negative size"),
    ] {
        let categories = json!([{ "id": 1, "name": "cat" }]);
        let mut file =
            json!({ "images": [image(1, "a")], "categories": categories, "annotations": [] });
        parse(&file).unwrap();
        file[key] = value;
        let error = parse(&file).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
#[ignore = "needs downloads"]
fn random_cases_agree_with_pycocotools() {
    let python = test_support::Reference::Data.program("python");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/reference/detection.py");
    let file = tempfile::NamedTempFile::new().unwrap();
    let status = Command::new(python).args([script, "cases", "500"]).arg(file.path()).status();
    assert!(status.unwrap().success());
    let cases: Vec<Value> = serde_json::from_slice(&std::fs::read(file.path()).unwrap()).unwrap();
    let to_detection = |found: &Value| Detection {
        crop: None,
        label: found["label"].as_str().unwrap().into(),
        confidence: found["confidence"].as_f64().unwrap() as f32,
        detail: None,
        bounds: serde_json::from_value(found["box"].clone()).unwrap(),
    };
    let to_row = |row: &Value| {
        let boxes = row["boxes"].as_array().map(|boxes| boxes.iter().map(to_detection).collect());
        (row["file"].as_str().unwrap().into(), boxes)
    };
    assert_eq!(cases.len(), 500);
    for case in cases {
        let rows = case["rows"].as_array().unwrap().iter().map(to_row).collect();
        assert_agrees(&evaluate(&case["annotations"], rows), &case);
    }
}

/// Returns the warnings for an image of 400 x 400 pixels, with these true boxes and one detection.
fn warn_of(truths: Vec<Value>, corners: [u16; 4]) -> String {
    let mut truths = truths;
    for truth in &mut truths {
        truth["image_id"] = 1.into();
        truth["category_id"] = 1.into();
    }
    let file = json!({
        "images": [{ "id": 1, "file_name": "a.jpg" }],
        "categories": [{ "id": 1, "name": "car" }],
        "annotations": truths,
    });
    let comparison =
        evaluate(&file, vec![("a.jpg".into(), Some(vec![found("car", 0.9, corners)]))]);
    let mut summary = crate::tests::summary(1);
    summary.classes = crate::Classes::Recorded(vec!["car".into()]);
    let mut lines = findings::warnings(&summary, &parse(&file).unwrap(), &comparison);
    if comparison.metrics.map.is_none() {
        lines.push(findings::headline(&comparison));
    }
    lines.join("\n")
}

#[test]
fn boxes_that_the_metric_misjudges_are_named() {
    let corners = [10, 10, 60, 40];
    let plain = json!({ "bbox": [10, 10, 50, 30] });
    let with = |key: &str, value| {
        let mut truth = plain.clone();
        truth[key] = value;
        warn_of(vec![truth], corners)
    };
    assert_eq!(warn_of(vec![plain.clone(); 100], corners), "");
    assert!(warn_of(vec![plain.clone(); 101], corners).contains("only 100 detections"));
    assert!(with("attributes", json!({ "rotation": 90.0 })).contains("rotated"));
    assert!(with("rotation", json!(-30)).contains("rotated"));
    assert!(with("angle", json!(30)).contains("rotated"));
    for upright in [json!({ "rotation": 0.0 }), json!({ "rotation": 180 }), json!(["parked"])] {
        assert_eq!(with("attributes", upright), "");
    }
    assert!(with("bbox", json!([0.1, 0.1, 0.5, 0.3])).contains("true boxes that look like fract"));
    assert!(with("bbox", json!([300, 300, 350, 330])).contains("beyond the edge"));
    assert!(warn_of(vec![plain], [0, 0, 1, 1]).contains("detections that look like fractions"));
}
