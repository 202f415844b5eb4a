use dlc_model::manifest::Resize::{Exact, Shorter};
use dlc_model::manifest::{Filter, Fit};
use serde_json::json;

use super::*;
use crate::conflict::Source;

/// A graph's input shape (batch, channels, height, width), in which `None` is a dynamic dimension.
const DYNAMIC: [Option<u64>; 4] = [None, Some(3), None, None];

fn fixed(side: u64) -> [Option<u64>; 4] {
    [Some(1), Some(3), Some(side), Some(side)]
}

fn resolve(settings: &Value, graph: [Option<u64>; 4]) -> Result<Preprocessing, InputError> {
    let sources = [Sourced { value: settings.clone(), source: Source::File(HUGGING_FACE_CONFIG) }];
    resolve_stated(&sources, &graph)
}

fn with_class(name: &str, mut settings: Value) -> Value {
    settings["image_processor_type"] = format!("{name}ImageProcessor").into();
    settings
}

fn assert_close(actual: &[f32], expected: [f32; 3]) {
    let is_close = |(actual, expected): (&f32, f32)| (actual - expected).abs() < 1e-6;
    assert!(actual.len() == 3 && actual.iter().zip(expected).all(is_close), "{actual:?}");
}

#[test]
fn the_proposed_file_gives_exactly_the_guess() {
    let rectangle = [None, Some(3), Some(64), Some(48)];
    for graph in [DYNAMIC, fixed(288), fixed(31), rectangle, [None, Some(1), Some(28), Some(28)]] {
        let guessed = resolve_stated(&[], &graph).unwrap();
        let stated = resolve(&guessed.guess.unwrap(), graph).unwrap();
        assert_eq!(stated.guess, None);
        assert_eq!(stated.input, guessed.input);
        assert_eq!((stated.mean, stated.std), (guessed.mean, guessed.std));
    }
}

#[test]
fn resizing_without_a_class_follows_the_settings() {
    let square = |side| json!({"height": side, "width": side});
    for (settings, graph, side, resize) in [
        (Value::Null, DYNAMIC, 224, Shorter(256)),
        (Value::Null, fixed(288), 288, Shorter(329)),
        (json!({"size": square(224)}), DYNAMIC, 224, Exact([224; 2])),
        (json!({"size": 224}), DYNAMIC, 224, Exact([224; 2])),
        (json!({"size": 224, "crop_pct": 0.875}), DYNAMIC, 224, Shorter(256)),
        (json!({"size": 384, "crop_pct": 0.875}), DYNAMIC, 384, Shorter(438)),
        (json!({"size": 224, "crop_size": 224}), DYNAMIC, 224, Shorter(224)),
        (json!({"size": square(256), "crop_size": square(224)}), DYNAMIC, 224, Exact([256; 2])),
        (json!({"size": {"shortest_edge": 224}, "crop_pct": 0.875}), DYNAMIC, 224, Shorter(256)),
        (json!({"size": {"shortest_edge": 256}, "crop_size": 224}), DYNAMIC, 224, Shorter(256)),
        (json!({"size": {"shortest_edge": 256}, "crop_size": 224}), fixed(112), 112, Shorter(128)),
        // As in timm.
        (json!({"input_size": [3, 224, 224], "crop_pct": 0.95}), DYNAMIC, 224, Shorter(235)),
        (json!({"input_size": [3, 224, 224], "crop_pct": 0.95}), fixed(288), 288, Shorter(303)),
        (json!({"input_size": [3, 240, 240]}), DYNAMIC, 240, Shorter(274)),
        (
            json!({"input_size": [3, 224, 224], "crop_mode": "squash"}),
            DYNAMIC,
            224,
            Exact([256; 2]),
        ),
    ] {
        let input = resolve(&settings, graph).unwrap().input;
        let expected = (side, side, Some(resize));
        assert_eq!((input.height, input.width, input.resize), expected, "{settings}");
    }
}

#[test]
fn the_same_size_means_something_else_for_each_class() {
    for (class, size, side, resize) in [
        ("ViT", 256, 256, Exact([256; 2])),
        ("DeiT", 256, 224, Exact([256; 2])),
        ("CLIP", 256, 224, Shorter(256)),
        ("Levit", 256, 224, Shorter(292)),
        ("PoolFormer", 256, 224, Shorter(284)),
        ("ConvNext", 256, 256, Shorter(292)),
        ("ConvNext", 384, 384, Exact([384; 2])),
    ] {
        let input = resolve(&with_class(class, json!({"size": size})), DYNAMIC).unwrap().input;
        let expected = (side, side, Some(resize));
        assert_eq!((input.height, input.width, input.resize), expected, "{class}");
    }
}

