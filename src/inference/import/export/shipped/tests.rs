//! Tests which checkpoints can use a shipped graph. `make test SUITE=models PARTS=shipped` compares
//! their results with the results of the original Python libraries.

use dlc_model::onnx;
use serde_json::json;
use test_support::checkpoints::write_zeros;

use super::*;

const RESNET: &str = "microsoft/resnet-50";
const BIAS: &str = "classifier.1.bias";
const CLASSES: u64 = 3;

/// A fine-tuned copy of a model, with three classes.
struct Candidate {
    graph: ShippedGraph,
    config: Value,
    processor: Value,
    /// The name, the type and the shape of each tensor.
    tensors: Vec<(String, &'static str, Vec<u64>)>,
}

impl Candidate {
    fn new(repository: &str, mut config: Value, processor: Value) -> Candidate {
        let graph = unpack().into_iter().find(|graph| graph.repository == repository).unwrap();
        let mut tensors = Vec::new();
        for (name, shape) in &graph.tensors.shapes {
            let shape = shape.iter().map(|size| size.with_classes(CLASSES)).collect();
            tensors.push((name.clone(), "F32", shape));
        }
        config["id2label"] = json!({"0": "a", "2": "c", "1": "b"});
        Candidate { graph, config, processor, tensors }
    }

    fn resnet() -> Candidate {
        // The defaults of transformers' `ResNetConfig` are ResNet-50, so these settings suffice.
        let config =
            json!({"model_type": "resnet", "architectures": ["ResNetForImageClassification"]});
        let processor = json!({
            "size": 224, "image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225],
            "resample": 3, "image_processor_type": "ConvNextImageProcessor",
        });
        Candidate::new(RESNET, config, processor)
    }

    fn fit(&mut self) -> Result<(), Difference> {
        let file = tempfile::NamedTempFile::new().unwrap();
        write_zeros(file.path(), &self.tensors);
        let tensors = dlc_weights::list_safetensors(file.path()).unwrap();
        self.graph.fit(&self.config, &self.processor, &tensors)
    }

    fn fit_with(&mut self, setting: &str, value: Value) -> Result<(), Difference> {
        let original = self.config.clone();
        self.config[setting] = value;
        let result = self.fit();
        self.config = original;
        result
    }

    fn takes_processor(&mut self, setting: &str, value: Value) -> bool {
        let original = self.processor.clone();
        self.processor[setting] = value;
        let result = self.fit();
        self.processor = original;
        assert!(matches!(result, Ok(()) | Err(Difference::Preprocessing(_))), "{result:?}");
        result.is_ok()
    }

