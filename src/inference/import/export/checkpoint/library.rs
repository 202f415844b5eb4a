//! Recognizes the library that has saved a checkpoint, and refuses a checkpoint whose configuration
//! shows that dlc cannot export it to ONNX.

use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use serde_json::Value;

use crate::directory::{CONFIG_BYTES_MAX, ModelDirectory};
use crate::export::error::{ExportError, invalid};
use crate::file_names::{
    ADAPTER_CONFIG, ADAPTER_WEIGHTS, CONFIG_FILES, OPEN_CLIP_CONFIG, OPEN_CLIP_WEIGHTS, WEIGHTS,
};

/// The transformers model classes that predict labeled masks, from which the exporter makes a
/// semantic segmentation.
const MASK_CLASSIFIERS: [&str; 2] =
    ["MaskFormerForInstanceSegmentation", "Mask2FormerForUniversalSegmentation"];

/// Families of models that dlc cannot run for one reason.
struct UnsupportedFamilies {
    /// The values of `model_type`, without the suffixes of versions and variants.
    types: &'static [&'static str],
    /// The ends of the names of model classes, which also cover families that `types` lacks.
    classes: &'static [&'static str],
    reason: &'static str,
    alternative: &'static str,
}

const UNSUPPORTED_FAMILIES: [UnsupportedFamilies; 3] = [
    UnsupportedFamilies {
        types: &["sam", "edgetam", "seggpt", "clipseg"],
        classes: &[],
        reason: "needs a prompt with each image, such as a point or a box",
        alternative: "a model for semantic segmentation, such as \
                      nvidia/segformer-b0-finetuned-ade-512-512",
    },
    UnsupportedFamilies {
        types: &["owlvit", "owlv2", "grounding-dino", "mm-grounding-dino", "omdet-turbo"],
        classes: &[],
        reason: "needs a text that names the objects to find",
        alternative: "a detector with fixed classes, such as facebook/detr-resnet-50",
    },
    UnsupportedFamilies {
        types: &[
            "blip",
            "instructblip",
            "instructblipvideo",
            "florence",
            "git",
            "idefics",
            "kosmos",
            "llava",
            "paligemma",
            "pix2struct",
            "vilt",
            "vision-encoder-decoder",
        ],
        classes: &["ForConditionalGeneration", "ForCausalLM", "ChatModel"],
        reason: "generates text, or needs a text with each image",
        alternative: "a CLIP or SigLIP model, such as google/siglip-base-patch16-224, for \
                      embeddings or with --labels. Or run this model in an OpenAI-compatible \
                      server, such as vLLM, and add `--endpoint URL --prompt TEXT`",
    },
];

/// A kind of checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Library {
    /// A checkpoint of transformers, or of timm, which uses the same file names. It may include an
    /// adapter.
    Transformers,
    OpenClip,
    /// A PEFT adapter, such as LoRA weights, without its base model.
    Peft,
}

impl Library {
    /// Detects the library of the checkpoint in `directory`.
    pub(super) fn of_directory(directory: &ModelDirectory) -> Result<Option<Library>, ExportError> {
        // Whoever needs the other settings reports an invalid file.
        let read = |name| Ok(read_json(directory, name).unwrap_or_default());
        Library::detect(|name| Ok(directory.has(name)), read)
    }

    /// Detects a checkpoint's library from the files that it `has`, and from the configurations
    /// that
    /// `read` returns. Of several libraries, it takes the one that the checkpoint is meant for.
    pub(super) fn detect(
        has: impl Fn(&str) -> Result<bool, ExportError>,
        mut read: impl FnMut(&'static str) -> Result<Value, ExportError>,
    ) -> Result<Option<Library>, ExportError> {
        if Library::Transformers.has_files(&has)? {
            let config = read(CONFIG_FILES[0])?;
            // transformers runs the whole of a CLIP, so only timm must give way to open_clip.
            let is_part_of_clip = is_timm(&config)
                && Library::OpenClip.has_files(&has)?
                && is_image_tower(&config, &read(OPEN_CLIP_CONFIG)?);
            return Ok(Some(if is_part_of_clip {
                Library::OpenClip
            } else {
                Library::Transformers
            }));
        }
        for library in [Library::OpenClip, Library::Peft] {
            if library.has_files(&has)? {
                return Ok(Some(library));
            }
        }
        Ok(None)
    }

    /// Returns whether a checkpoint `has` the configuration and the weights of this library.
    fn has_files(
        self,
        has: impl Fn(&str) -> Result<bool, ExportError>,
    ) -> Result<bool, ExportError> {
        let (config, weights): (_, &[_]) = match self {
            Library::Transformers => (CONFIG_FILES[0], &WEIGHTS),
            Library::OpenClip => (OPEN_CLIP_CONFIG, &OPEN_CLIP_WEIGHTS),
            Library::Peft => (ADAPTER_CONFIG, &ADAPTER_WEIGHTS),
        };
        Ok(has(config)? && first_of(weights, has)?.is_some())
    }

    /// Returns the library of the `base` model of a PEFT `adapter`, and fails unless that is an
    /// exportable checkpoint of transformers or timm. The adapter's configuration files take
    /// precedence, because the base may lack an image processor.
    pub(super) fn of_base(
        base: &ModelDirectory,
        adapter: &ModelDirectory,
    ) -> Result<Library, ExportError> {
        let library = Library::Transformers;
        if !library.has_files(|name| Ok(base.has(name)))? {
            let name = read_json(adapter, ADAPTER_CONFIG)?["base_model_name_or_path"].take();
            return Err(ExportError::NoBase(name.as_str().unwrap_or_default().into()));
        }
        let read = |name| read_json(if adapter.has(name) { adapter } else { base }, name);
        check_transformers(read).map(|()| library)
    }

    /// Returns the files that may hold the model's own weights, in order of precedence.
    pub(super) fn weights_files(self) -> &'static [&'static str] {
        match self {
            Library::Transformers => &WEIGHTS,
            Library::OpenClip => &OPEN_CLIP_WEIGHTS,
            Library::Peft => &[],
        }
    }