#[test]
fn every_spelling_of_a_class_gives_its_defaults() {
    for settings in [
        json!({"image_processor_type": "CLIPImageProcessorFast"}),
        json!({"image_processor_type": "CLIPImageProcessorPil", "data_format": "channels_first"}),
        json!({"feature_extractor_type": "CLIPFeatureExtractor", "something_new": null}),
        with_class("CLIP", json!({"feature_extractor_type": "ViTFeatureExtractor"})),
    ] {
        let Preprocessing { input, mean, .. } = resolve(&settings, DYNAMIC).unwrap();
        assert_eq!((input.resize, input.filter), (Some(Shorter(224)), Filter::Bicubic));
        assert_close(&mean, [0.481_455, 0.457_827, 0.408_211]);
    }
}

#[test]
fn classes_have_their_own_pixel_values() {
    let colors = |class, settings| resolve(&with_class(class, settings), DYNAMIC).unwrap();
    // The mean and the standard deviation default to 0.5. `rescale_offset` adds 1 to the mean, and
    // `include_top`, which is on by default, squares the standard deviation.
    let efficientnet = colors("EfficientNet", json!({"rescale_offset": true}));
    assert_close(&efficientnet.mean, [1.5; 3]);
    assert_close(&efficientnet.std, [0.25; 3]);
    // Without normalization, the mean is 0 and the standard deviation is 1. MobileViT never
    // normalizes, RT-DETR does not by default, and a `do_normalize` of null counts as false.
    let mobilevit = colors("MobileViT", json!({"size": 288, "image_mean": 0.5}));
    assert!(mobilevit.input.is_bgr);
    assert_close(&mobilevit.mean, [0.0; 3]);
    assert_close(&colors("RTDetr", json!({"image_std": 0.2})).std, [1.0; 3]);
    assert_close(&colors("ViT", json!({"do_normalize": null})).std, [1.0; 3]);
}

#[test]
fn a_detector_keeps_the_aspect_ratio_unless_its_graph_has_fixed_sides() {
    let settings = with_class("Yolos", json!({"size": 512, "max_size": 864}));
    let input = resolve(&settings, DYNAMIC).unwrap().input;
    assert_eq!((input.fit, input.height, input.width), (Fit::Variable, 512, 864));
    assert_eq!(input.multiple_of, Some(16));
    let Preprocessing { input, description, .. } = resolve(&settings, fixed(640)).unwrap();
    assert_eq!((input.fit, input.resize), (Fit::Crop, Some(Exact([640; 2]))));
    assert!(description.contains("stretched to the model's fixed size"), "{description}");
}

/// `reference_tests` compares the tensors of these settings with Python's tensors.
#[test]
fn settings_beyond_a_resize_and_a_crop_become_steps() {
    let within = json!({"max_height": 60, "max_width": 90});
    let dpt = json!({"size": 70, "keep_aspect_ratio": true, "ensure_multiple_of": 14});
    for (settings, size, is_padded) in [
        (with_class("ViT", json!({"do_resize": false})), (300, 150), false),
        (with_class("CLIP", json!({"do_resize": false, "crop_size": 99})), (99, 99), false),
        (with_class("CLIP", json!({"do_center_crop": false})), (448, 224), false),
        (json!({"size": {"shortest_edge": 50}, "do_center_crop": false}), (100, 50), false),
        (with_class("MobileViT", json!({})), (256, 256), true),
        (with_class("RTDetr", json!({"size": within, "pad_size": 96})), (90, 45), false),
        (with_class("Detr", json!({"size": within, "pad_size": 96})), (96, 96), true),
        (with_class("DPT", dpt), (140, 70), false),
        (
            with_class("DPT", json!({"size": 70, "do_pad": true, "size_divisor": 32})),
            (96, 96),
            true,
        ),
        (json!({"input_size": [3, 64, 64], "crop_mode": "border"}), (64, 64), true),
    ] {
        let input = resolve(&settings, DYNAMIC).unwrap().input;
        input.check().unwrap();
        let plan = dlc_image::Plan::new(&input, (300, 150));
        let actual = (plan.tensor_size(), plan.padding().bottom > 0);
        assert_eq!(actual, (size, is_padded), "{settings}");
    }
}