    fn set_tensor(&mut self, name: &str, dtype: &'static str, shape: &[u64]) {
        self.tensors.retain(|(other, ..)| other != name);
        self.tensors.push((name.into(), dtype, shape.into()));
    }
}

fn differs(name: &str) -> Result<(), Difference> {
    Err(Difference::Setting(name.into()))
}

#[test]
fn the_archive_is_small_and_has_each_listed_model() {
    assert!(ARCHIVE.len() < 2_000_000);
    let list: Value = toml::from_str(include_str!("../../../../../models/graphs.toml")).unwrap();
    let listed = list["model"].as_array().unwrap().iter().map(|entry| {
        json!([entry["repository"], entry["commit"], entry.get("copies").unwrap_or(&json!([]))])
    });
    let shipped =
        unpack().into_iter().map(|graph| json!([graph.repository, graph.commit, graph.copies]));
    assert_eq!(Vec::from_iter(shipped), Vec::from_iter(listed), "run `make graphs`");
}

#[test]
fn the_reference_lists_each_model_as_tested_or_as_expected() {
    let page = include_str!("../../../../../bin/docs/reference/models.md");
    for model in shipped_models() {
        let name = format!("`{}`", model.repository);
        let row = page.lines().find(|line| line.starts_with("| `") && line.contains(&name));
        let status = if model.is_tested { "| tested |" } else { "| expected |" };
        assert!(row.is_some_and(|row| row.ends_with(status)), "{name}");
    }
}

#[test]
fn no_graph_needs_another_file() {
    for graph in unpack() {
        assert_eq!(graph.text_tower.is_some(), !graph.text_onnx.is_empty());
        for file in [&graph.onnx, &graph.text_onnx] {
            assert_eq!(onnx::check_self_contained(file), Ok(()), "{}", graph.repository);
        }
    }
}

#[test]
fn a_checkpoint_has_its_own_classes_and_task() {
    let mut candidate = Candidate::resnet();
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
fn only_the_settings_that_the_library_reads_count() {
    let mut candidate = Candidate::resnet();
    assert_eq!(candidate.fit_with("hidden_act", json!("relu")), Ok(()));
    assert_eq!(candidate.fit_with("hidden_act", json!("gelu")), differs("hidden_act"));
    // The configuration's class does not declare this setting, but the library asks for it.
    let quantization = json!({"quant_method": "bitsandbytes"});
    assert_eq!(
        candidate.fit_with("quantization_config", quantization),
        differs("quantization_config")
    );
    for release in [Value::Null, json!("4.16.0.dev0"), json!("5.9.0")] {
        candidate.config["transformers_version"] = release;
        assert_eq!(candidate.fit_with("num_beams", json!(4)), Ok(()));
    }
    for release in [json!("5.100.0"), json!("6.0.0"), json!("next")] {
        candidate.config["transformers_version"] = release;
        assert_eq!(candidate.fit(), Ok(()));
        assert_eq!(candidate.fit_with("novelty", Value::Null), differs("novelty"));
    }
}

#[test]
fn a_model_of_timm_fits_its_graph_after_transformers_has_saved_it() {
    let config = json!({
        "architecture": "resnet18", "num_classes": CLASSES, "label_names": ["a", "b", "c"],
        "pretrained_cfg": {
            "input_size": [3, 224, 224], "interpolation": "bicubic", "crop_pct": 0.95,
            "mean": [0.485, 0.456, 0.406], "std": [0.229, 0.224, 0.225],
        },
        "model_type": "timm_wrapper", "architectures": ["TimmWrapperForImageClassification"],
        "do_pooling": true, "initializer_range": 0.02, "model_args": null,
    });
    let config = timm_wrapper::unwrap_config(config);
    let mut candidate = Candidate::new("timm/resnet18.a1_in1k", config, Value::Null);
    assert!(settings::is_same_family(&candidate.graph.spellings[0], &candidate.config));
    assert_eq!(candidate.fit(), Ok(()));
}

#[test]
fn the_second_configuration_of_an_old_clip_counts() {
    let config = json!({
        "model_type": "clip", "architectures": ["CLIPModel"], "text_config_dict": null,
        "text_config": {"eos_token_id": 2, "dropout": 0.0, "is_decoder": false, "top_k": 50},
        "vision_config": {"patch_size": 16}, "vision_config_dict": {"patch_size": 16},
    });
    let processor = json!({"feature_extractor_type": "CLIPFeatureExtractor", "size": 224});
    let mut candidate = Candidate::new("openai/clip-vit-base-patch16", config, processor);
    assert_eq!(candidate.fit(), Ok(()));
    let gelu = json!({"hidden_act": "gelu"});
    assert_eq!(
        candidate.fit_with("text_config_dict", gelu),
        differs("text_config_dict.hidden_act")
    );
    let causal = json!({"patch_size": 16, "is_causal": true});
    assert_eq!(candidate.fit_with("vision_config", causal), differs("vision_config.is_causal"));
}

#[test]
fn two_settings_that_stand_in_for_each_other_cannot_both_be_missing() {
    let config = json!({
        "model_type": "rt_detr", "architectures": ["RTDetrForObjectDetection"],
        "backbone_config": {"model_type": "rt_detr_resnet", "out_indices": [2, 3, 4]},
    });
    let mut candidate = Candidate::new("PekingU/rtdetr_r50vd_coco_o365", config, json!({}));
    assert_eq!(candidate.fit(), Ok(()));
    let neither = json!({"model_type": "rt_detr_resnet"});
    assert_eq!(
        candidate.fit_with("backbone_config", neither),
        differs("backbone_config.out_indices")
    );
}

#[test]
fn an_initial_value_that_can_remove_a_layer_counts() {
    let config =
        json!({"model_type": "convnext", "architectures": ["ConvNextForImageClassification"]});
    let mut candidate = Candidate::new("facebook/convnext-tiny-224", config, json!({"size": 224}));
    assert_eq!(candidate.fit_with("initializer_range", json!(0.0)), Ok(()));
    let name = "layer_scale_init_value";
    assert_eq!(candidate.fit_with(name, json!(0.0)), differs(name));
}

#[test]
fn the_preprocessing_comes_from_the_checkpoint() {
    let mut candidate = Candidate::resnet();
    assert!(candidate.takes_processor("size", json!({"shortest_edge": 224})));
    assert!(candidate.graph.description.brief().contains("resized to 256 pixels"));
    assert!(candidate.takes_processor("crop_pct", json!(0.7)));
    assert_eq!(candidate.graph.description.input().steps[0].resize.unwrap().cover, Some([320; 2]));
    assert!(!candidate.graph.description.differs_from_python());
    for (setting, value) in [
        ("size", json!(256)),
        ("do_resize", json!(false)),
        ("resample", json!(0)),
        ("image_processor_type", json!("ViTImageProcessor")),
        ("input_data_format", json!("channels_last")),
        ("novelty", json!(true)),
    ] {
        assert!(!candidate.takes_processor(setting, value), "{setting}");
    }
    let result = candidate.fit_with("image_processor_type", json!("ViTImageProcessor"));
    assert!(matches!(result, Err(Difference::Preprocessing(_))));
}

/// Otherwise the model would have another identity, and could not continue an earlier table.
#[test]
fn the_usual_processor_gives_exactly_the_measured_preprocessing() {
    let half = json!({"image_mean": [0.5, 0.5, 0.5], "image_std": [0.5, 0.5, 0.5], "size": 224});
    for (repository, model_type, class, processor) in [
        ("google/vit-base-patch16-224", "vit", "ViTForImageClassification", half),
        ("google/siglip-base-patch16-224", "siglip", "SiglipModel", json!({})),
        ("openai/clip-vit-base-patch32", "clip", "CLIPModel", json!({})),
    ] {
        let config = json!({"model_type": model_type, "architectures": [class]});
        let mut candidate = Candidate::new(repository, config, processor);
        let measured = candidate.graph.description.brief().to_string();
        assert_eq!(candidate.fit(), Ok(()));
        assert_eq!(candidate.graph.description.brief(), measured);
    }
}

#[test]
fn the_spellings_of_transformers_4_are_accepted() {
    let config = json!({
        "model_type": "detr", "architectures": ["DetrForObjectDetection"], "_commit_hash": null,
        "backbone": "resnet50", "backbone_config": null, "use_timm_backbone": true,
        "backbone_kwargs": {"in_chans": 3, "out_indices": [1, 2, 3, 4]},
    });
    let processor =
        json!({"image_processor_type": "DetrFeatureExtractor", "size": 800, "max_size": 1333});
    let mut candidate = Candidate::new("facebook/detr-resnet-50", config, processor);
    assert_eq!(candidate.fit(), Ok(()));
    let dilated = json!({"in_chans": 3, "out_indices": [1, 2, 3, 4], "output_stride": 16});
    assert_eq!(candidate.fit_with("backbone_kwargs", dilated), differs("backbone_kwargs"));
    // The graph takes any size, but no mask for padding.
    assert!(candidate.takes_processor("max_size", json!(1000)));
    assert!(!candidate.takes_processor("pad_size", json!({"height": 1333, "width": 1333})));
}

#[test]
fn the_tensors_must_be_those_of_the_original() {
    let mut candidate = Candidate::resnet();
    candidate.set_tensor("resnet.embedder.embedder.normalization.num_batches_tracked", "I64", &[]);
    candidate.set_tensor(BIAS, "BF16", &[CLASSES]);
    assert_eq!(candidate.fit(), Ok(()));
    for (dtype, shape) in [("I32", &[3][..]), ("F32", &[4]), ("F32", &[3, 1]), ("F32", &[0])] {
        candidate.set_tensor(BIAS, dtype, shape);
        assert!(matches!(candidate.fit(), Err(Difference::Tensor(_))));
    }
    candidate.tensors.pop();
    assert_eq!(candidate.fit(), Err(Difference::Tensor(BIAS.into())));
    candidate.set_tensor(BIAS, "F32", &[CLASSES]);
    candidate.set_tensor("extra", "F32", &[1]);
    assert_eq!(candidate.fit(), Err(Difference::Tensor("extra".into())));
}
