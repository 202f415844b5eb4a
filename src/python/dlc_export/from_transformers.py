"""Loads a directory that transformers has saved: a classifier, a detector or an embedding model."""

import inspect
import json

import torch
import transformers
from transformers.models.auto import modeling_auto

from . import Refusal
from .pipeline import Graph, Pipeline, class_predictor, classifier_config

SUPPORTED = "choose an image classifier, an object detector or an image embedding model"
# Parameters that inference does not use, and that checkpoints therefore omit.
UNUSED_PARAMETERS = ("num_batches_tracked", "mask_token")
CLASS_TOKENS = ("cls_token", "class_embedding")


def load(directory):
    """Returns the `Pipeline` of the model in `directory`."""
    model, has_pooler = load_model(directory)
    processor = load_processor(directory)

    def preprocess(image):
        pixel_values = processor(images=image, return_tensors="pt").get("pixel_values")
        if pixel_values is None or pixel_values.ndim != 4:
            raise Refusal(
                f"{type(processor).__name__} does not make one tensor of pixels per image: choose "
                "a variant of the model with a fixed resolution"
            )
        return pixel_values.float()

    name = type(model).__name__
    config = {"model_type": model.config.model_type, "architectures": [name]}
    # This includes the defaults of the processor's class, which its own file may omit.
    resolved = json.loads(processor.to_json_string())
    files = {"config.json": config, "preprocessor_config.json": resolved}
    if name.endswith("ForObjectDetection"):
        config["id2label"] = dict(enumerate(labels_of(model)))
        settings = {"boxes_max": boxes_max(processor)}
        predict = box_predictor(model, processor)
        return Pipeline(Graph(model, detect), preprocess, predict, files, settings)
    if "ForImageClassification" in name:
        config.update(classifier_config(labels_of(model), model.config.problem_type))
        predict = class_predictor(lambda pixels: model(pixel_values=pixels).logits, config)
        return Pipeline(Graph(model, classify), preprocess, predict, files)
    if hasattr(model, "get_image_features"):
        settings = {"text_activation": text_activation(model)}
        return Pipeline(Graph(model, embed_with_image_tower), preprocess, None, files, settings)
    graph = Graph(model, lambda model, pixels: embed(model, pixels, has_pooler))
    return Pipeline(graph, preprocess, None, files)


def load_model(directory):
    """Returns the model, and False if the checkpoint has no weights for its pooler."""
    model_type = json.loads((directory / "config.json").read_text("utf-8")).get("model_type")
    if model_type not in transformers.CONFIG_MAPPING:
        raise Refusal(
            f"transformers {transformers.__version__} does not know the model type {model_type}: "
            "set DLC_PYTHON to a Python with a version that does"
        )
    config = transformers.AutoConfig.from_pretrained(directory, trust_remote_code=False)
    model, loading = model_class(config).from_pretrained(
        directory,
        dtype=torch.float32,
        use_safetensors=True,
        trust_remote_code=False,
        # It also overrides a config.json that names an attention kernel, which is remote code.
        attn_implementation="eager",
        output_loading_info=True,
    )
    # Missing weights are random, and the verification would compare them with themselves.
    missing = sorted(key for key in loading["missing_keys"] if not key.endswith(UNUSED_PARAMETERS))
    required = [key for key in missing if not key.startswith("pooler.")]
    if required:
        raise Refusal(
            f"the checkpoint has no weights for {required[0]}, so that {type(model).__name__} "
            "would give random results: save the whole model again"
        )
    return model.eval(), not missing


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
    return transformers.AutoImageProcessor.from_pretrained(directory, trust_remote_code=False)


def labels_of(model):
    id2label = model.config.id2label
    return [str(id2label.get(index, index)) for index in range(model.config.num_labels)]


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


def detect(model, pixel_values):
    """Needs no `pixel_mask`, because each image runs alone, without padding."""
    outputs = model(pixel_values=pixel_values)
    return {"logits": outputs.logits, "pred_boxes": outputs.pred_boxes}


def box_predictor(model, processor):
    labels = labels_of(model)

    def predict(pixel_values, size):
        outputs = model(pixel_values=pixel_values)
        [found] = processor.post_process_object_detection(
            outputs, threshold=0.0, target_sizes=[size[::-1]]
        )
        rows = zip(*(found[key].tolist() for key in ("labels", "scores", "boxes")))
        return [
            {"label": labels[index], "confidence": score, "corners": corners}
            for index, score, corners in rows
        ]

    return predict


def boxes_max(processor):
    """Conditional and deformable DETR keep a fixed number of boxes, the others one per query."""
    top_k = inspect.signature(processor.post_process_object_detection).parameters.get("top_k")
    return top_k and top_k.default


def text_activation(model):
    """Returns how the zero-shot pipeline scores labels, or None if the model is not like CLIP."""
    if not hasattr(model, "logit_scale"):
        return None
    return "sigmoid" if "siglip" in model.config.model_type else "softmax"


def embed_with_image_tower(model, pixel_values):
    return {"image_embeds": model.get_image_features(pixel_values=pixel_values).pooler_output}


def embed(model, pixel_values, has_pooler):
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
            "embedding is undefined: add the pooling that you want, and export it to ONNX yourself"
        )
    return {"image_embeds": tokens[:, 0]}
