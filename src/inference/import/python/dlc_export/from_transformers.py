"""Loads a directory that transformers has saved. The name of its class shows its task."""

import inspect
import json
import math
import re
import tempfile
from pathlib import Path
from unittest import mock

import huggingface_hub
import torch
import transformers
from PIL import Image
from transformers.image_utils import load_image
from transformers.models.auto import modeling_auto

from . import Refusal, adapters
from .convert import Graph
from .outputs import to_labels
from .pipeline import Pipeline, box_predictions, classifier_settings

SUPPORTED = (
    "choose a model for image classification, embeddings, object detection, semantic segmentation "
    "or depth"
)
# Parameters that inference does not use, and that checkpoints therefore omit.
UNUSED_PARAMETERS = ("num_batches_tracked", "mask_token")
CLASS_TOKENS = ("cls_token", "class_embedding")
# The post-processing of Mask2Former resizes its masks to this size, whatever the image's is.
MASK2FORMER_SIZE = (384, 384)


def load(directory):
    """Returns the model in `directory` as a `Graph` to export, and a `Pipeline` to verify it."""
    original, model, has_pooler = load_model(directory)
    processor = load_processor(directory)

    def process(image):
        return processor(images=load_image(image), return_tensors="pt")

    name = type(model).__name__
    if name.endswith("ForObjectDetection"):
        function = detect
        settings = detector_settings(original, processor, process)
    elif "ForImageClassification" in name:
        function = classify
        labels = labels_of(model)
        problem_type = model.config.problem_type
        settings = classifier_settings(
            labels, problem_type, lambda image: original(**process(image)).logits
        )
    elif name.endswith("Segmentation"):
        function = segment
        settings = segmentation_settings(original, processor, process)
    elif name.endswith("ForDepthEstimation"):
        function = estimate_depth
        settings = depth_settings(original, processor, process)
    elif hasattr(model, "get_image_features"):
        function = embed_with_image_tower
        settings = {"task": "embedding", "text_activation": text_activation(model)}
    elif re.search("For[A-Z]", name):
        raise Refusal(f"dlc does not know the task of {name}: {SUPPORTED}")
    else:
        function = embed if has_pooler else embed_without_pooler
        settings = {"task": "embedding"}
    preprocess = select_inputs(process, type(processor).__name__, takes_mask=function is detect)
    return Graph(model, function), Pipeline(Graph(original, function).run, preprocess, **settings)


def select_inputs(process, name, takes_mask):
    """Wraps the processor so that it returns a pixel mask only if the graph needs that mask."""
    # A wide and a tall image show whether the processor pads.
    inputs = [process(Image.new("RGB", size)) for size in [(300, 200), (101, 333)]]
    if "pixel_values" not in inputs[0] or inputs[0]["pixel_values"].ndim != 4:
        raise Refusal(
            f"{name} does not make one tensor of pixels per image: choose a variant of the model "
            "with a fixed resolution"
        )
    # Without padding the mask is all ones, which the model also assumes if it gets no mask.
    pads = any("pixel_mask" in batch and not batch["pixel_mask"].all() for batch in inputs)
    return process if takes_mask and pads else lambda image: process(image)["pixel_values"]


def load_model(directory):
    """Returns the model as transformers runs it, and the model to export.

    The third value is False if the checkpoint has no weights for its pooler.
    """
    model_type = json.loads((directory / "config.json").read_text("utf-8")).get("model_type")
    if model_type not in transformers.CONFIG_MAPPING:
        raise Refusal(
            f"transformers {transformers.__version__} does not know the model type {model_type}: "
            "set DLC_PYTHON to a Python with a version that does"
        )
    config = load_config(directory)
    adapted = adapters.read_weights(directory)
    follow_adapter(config, adapters.read_config(directory), adapted)
    model, loading = model_class(config).from_pretrained(
        directory,
        config=config,
        dtype=torch.float32,
        ignore_mismatched_sizes=True,
        trust_remote_code=False,
        # This overrides any attention kernel that config.json names, which would be remote code.
        attn_implementation="eager",
        output_loading_info=True,
    )
    # Missing weights are random, and the verification would compare them with themselves.
    missing = {*loading["missing_keys"], *(entry[0] for entry in loading["mismatched_keys"])}
    missing = sorted(key for key in missing - set(adapted) if not key.endswith(UNUSED_PARAMETERS))
    required = [key for key in missing if not key.startswith("pooler.")]
    if required:
        raise Refusal(
            f"the checkpoint has no fitting weights for {required[0]}, so that "
            f"{type(model).__name__} would give random results: save the whole model again"
        )
    return *adapters.apply(model.eval(), directory), not missing


