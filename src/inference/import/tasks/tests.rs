//! Which task a file gets, by its outputs, labels, configuration and metadata.

use serde_json::{Value, json};
use test_support::onnx::{file, graph, value, with_metadata};

use super::*;
use crate::conflict::Source;
use crate::preprocessor::Sourced;

/// The files of a model whose input is 640 x 640 pixels, and the options of its import.
#[derive(Default)]
struct Case {
    /// The name of each output, and its shape per image.
    outputs: Vec<(&'static str, Vec<i64>)>,
    labels: usize,
    config: Value,
    metadata: Vec<(&'static str, &'static str)>,
    request: OutputRequest,
}

fn model(outputs: &[(&'static str, &[i64])]) -> Case {
    let outputs = outputs.iter().map(|(name, shape)| (*name, shape.to_vec())).collect();
    Case { outputs, ..Case::default() }
}

impl Case {
    fn labels(self, labels: usize) -> Case {
        Case { labels, ..self }
    }

    fn config(self, config: Value) -> Case {
        Case { config, ..self }
    }

    fn metadata(mut self, key: &'static str, value: &'static str) -> Case {
        self.metadata.push((key, value));
        self
    }

    fn task(mut self, task: OutputKind) -> Case {
        self.request.task = Some(task);
        self
    }

    fn output(mut self, name: &str) -> Case {
        self.request.output.push(name.into());
        self
    }

    /// Checks that the description of the result contains `expected`. A detector is described as
    /// `=LAYOUT HEAD`, another model as `=TASK SCORES_OUTPUT EMBEDDING_OUTPUT` with `-` for a
    /// missing output, and an error by its message.
    #[track_caller]
    fn gives(self, expected: &str) {
        let outputs = self.outputs.iter();
        // The ONNX element type 1 is float32, and the size -1 is dynamic.
        let outputs = outputs.map(|(name, shape)| value(name, 1, &[&[-1], &shape[..]].concat()));
        let input = value("x", 1, &[-1, 3, 640, 640]);
        let file = file(graph(&[], &[], &[input], &Vec::from_iter(outputs)));
        let file = with_metadata(file, &self.metadata);
        let labels = Some(vec![String::from("a"); self.labels]).filter(|list| !list.is_empty());
        let metadata = ExportMetadata {
            label_lists: Sourced::new(labels, Source::File("")).into_iter().collect(),
            config: self.config,
            ..ExportMetadata::default()
        };
        let graph = dlc_model::onnx::describe(&file).expect("valid");
        let settings = detectors::DetectorSettings::default();
        let actual = match interpret(&Evidence::new(&graph, &metadata, &settings), &self.request) {
            Ok(Meaning { detector: Some(detector), .. }) => {
                format!("={:?} {:?}", detector.layout, detector.head)
            }
            Ok(meaning) => {
                let name = |role| meaning.output(role).map_or("-", |output| &output.name);
                format!("={} {} {}", meaning.task, name(Role::Scores), name(Role::Embedding))
            }
            Err(error) => error.to_string(),
        };
        assert!(actual.contains(expected), "{actual}");
    }
}

#[test]
fn one_vector_is_class_scores_unless_it_may_be_something_else() {
    model(&[("y", &[1000])]).gives("=classification y -");
    model(&[("logits", &[256])]).gives("=classification logits -");
    model(&[("y", &[256])]).labels(256).gives("=classification y -");
    model(&[("features", &[512]), ("y", &[9])]).gives("=classification y features");
    model(&[("map", &[512, 7, 7]), ("y", &[9])]).gives("=classification y -");
    model(&[("y", &[768])]).gives("--embeddings if");
    model(&[("y", &[768])]).task(OutputKind::Classification).gives("=classification y -");
    model(&[("y", &[2048, 1, 1])]).task(OutputKind::Embedding).gives("=embedding - y");
    model(&[("y", &[1])]).labels(1).gives("--task raw if");
    model(&[("y", &[1])]).labels(2).gives("=classification y -");
    model(&[("y", &[3])]).labels(3).config(json!({ "problem_type": "regression" })).gives("=raw");
}

/// An inferred task could fail in the warm-up, for example if the output's size is dynamic or
/// differs from the number of labels.
#[test]
fn an_explicit_task_wins_over_a_guess_that_the_warm_up_could_refute() {
    let map = || model(&[("y", &[1, -1, -1])]);
    map().gives("=classification");
    map().task(OutputKind::Raw).gives("=raw");
    model(&[("y", &[9])]).labels(5).task(OutputKind::Raw).gives("=raw");
    model(&[("y", &[-1, 6])]).task(OutputKind::Detection).labels(80).gives("=EndToEnd");
    // The labels fit the output, so the imported model keeps the inferred task. Each job can still
    // request `raw`.
    model(&[("y", &[9])]).labels(9).task(OutputKind::Raw).gives("=classification");
    let tagger = json!({ "problem_type": "multi_label_classification" });
    model(&[("y", &[9])]).config(tagger).gives("=multi-label y -");
}

#[test]
fn a_map_needs_its_task_and_a_single_output() {
    let scores = || model(&[("y", &[3, -1, -1])]).labels(3);
    scores().task(OutputKind::Segmentation).gives("=segmentation");
    model(&[("y", &[1, 64, 64])]).gives("--task segmentation, matting or depth");
    let stages =
        || model(&[("fine", &[1, 64, 64]), ("coarse", &[1, 8, 8])]).task(OutputKind::Matting);
    stages().gives("Choose one");
    stages().output("fine").gives("=matting");
}

#[test]
fn a_task_of_a_known_library_is_followed_or_refused_by_its_name() {
    let export = |task, shape: &[i64]| {
        let case = model(&[("output0", shape)]).labels(4).metadata("stride", "32");
        case.metadata("author", "Ultralytics").metadata("task", task)
    };
    export("depth", &[1, 640, 640]).gives("=depth");
    export("depth", &[1, -1, -1]).gives("=depth");
    export("semantic", &[4, 640, 640]).gives("=segmentation");
    // These outputs would otherwise pass for boxes, and for class scores.
    export("track", &[8400, 9]).gives("the task \"track\"");
    export("reid", &[4]).gives("the task \"reid\"");
    export("reid", &[4]).task(OutputKind::Embedding).gives("=embedding");
    model(&[("y", &[4])]).metadata("task", "pets").gives("=classification");

    let saved = |class: &str, shape: &[i64]| {
        model(&[("y", shape)]).config(json!({ "architectures": [class] }))
    };
    saved("VitPoseForPoseEstimation", &[17, 64, 48]).gives("\"VitPoseForPoseEstimation\"");
    saved("ViTForImageRegression", &[4]).gives("\"ViTForImageRegression\"");
    saved("ViTForImageRegression", &[4]).task(OutputKind::Raw).gives("=raw");
    for class in ["ViTForImageClassification", "PoolFormerModel", "ViTMAEForPreTraining"] {
        saved(class, &[4]).gives("=classification");
    }
}

#[test]
fn several_heads_need_a_choice() {
    let heads = || model(&[("age", &[1]), ("species", &[2])]).labels(2);
    heads().gives("\"age\" [1], \"species\" [2]. Choose one");
    heads().task(OutputKind::Classification).gives("Choose one");
    heads().output("species").gives("=classification species -");
    heads().output("age").gives("=raw");
    heads().output("sex").gives("no output \"sex\"");
    heads().task(OutputKind::Raw).gives("=raw");
    model(&[("embed_a", &[8]), ("embed_b", &[8])]).gives("Choose one");
}

#[test]
fn an_embedding_is_a_named_vector_or_the_class_token() {
    let tokens = ("last_hidden_state", &[-1, -1][..]);
    let pooled = ("pooler_output", &[-1][..]);
    model(&[("Embedding", &[10])]).labels(1000).gives("=embedding - Embedding");
    model(&[tokens, pooled]).gives("=embedding - pooler_output");
    model(&[pooled, ("image_embeds", &[512])]).gives("=embedding - image_embeds");
    model(&[tokens]).gives("=embedding - last_hidden_state");
    model(&[tokens]).config(json!({ "model_type": "siglip_vision_model" })).gives("None is");
    model(&[("y", &[197, 768])]).gives("None is");
    model(&[("y", &[197, 768])]).task(OutputKind::Embedding).gives("=embedding - y");
    model(&[("y", &[512, 7, 7])]).task(OutputKind::Embedding).gives("needs one vector");
}

#[test]
fn a_detector_has_the_only_layout_that_fits() {
    let detr = |columns| model(&[("logits", &[100, columns]), ("pred_boxes", &[100, 4])]);
    detr(92).labels(91).gives("=Detr");
    detr(80).labels(80).gives("=RtDetr");
    detr(80).config(json!({ "model_type": "rt_detr" })).gives("=RtDetr");
    detr(80).gives("not clearly");
    model(&[("boxes", &[4]), ("labels", &[]), ("scores", &[])]).gives("=Torchvision");
    let yolo = |rows, columns| model(&[("output0", &[rows, columns])]);
    yolo(84, 8400).gives("=Yolov8");
    yolo(25_200, 85).gives("=Yolov5");
    yolo(25_200, 6).labels(1).gives("=Yolov5");
    yolo(100, 7).labels(2).gives("=Yolov5");
    yolo(100, 6).labels(1).metadata("stride", "32").gives("=Yolov5");
    yolo(6, 100).labels(2).metadata("task", "detect").gives("=Yolov8");
    yolo(84, -1).labels(80).metadata("task", "detect").gives("=Yolov8");
    yolo(300, 6).labels(1).metadata("task", "detect").gives("=EndToEnd");
    yolo(6, 6).labels(2).metadata("task", "detect").metadata("end2end", "True").gives("=EndToEnd");
    yolo(300, 6).labels(80).gives("--task detection");
    yolo(300, 6).labels(80).task(OutputKind::Detection).gives("=EndToEnd");
    yolo(100, 6).labels(1).task(OutputKind::Detection).gives("YOLOv5 with one class");
    // Final rotated boxes and poses, without their metadata.
    yolo(300, 7).labels(2).task(OutputKind::Detection).gives("head = \"obb\"");
    yolo(300, 57).task(OutputKind::Detection).gives("an angle or keypoints");
    // YOLOX, the RT-DETR of Ultralytics, and a pose model.
    yolo(8400, 85).labels(80).task(OutputKind::Detection).gives("YOLOX");
    yolo(8400, 85).gives("YOLOX");
    let early_detr = yolo(300, 84).metadata("task", "detect").metadata("head", "RTDETRDecoder");
    early_detr.gives("earlier releases of Ultralytics");
    yolo(300, 84).labels(80).metadata("task", "detect").gives("not clearly");
    yolo(56, 8400).labels(1).metadata("task", "pose").gives("pose = [17, 3]");
    yolo(56, 8400).metadata("task", "pose").task(OutputKind::Raw).gives("=raw");
}

#[test]
fn the_values_of_a_yolo_head_are_not_classes() {
    let prototypes = ("output1", &[32, 160, 160][..]);
    model(&[("output0", &[116, 8400]), prototypes]).gives("=Yolov8 Some(Segment)");
    model(&[("output0", &[25_200, 117]), prototypes]).labels(80).gives("=Yolov5 Some(Segment)");
    model(&[("output0", &[84, 8400]), prototypes]).labels(80).gives("=Yolov8 None");
    model(&[("output0", &[84, 8400]), ("map", &[64, 80, 80])]).gives("=Yolov8 None");
    model(&[("output0", &[300, 7])]).labels(2).metadata("task", "obb").gives("=EndToEnd Some(Obb)");
    let pose = model(&[("output0", &[56, -1])]).labels(1).metadata("task", "pose");
    pose.metadata("kpt_shape", "(17, 3)").gives("=Yolov8 Some(Pose([17, 3]))");
}
