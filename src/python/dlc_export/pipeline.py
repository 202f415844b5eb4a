"""A model with its own preprocessing and post-processing, independent of its library."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Callable

import torch


@dataclass
class Pipeline:
    """What `export.write` needs."""

    # Takes [batch, channels, height, width], and returns a dictionary of outputs: `logits` and
    # `image_embeds`, `logits` and `pred_boxes`, or only `image_embeds`.
    graph: torch.nn.Module
    # Converts a Pillow image to [1, channels, height, width].
    preprocess: Callable
    # Takes that tensor and the image's (width, height), and returns every label with its confidence
    # according to the original model. A detector adds `corners`. None if there are no labels.
    predict: Callable | None
    # The contents of config.json and of any other JSON files for the importer, by file name.
    files: dict
    # What these files cannot say: `boxes_max` and `text_activation`.
    settings: dict = field(default_factory=dict)


class Graph(torch.nn.Module):
    """Applies `function(model, pixel_values)`, as a module that owns the model's weights."""

    def __init__(self, model, function):
        super().__init__()
        self.model = model
        self.function = function
        self.eval()

    def forward(self, pixel_values):
        return self.function(self.model, pixel_values)


def classifier_config(labels, problem_type):
    """Returns the config.json of a classifier. By default, a single output is a regression."""
    default = "regression" if len(labels) == 1 else "single_label_classification"
    return {"id2label": dict(enumerate(labels)), "problem_type": problem_type or default}


def class_predictor(compute_logits, config):
    """Returns `Pipeline.predict` for a `classifier_config`, or None for a regression."""
    if config["problem_type"] == "regression":
        return None
    is_multi_label = config["problem_type"] == "multi_label_classification"
    labels = list(config["id2label"].values())

    def predict(pixel_values, _size):
        logits = compute_logits(pixel_values)[0]
        confidences = logits.sigmoid() if is_multi_label else logits.softmax(-1)
        pairs = list(zip(labels, confidences.tolist()))
        if len(pairs) == 1:
            # dlc reports a single score as two classes.
            pairs.append((f"not {labels[0]}", 1 - confidences.item()))
        return [{"label": label, "confidence": confidence} for label, confidence in pairs]

    return predict