def load_config(directory):
    """Returns the configuration, without asking the hub about its backbone.

    transformers 4 has saved only the name of a backbone. Its successor asks whether that name is a
    repository, although the file says whether it belongs to timm.
    """
    settings = json.loads((directory / "config.json").read_text("utf-8"))

    def is_repository(name):
        if "/" in name and not settings.get("use_timm_backbone"):
            raise Refusal(
                f"its config.json lacks the settings of its backbone {name}: load the model with "
                "transformers 5, and save it again"
            )
        return False

    with mock.patch.object(huggingface_hub.HfApi, "repo_exists", side_effect=is_repository):
        return transformers.AutoConfig.from_pretrained(directory, trust_remote_code=False)


def follow_adapter(config, adapter_config, adapted):
    """Updates the model's class and its number of labels in `config` to match the adapter.

    A PEFT adapter may bring a head that its base model lacks, or has in another size. `adapted`
    holds the adapter's tensors by name.
    """
    if name := (adapter_config.get("auto_mapping") or {}).get("base_model_class"):
        config.architectures = [name]
    heads = [adapted[key] for key in adapted if re.fullmatch(r"classifier\.(\d+\.)?bias", key)]
    if heads and len(heads[0]) != config.num_labels:
        config.id2label = {index: str(index) for index in range(len(heads[0]))}


def model_class(config):
    default = modeling_auto.MODEL_MAPPING_NAMES.get(config.model_type)
    name = (config.architectures or [default])[0]
    found = getattr(transformers, str(name), None)
    if found is None:
        raise Refusal(f"transformers has no class {name}: {SUPPORTED}")
    parameters = inspect.signature(found.forward).parameters
    is_dual_encoder = hasattr(found, "get_image_features") and hasattr(found, "get_text_features")
    needs_text = "input_ids" in parameters and not is_dual_encoder
    if "pixel_values" not in parameters or needs_text:
        raise Refusal(f"{name} does not run on an image alone: {SUPPORTED}")
    return found


def load_processor(directory):
    settings, _ = transformers.ImageProcessingMixin.get_image_processor_dict(directory)
    name = settings.get("image_processor_type")
    load = transformers.AutoImageProcessor.from_pretrained
    # Without a name, the model's configuration chooses the class.
    if not isinstance(name, str):
        return load(directory, config=load_config(directory), trust_remote_code=False)
    if not name.endswith("FeatureExtractor"):
        return load(directory, trust_remote_code=False)
    # In transformers 4, this was a second name of the processor, which its successor does not know.
    settings["image_processor_type"] = name.replace("FeatureExtractor", "ImageProcessor")
    with tempfile.TemporaryDirectory() as renamed:
        Path(renamed, "preprocessor_config.json").write_text(json.dumps(settings))
        return load(renamed, trust_remote_code=False)


def labels_of(model):
    id2label = model.config.id2label
    return to_labels(id2label.get(index, index) for index in range(model.config.num_labels))


def classify(model, pixel_values):
    """Returns the logits, and the input of the classification head if that is one vector."""
    head = getattr(model, "classifier", None) or getattr(model, "cls_classifier", None)
    if head is None:
        return {"logits": model(pixel_values=pixel_values).logits}
    inputs = []
    with head.register_forward_pre_hook(lambda _, arguments: inputs.append(arguments[0])):
        outputs = {"logits": model(pixel_values=pixel_values).logits}
    if len(inputs) == 1 and all(size == 1 for size in inputs[0].shape[2:]):
        outputs["image_embeds"] = inputs[0].flatten(1)
    return outputs


def detect(model, pixel_values, pixel_mask=None):
    mask = {} if pixel_mask is None else {"pixel_mask": pixel_mask}
    outputs = model(pixel_values=pixel_values, **mask)
    return {"logits": outputs.logits, "pred_boxes": outputs.pred_boxes}


def detector_settings(model, processor, process):
    labels = labels_of(model)

    def predict(image):
        [found] = processor.post_process_object_detection(
            model(**process(image)), threshold=0.0, target_sizes=[image.size[::-1]]
        )
        return box_predictions(found, labels)

    detector = {"boxes_max": boxes_max(processor), "ignores_padding": True}
    return {"task": "detection", "labels": labels, "predict": predict, "detector": detector}


def boxes_max(processor):
    """Returns the processor's limit on the boxes per image, or None.

    Conditional and deformable DETR keep a fixed number of boxes, the others one per query.
    """
    top_k = inspect.signature(processor.post_process_object_detection).parameters.get("top_k")
    return top_k and top_k.default


def segment(model, pixel_values):
    """Returns the score of each class per pixel. MaskFormer's is a sum over its masks."""
    outputs = model(pixel_values=pixel_values)
    if "masks_queries_logits" not in outputs:
        return {"logits": outputs.logits}
    masks = outputs.masks_queries_logits
    if model.config.model_type == "mask2former":
        masks = torch.nn.functional.interpolate(masks, MASK2FORMER_SIZE, mode="bilinear")
    # The last class is "no object".
    classes = outputs.class_queries_logits.softmax(-1)[..., :-1]
    scores = classes.transpose(1, 2) @ masks.sigmoid().flatten(2)
    return {"logits": scores.unflatten(2, masks.shape[2:])}


