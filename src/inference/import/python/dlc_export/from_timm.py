"""Loads a directory that timm has saved, with timm's own evaluation transform and labels."""

import json
import re

import timm
import timm.data

from . import Refusal, adapters
from .convert import Graph
from .outputs import to_labels
from .pipeline import Pipeline, classifier_settings

# The architectures and tags under which timm has the image towers of CLIP and its relatives, and
# the lengths of their embeddings.
TOWER_NAMES = re.compile("clip|_pe_core_")
EMBEDDING_LENGTHS = {384, 512, 640, 768, 1024, 1152, 1280}


def load(directory):
    """Returns a classifier or a backbone as a `Graph` to export, and a `Pipeline` to verify it."""
    config = json.loads((directory / "config.json").read_text("utf-8"))
    architecture = config["architecture"]
    if not timm.is_model(architecture):
        raise Refusal(
            f"timm {timm.__version__} does not know the architecture {architecture}: set "
            "DLC_PYTHON to a Python with a version that does"
        )
    # transformers saves a backbone without its head, but with the number of its classes.
    options = {"num_classes": 0} if config.get("architectures") == ["TimmWrapperModel"] else {}
    name = f"local-dir:{directory}"
    model = timm.create_model(name, pretrained=True, exportable=True, **options).eval()
    # With a PEFT adapter, `original` runs it as PEFT does, and `model` has it merged for the
    # export.
    original, model = adapters.apply(model, directory)
    data_config = timm.data.resolve_model_data_config(model)
    transform = timm.data.create_transform(**data_config)
    mode = "L" if data_config["input_size"][0] == 1 else "RGB"

    def preprocess(image):
        return transform(image.convert(mode))

    if model.num_classes == 0 or is_projection(model, architecture):
        graph = Graph(model, embed)
        return graph, Pipeline(Graph(original, embed).run, preprocess, "embedding")
    settings = classifier_settings(
        labels_of(model),
        config.get("problem_type"),
        lambda image: original(preprocess(image)[None]),
    )
    # The reference tensors come from `model`. The reference labels and confidences come from
    # `original`, through `settings`, except for a regression, which has none.
    graph = Graph(model, classify)
    return graph, Pipeline(graph.run, preprocess, **settings)


def is_projection(model, architecture):
    """Returns whether the head of `model` projects to CLIP's embeddings, instead of classifying.

    timm stores that projection as a head, with an unnamed class for each dimension.
    """
    name = f"{architecture}.{model.pretrained_cfg.get('tag')}"
    if not TOWER_NAMES.search(name) or model.num_classes not in EMBEDDING_LENGTHS:
        return False
    # Fine-tuning on ImageNet has replaced the projection.
    if "_ft_in" in name:
        return False
    labels = enumerate(labels_of(model))
    return all(label in (str(index), f"LABEL_{index}") for index, label in labels)


def embed(model, pixel_values):
    return {"image_embeds": model(pixel_values)}


def classify(model, pixel_values):
    hidden = model.forward_features(pixel_values)
    return {
        "logits": model.forward_head(hidden),
        "image_embeds": model.forward_head(hidden, pre_logits=True),
    }


def labels_of(model):
    if names := model.pretrained_cfg.get("label_names"):
        return to_labels(names)
    subset = timm.data.infer_imagenet_subset(model)
    if subset is None:
        return [str(index) for index in range(model.num_classes)]
    return imagenet_labels(subset)


def imagenet_labels(subset):
    dataset = timm.data.ImageNetInfo(subset)
    return [dataset.index_to_description(index) for index in range(dataset.num_classes())]