    pub(super) fn configuration_files(self) -> Vec<&'static str> {
        match self {
            Library::Transformers | Library::Peft => {
                [&CONFIG_FILES[..], &[ADAPTER_CONFIG]].concat()
            }
            Library::OpenClip => vec![OPEN_CLIP_CONFIG, ADAPTER_CONFIG],
        }
    }

    pub(super) fn check_configuration(self, directory: &ModelDirectory) -> Result<(), ExportError> {
        match self {
            Library::Transformers => check_transformers(|name| read_json(directory, name)),
            Library::OpenClip | Library::Peft => Ok(()),
        }
    }
}

fn is_timm(config: &Value) -> bool {
    config["architecture"].is_string()
}

/// Returns whether the model with timm's `config` is only the image tower of the model with the
/// configuration `open_clip`. timm stores a tower's projection as a head, with a class for each
/// dimension of the embedding.
fn is_image_tower(config: &Value, open_clip: &Value) -> bool {
    let classes = config.get("num_classes").unwrap_or(&config["pretrained_cfg"]["num_classes"]);
    classes.is_null() || *classes == 0 || *classes == open_clip["model_cfg"]["embed_dim"]
}

/// Returns the first of `names` that exists.
pub(super) fn first_of(
    names: &[&'static str],
    has: impl Fn(&str) -> Result<bool, ExportError>,
) -> Result<Option<&'static str>, ExportError> {
    for name in names {
        if has(name)? {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// Returns whether the checkpoint also has a text encoder, as CLIP and SigLIP do.
pub(super) fn has_text_tower(directory: &ModelDirectory) -> Result<bool, ExportError> {
    let config = read_json(directory, CONFIG_FILES[0])?;
    let has_text_config = !config["text_config"].is_null() || !config["text_config_dict"].is_null();
    // The defaults of these two have a text tower.
    let is_known = config["model_type"] == "clip" || config["model_type"] == "siglip";
    Ok(has_text_config || is_known || directory.has(OPEN_CLIP_CONFIG))
}

/// Fails if the `config.json` in `directory` names a family of models that needs a prompt or a
/// text, or that generates text. An ONNX file of such a model is of no use either.
pub(super) fn check_family(directory: &ModelDirectory) -> Result<(), ExportError> {
    // Whoever needs the other settings reports an invalid file.
    let config = read_json(directory, CONFIG_FILES[0]).unwrap_or_default();
    let model_type = config["model_type"].as_str().unwrap_or_default();
    let class = config["architectures"][0].as_str().unwrap_or_default();
    for UnsupportedFamilies { types, classes, reason, alternative } in UNSUPPORTED_FAMILIES {
        if types.iter().any(|family| is_in_family(model_type, family))
            || classes.iter().any(|end| class.ends_with(end))
        {
            let model_type = model_type.into();
            return Err(ExportError::UnsupportedFamily { model_type, reason, alternative });
        }
    }
    Ok(())
}

/// Returns whether `model_type` is `family`, or a version or a variant of it, such as `sam2_video`.
/// An image encoder that was saved alone, such as `sam_vision_model`, needs no prompt.
fn is_in_family(model_type: &str, family: &str) -> bool {
    let Some(suffix) = model_type.strip_prefix(family) else { return false };
    !suffix.starts_with(char::is_alphabetic) && !suffix.ends_with("_model")
}

fn check_transformers(
    read: impl Fn(&'static str) -> Result<Value, ExportError>,
) -> Result<(), ExportError> {
    let mut files = Vec::new();
    for name in CONFIG_FILES {
        let file = read(name)?;
        if !file["auto_map"].is_null() || !file["image_processor"]["auto_map"].is_null() {
            return Err(ExportError::RemoteCode(name));
        }
        files.push(file);
    }
    let config = &files[0];
    let processors = &files[1..];
    // transformers would load the weights from the path in this setting.
    if config["transformers_weights"].as_str().is_some_and(|name| name != WEIGHTS[0]) {
        return Err(invalid(CONFIG_FILES[0], "`transformers_weights` names another file"));
    }
    // timm has no task classes, and keeps its preprocessing in `config.json`, so the remaining
    // checks do not apply.
    if is_timm(config) {
        return Ok(());
    }
    if let Some(class) = config["architectures"][0].as_str()
        && !is_supported_class(class, config["is_encoder_decoder"] == true)
    {
        return Err(ExportError::UnsupportedTask(class.into()));
    }
    if processors.iter().all(Value::is_null) {
        return Err(ExportError::NoProcessor);
    }
    Ok(())
}

/// Returns whether the exporter supports the task of a transformers class. Classes with a head are
/// named `ModelForTask`, but "For" also occurs inside names such as `PoolFormer`.
fn is_supported_class(class: &str, is_encoder_decoder: bool) -> bool {
    let mut tasks = class.rmatch_indices("For").map(|(index, word)| &class[index + word.len()..]);
    match tasks.find(|task| task.starts_with(char::is_uppercase)) {
        Some("ObjectDetection" | "SemanticSegmentation" | "DepthEstimation") => true,
        Some(task) => task.starts_with("ImageClassification") || MASK_CLASSIFIERS.contains(&class),
        None => !is_encoder_decoder,
    }
}

/// Parses the checkpoint's JSON file `name`. Returns `Null` if the file does not exist.
pub(crate) fn read_json(directory: &ModelDirectory, name: &str) -> Result<Value, ExportError> {
    if !directory.has(name) {
        return Ok(Value::Null);
    }
    let bytes = directory.read(name, CONFIG_BYTES_MAX).map_err(ExportError::file(name))?;
    json::parse(&bytes, JsonKind::Settings).map_err(|error| invalid(name, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_family_is_refused_by_its_model_type() {
        let is_refused = |model_type: &str| {
            let directory = tempfile::tempdir().unwrap();
            let config = serde_json::json!({ "model_type": model_type }).to_string();
            std::fs::write(directory.path().join("config.json"), config).unwrap();
            check_family(&ModelDirectory::new(directory.path()).unwrap()).is_err()
        };
        for model_type in
            ["sam", "sam_hq", "sam2_video", "sam3", "blip", "blip-2", "owlv2", "grounding-dino"]
        {
            assert!(is_refused(model_type), "{model_type}");
        }
        for model_type in ["", "clip", "dinov2", "vit", "samba", "blip_vision_model"] {
            assert!(!is_refused(model_type), "{model_type}");
        }
    }

    #[test]
    fn open_clip_gets_a_checkpoint_of_which_timm_has_only_the_image_tower() {
        let library = |config: Value| {
            let open_clip = serde_json::json!({"model_cfg": {"embed_dim": 512}});
            let read =
                |name| Ok(if name == OPEN_CLIP_CONFIG { &open_clip } else { &config }.clone());
            Library::detect(|_| Ok(true), read).unwrap().unwrap()
        };
        let timm = |classes| serde_json::json!({"architecture": "vit", "num_classes": classes});
        assert_eq!(library(timm(512)), Library::OpenClip);
        assert_eq!(library(timm(0)), Library::OpenClip);
        assert_eq!(library(timm(37)), Library::Transformers);
        assert_eq!(library(serde_json::json!({"model_type": "clip"})), Library::Transformers);
    }

    #[test]
    fn the_task_is_the_end_of_the_class_name() {
        for class in [
            "PoolFormerModel",
            "PoolFormerForImageClassification",
            "DeiTForImageClassificationWithTeacher",
            "CLIPVisionModelWithProjection",
            "Mask2FormerForUniversalSegmentation",
        ] {
            assert!(is_supported_class(class, false), "{class}");
        }
        assert!(is_supported_class("DetrForObjectDetection", true));
        for class in ["OneFormerForUniversalSegmentation", "DetrForSegmentation", "BertForMaskedLM"]
        {
            assert!(!is_supported_class(class, false), "{class}");
        }
        assert!(!is_supported_class("VisionEncoderDecoderModel", true));
    }
}