def segmentation_settings(model, processor, process):
    labels = labels_of(model)
    postprocess = find_postprocessor(processor, "semantic_segmentation")

    def predict_map(image):
        return postprocess(model(**process(image)), target_sizes=[image.size[::-1]])[0]

    # A model with one output channel separates foreground from background. The library's argmax
    # over that channel is always 0, so it cannot serve as a reference.
    return {
        "task": "segmentation",
        "labels": labels,
        "predict_map": predict_map if len(labels) > 1 else None,
    }


def estimate_depth(model, pixel_values):
    return {"predicted_depth": model(pixel_values=pixel_values).predicted_depth}


def depth_settings(model, processor, process):
    postprocess = find_postprocessor(processor, "depth_estimation")

    def predict_map(image):
        return postprocess(model(**process(image)))[0]["predicted_depth"]

    return {"task": "depth", "predict_map": predict_map}


def find_postprocessor(processor, task):
    if not hasattr(processor, f"post_process_{task}"):
        raise Refusal(
            f"{type(processor).__name__} has no post_process_{task}, to compare dlc with: save the "
            "model with its own processor, or use `dlc.Model.from_torch`"
        )
    return getattr(processor, f"post_process_{task}")


def text_activation(model):
    """Returns how the zero-shot pipeline scores labels, or None if the model is not like CLIP."""
    if not hasattr(model, "logit_scale"):
        return None
    return "sigmoid" if "siglip" in model.config.model_type else "softmax"


def embed_with_image_tower(model, pixel_values):
    return {"image_embeds": model.get_image_features(pixel_values=pixel_values).pooler_output}


def embed_without_pooler(model, pixel_values):
    return embed(model, pixel_values, has_pooler=False)


def embed(model, pixel_values, has_pooler=True):
    """Returns the model's projection, or else its pooled output, or else its class token."""
    outputs = model(pixel_values=pixel_values)
    if outputs.get("image_embeds") is not None:
        return {"image_embeds": outputs["image_embeds"]}
    if has_pooler and outputs.get("pooler_output") is not None:
        return {"image_embeds": outputs["pooler_output"].flatten(1)}
    has_class_token = any(name.endswith(CLASS_TOKENS) for name, _ in model.named_parameters())
    tokens = outputs.get("last_hidden_state")
    if not has_class_token or tokens is None or tokens.ndim != 3:
        raise Refusal(
            f"{type(model).__name__} has neither a pooled output nor a class token, so its "
            "embedding is undefined: add the pooling that you want, and use `dlc.Model.from_torch`"
        )
    return {"image_embeds": tokens[:, 0]}


@torch.no_grad()
def embed_texts(directory, batches):
    """Returns one unit vector per text, and the `scale` and `bias` that map cosines to logits."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(directory, trust_remote_code=False)
    model, _, _ = load_model(directory)
    if text_activation(model) is None:
        raise Refusal(f"{type(model).__name__} does not embed texts: choose a CLIP or SigLIP model")
    positions = getattr(model.config.text_config, "max_position_embeddings", math.inf)
    length = min(tokenizer.model_max_length, positions)
    padding = {"padding": True, "truncation": True, "max_length": length}
    if "siglip" in model.config.model_type:
        # SigLIP was trained on texts that are padded to a fixed length.
        padding.update(padding="max_length", max_length=min(64, positions))
    image = load_processor(directory)(images=Image.new("RGB", (64, 64)), return_tensors="pt")
    scale = model.logit_scale.exp().item()
    bias = model.logit_bias.item() if hasattr(model, "logit_bias") else 0.0
    embeddings = []
    for batch in batches:
        outputs = model(**tokenizer(batch, return_tensors="pt", **padding), **image)
        texts = torch.nn.functional.normalize(outputs.text_embeds)
        check_logits(model, image, scale * texts, bias, outputs.logits_per_image)
        embeddings += texts.tolist()
    return {"embeddings": embeddings, "scale": scale, "bias": bias}


def check_logits(model, image, weights, bias, expected):
    """Refuses a model whose own logits are not a linear function of the exported embedding."""
    embedding = model.get_image_features(pixel_values=image["pixel_values"]).pooler_output
    logits = torch.nn.functional.normalize(embedding) @ weights.T + bias
    if not torch.allclose(logits, expected, atol=0.01):
        raise Refusal(
            f"{type(model).__name__} does not score labels by cosine similarity: choose a CLIP or "
            "SigLIP model"
        )
