//! Tests which checkpoints can use a shipped graph: an ONNX graph without weights that comes with
//! dlc. `make model-test PARTS=shipped` compares their results with the results of the original
//! Python libraries.

use dlc_protocol::model::OutputKind;
use serde_json::json;

use super::*;

const RESNET: &str = "microsoft/resnet-50";
const BIAS: &str = "classifier.1.bias";

/// A fine-tuned copy of ResNet-50 with three classes.
struct Candidate {
    graph: ShippedGraph,
    config: Value,
    processor: Value,
    tensors: Tensors,
}

fn tensor(dtype: &str, shape: Vec<u64>) -> StoredTensor {
    StoredTensor { dtype: dtype.into(), shape, path: "".into(), offset: 0, bytes: 0 }
}

impl Candidate {
    fn new() -> Candidate {
        let graph = unpack().unwrap().into_iter().find(|graph| graph.repository == RESNET).unwrap();
        let mut tensors = Tensors::new();
        for (name, expected) in &graph.tensors {
            // A size of `None` stands for the number of classes.
            let shape = expected.shape.iter().map(|size| size.unwrap_or(3)).collect();
            tensors.insert(name.clone(), tensor(&expected.dtype, shape));
        }
        // The defaults of transformers' `ResNetConfig` are ResNet-50, so these settings suffice.
        let config = json!({
            "model_type": "resnet", "architectures": ["ResNetForImageClassification"],
            "id2label": {"0": "a", "2": "c", "1": "b"},
        });
        let processor = json!({
            "size": 224, "image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225],
            "resample": 3, "image_processor_type": "ConvNextImageProcessor",
        });
        Candidate { graph, config, processor, tensors }
    }

    fn fit(&mut self) -> Result<(), Difference> {
        self.graph.fit(&self.config, &self.processor, &self.tensors)
    }

    fn fit_with(&mut self, setting: &str, value: Value) -> Result<(), Difference> {
        let mut config = self.config.clone();
        config[setting] = value;
        self.graph.fit(&config, &self.processor, &self.tensors)
    }
}

#[test]
fn the_archive_is_small_and_has_each_listed_model() {
    assert!(ARCHIVE.len() < 2_000_000);
    let lines = include_str!("../../../../models/graphs.txt").lines();
    let lines = lines.filter(|line| !line.starts_with('#'));
    let mut listed = Vec::from_iter(lines.filter_map(|line| line.split_whitespace().next()));
    let graphs = unpack().unwrap().into_iter();
    let mut shipped =
        Vec::from_iter(graphs.map(|graph| format!("{}@{}", graph.repository, graph.commit)));
    listed.sort();
    shipped.sort();
    assert_eq!(shipped, listed, "run `make graphs`");
}

#[test]
fn no_graph_needs_another_file() {
    for graph in unpack().unwrap() {
        assert_eq!(onnx::check_self_contained(&graph.onnx), Ok(()), "{}", graph.repository);
    }
}

#[test]
fn a_checkpoint_has_its_own_classes_and_task() {
    let mut candidate = Candidate::new();
    for (problem_type, task) in [
        (json!("regression"), OutputKind::Raw),
        (json!("multi_label_classification"), OutputKind::MultiLabel),
        (Value::Null, OutputKind::Classification),
    ] {
        assert_eq!(candidate.fit_with("problem_type", problem_type), Ok(()));
        assert_eq!(candidate.graph.description.task, Some(task));
        assert_eq!(candidate.graph.description.labels, ["a", "b", "c"]);
    }
    for labels in [Value::Null, json!({"0": "a", "1": "b"}), json!({"1": "a", "2": "b", "3": "c"})]
    {
        assert_eq!(candidate.fit_with("id2label", labels), Err(Difference::Classes));
    }
}

#[test]
fn settings_are_compared_by_their_meaning() {
    let mut candidate = Candidate::new();
    let differs = |name: &str| Err(Difference::Setting(name.into()));
    assert_eq!(candidate.fit_with("hidden_act", json!("relu")), Ok(()));
    assert_eq!(candidate.fit_with("finetuning_task", json!("pets")), Ok(()));
    assert_eq!(candidate.fit_with("hidden_act", json!("gelu")), differs("hidden_act"));
    assert_eq!(candidate.fit_with("novelty", Value::Null), differs("novelty"));

    candidate.processor["size"] = json!({"shortest_edge": 224});
    assert_eq!(candidate.fit(), Ok(()));
    candidate.processor["size"] = json!({"height": 224, "width": 224});
    assert_eq!(candidate.fit(), differs("size"));
    // The default size of this processor is 384.
    candidate.processor.as_object_mut().unwrap().remove("size");
    assert_eq!(candidate.fit(), differs("size"));
}

#[test]
fn the_spellings_of_transformers_4_are_accepted() {
    let mut graphs = unpack().unwrap().into_iter();
    let detr = graphs.find(|graph| graph.repository == "facebook/detr-resnet-50").unwrap();
    let mut config = json!({
        "model_type": "detr", "architectures": ["DetrForObjectDetection"], "_commit_hash": null,
        "backbone": "resnet50", "backbone_config": null, "use_timm_backbone": true,
        "backbone_kwargs": {"in_chans": 3, "out_indices": [1, 2, 3, 4]},
    });
    assert_eq!(settings::compare(&detr.configuration, &config), Ok(()));
    config["backbone_kwargs"]["output_stride"] = json!(16);
    assert_eq!(settings::compare(&detr.configuration, &config), Err("backbone_kwargs".into()));

    let rules = detr.processor.unwrap();
    let mut processor = json!({
        "image_processor_type": "DetrFeatureExtractor", "size": 800, "max_size": 1333,
        "return_segmentation_masks": null,
    });
    assert_eq!(settings::compare(&rules, &processor), Ok(()));
    processor["max_size"] = json!(1000);
    assert_eq!(settings::compare(&rules, &processor), Err("max_size".into()));
}

#[test]
fn the_tensors_must_be_those_of_the_original() {
    let mut candidate = Candidate::new();
    candidate.tensors.retain(|name, _| !name.ends_with("num_batches_tracked"));
    assert_eq!(candidate.fit(), Ok(()));
    candidate.tensors.insert("extra".into(), tensor("F32", vec![1]));
    assert_eq!(candidate.fit(), Err(Difference::Tensor("extra".into())));
    candidate.tensors.remove("extra");
    for bias in [tensor("F16", vec![3]), tensor("F32", vec![4]), tensor("F32", vec![3, 1])] {
        candidate.tensors.insert(BIAS.into(), bias);
        assert!(matches!(candidate.fit(), Err(Difference::Tensor(_))));
    }
    candidate.tensors.remove(BIAS);
    assert_eq!(candidate.fit(), Err(Difference::Tensor(BIAS.into())));
}