#[test]
fn a_generic_class_needs_no_defaults_if_the_file_has_every_setting() {
    let settings = json!({
        "feature_extractor_type": "ImageFeatureExtractor", "size": {"height": 64, "width": 64},
        "image_mean": 0.5, "image_std": 1, "do_pad": false,
    });
    let Preprocessing { input, mean, .. } = resolve(&settings, DYNAMIC).unwrap();
    assert_eq!(input.resize, Some(Exact([64; 2])));
    assert_close(&mean, [0.5; 3]);
}

#[test]
fn the_description_says_if_the_graph_overrides_the_size() {
    let describe = |side| resolve(&with_class("DeiT", json!({})), fixed(side)).unwrap().description;
    assert_eq!(
        describe(112),
        "images resized to 128x128 (bicubic), center crop of 112x112 (preprocessor_config.json, \
         scaled from 224x224 to the model's fixed size), pixel values from -1 to 1 \
         (preprocessor_config.json)"
    );
    assert!(!describe(224).contains("scaled"));
}

#[test]
fn a_refusal_names_the_file_the_cause_the_choices_and_the_way_out() {
    let bounded = json!({"shortest_edge": 800, "longest_edge": 1333});
    for (settings, cause, choice) in [
        (with_class("Donut", json!({})), "DonutImageProcessor", "ConvNext, "),
        (with_class("ViT", json!({"include_top": true})), "include_top", "image_mean"),
        (with_class("ViT", json!({"resample": 6})), "resample", "3 (bicubic)"),
        (with_class("ViT", json!({"image_std": [1, 2]})), "image_std", "each channel"),
        (with_class("ViT", json!({"size": {"max_height": 9}})), "size", "max_width"),
        (with_class("Detr", json!({"pad_size": 800})), "pad_size", "no smaller"),
        (with_class("DPT", json!({"do_pad": true})), "size_divisor", "integer"),
        (json!({"feature_extractor_type": "ImageFeatureExtractor", "size": 9}), "Image", "ViT"),
        (json!({"image_means": 0.5}), "image_means", "image_mean, "),
        (json!({"size": "224"}), "size", "integer"),
        (json!({"size": bounded}), "longest_edge", "image_processor_type"),
        (json!({"do_normalize": "no"}), "do_normalize", "true or false"),
        (json!({"interpolation": "cubic"}), "interpolation", "bicubic"),
        (json!({"input_size": [3, 8, 8], "crop_mode": "edge"}), "crop_mode", "squash"),
    ] {
        let message = resolve(&settings, DYNAMIC).unwrap_err().to_string();
        for part in [HUGGING_FACE_CONFIG, cause, choice, "models show"] {
            assert!(message.contains(part), "{settings}: no {part:?} in {message:?}");
        }
    }
}

#[test]
fn an_assumption_counts_only_if_no_stated_source_sets_the_normalization() {
    let resolve = |settings: Value| {
        let sources = [json!({"size": 9}), settings, json!({"mean": 7, "std": 7})]
            .map(|value| Sourced { value, source: Source::File("") });
        let (stated, assumed) = sources.split_at(2);
        let prologue = Prologue::default();
        Preprocessing::resolve(&Sources { stated, assumed, shape: &DYNAMIC, prologue }).unwrap()
    };
    assert_close(&resolve(json!({"do_normalize": false})).std, [1.0; 3]);
    assert_close(&resolve(json!({})).std, [7.0; 3]);
    assert_close(&resolve(with_class("ViT", json!({"size": 9}))).std, [0.5; 3]);
    let bytes = resolve(json!({"image_mean": [51], "image_std": [102], "do_rescale": false}));
    assert_close(&bytes.mean, [0.2; 3]);
    assert_close(&bytes.std, [0.4; 3]);
}

#[test]
fn the_nested_processor_replaces_the_separate_file() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name, text| std::fs::write(directory.path().join(name), text).unwrap();
    write("model.onnx", "");
    let model = ModelDirectory::locate(&directory.path().join("model.onnx")).unwrap();
    let size = || read_processor_file(&model).unwrap().map(|file| file.value["size"].clone());
    assert_eq!(size(), None);
    write(HUGGING_FACE_CONFIG, r#"{"size": 1}"#);
    write(PROCESSOR_CONFIG, r#"{"processor_class": "CLIPProcessor"}"#);
    assert_eq!(size(), Some(json!(1)));
    write(PROCESSOR_CONFIG, r#"{"image_processor": {"size": 2}}"#);
    assert_eq!(size(), Some(json!(2)));
    write(PROCESSOR_CONFIG, r#"{"image_processor": "CLIPImageProcessor"}"#);
    assert!(matches!(read_processor_file(&model), Err(ReadError::InvalidJson { .. })));
}
