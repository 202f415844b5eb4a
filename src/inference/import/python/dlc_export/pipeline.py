"""A model with its own preprocessing and post-processing, independent of its library."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Callable

# How many of the most confident classes are recorded for each test image. The verification compares
# only the best few.
CLASSES_MAX = 1000


@dataclass
class Pipeline:
    """The original model with its preprocessing and task, against which an export is verified."""

    # Takes a batch of the arrays of `preprocess`, and their pixel masks or None. Returns a
    # dictionary of arrays.
    run: Callable
    # Converts a Pillow image to a tensor, an array, or the result of a processor.
    preprocess: Callable
    # A value of `--task`. It is None if the user has named none.
    task: str | None
    labels: list = field(default_factory=list)
    # The name of the output that the task should use, if the model has several candidates.
    output: str | None = None
    # The `model_type` of an embedding model from transformers, which shows whether it has a class
    # token.
    model_type: str | None = None
    # "softmax" or "sigmoid", which turns scores into confidences. If None, it is inferred later.
    activation: str | None = None
    # Takes a Pillow image, and returns each label with its `confidence` as the model's library
    # computes it. A detector adds `corners`. None if there is no such postprocessor.
    predict: Callable | None = None
    # Takes a Pillow image, and returns the library's class or depth of each pixel, as a tensor.
    predict_map: Callable | None = None
    # What is declared about a detector: see src/inference/import/detectors/evidence.rs.
    detector: dict = field(default_factory=dict)
    # How zero-shot labels are scored, if the model has a text tower.
    text_activation: str | None = None
    # Takes the directory with `description.json`, and raises if the outputs do not suit the task.
    # It is None if the `dlc` command runs the export, because that command checks the result
    # itself.
    check_outputs: Callable | None = None


def classifier_settings(labels, problem_type, compute_logits):
    """Returns the fields of a `Pipeline` whose outputs are `logits` and perhaps `image_embeds`.

    `compute_logits` takes a Pillow image. Without a `problem_type`, one label means a regression.
    """
    settings = {"labels": labels, "output": "logits"}
    if problem_type == "regression" or (problem_type is None and len(labels) == 1):
        return {**settings, "task": "raw"}
    is_multi_label = problem_type == "multi_label_classification" or len(labels) == 1

    def predict(image):
        logits = compute_logits(image)[0].detach()
        confidences = logits.sigmoid() if is_multi_label else logits.softmax(-1)
        pairs = sorted(zip(labels, confidences.tolist()), key=lambda pair: -pair[1])[:CLASSES_MAX]
        return [{"label": label, "confidence": confidence} for label, confidence in pairs]

    return {
        **settings,
        "task": "multi-label" if is_multi_label else "classification",
        "activation": "sigmoid" if is_multi_label else "softmax",
        "predict": predict,
    }


def box_predictions(found, labels):
    """Converts the `labels`, `scores` and `boxes` of one image for `Pipeline.predict`."""
    rows = zip(*(found[key].tolist() for key in ("labels", "scores", "boxes")))
    return [
        {"label": labels[index] if labels else str(index), "confidence": score, "corners": corners}
        for index, score, corners in rows
    ]
