"""Names the outputs of a model, and finds the one that its task needs. It never guesses a task."""

import dataclasses
import math
from collections.abc import Mapping

from . import Refusal

# Among several vectors, these names of transformers decide, in this order.
SCORE_NAMES = ("logits",)
EMBEDDING_NAMES = ("image_embeds", "pooler_output")
# The same among several maps, with the name of torchvision.
MAP_NAMES = ("logits", "predicted_depth", "out")
MAP_TASKS = ("segmentation", "matting", "depth")
# As in src/model/manifest.rs.
LABEL_BYTES_MAX = 200


def flatten(result, name=""):
    """Returns the tensors in any nesting of dictionaries, tuples and data classes, by name."""
    if hasattr(result, "shape"):
        return {name or "output": result}
    if isinstance(result, Mapping):
        items = result.items()
    elif hasattr(result, "_asdict"):
        items = result._asdict().items()
    elif dataclasses.is_dataclass(result):
        items = vars(result).items()
    elif isinstance(result, (list, tuple)):
        name = name or "output"
        items = enumerate(result)
    else:
        return {}
    parts = (flatten(item, f"{name}_{key}" if name else str(key)) for key, item in items)
    return {key: tensor for part in parts for key, tensor in part.items()}


def choose_task(pipeline):
    """Labels ask for a classifier. Without them or a task, the outputs stay as they are."""
    return pipeline.task or ("classification" if pipeline.labels else "raw")


def to_labels(labels):
    """Accepts a sequence, or a mapping from each index such as `id2label`."""
    if isinstance(labels, (str, bytes, set, frozenset)):
        kind = type(labels).__name__
        raise Refusal(f"`labels` is a {kind}, but must be a list with the name of each class")
    if isinstance(labels, Mapping):
        by_index = {str(index): label for index, label in labels.items()}
        if set(by_index) != set(map(str, range(len(by_index)))):
            raise Refusal("the keys of the labels must be the indices of the classes, from 0 on")
        labels = [by_index[str(index)] for index in range(len(by_index))]
    labels = [] if labels is None else [str(label) for label in labels]
    for label in labels:
        has_controls = any(ord(letter) < 32 or 127 <= ord(letter) < 160 for letter in label)
        if has_controls or not 0 < len(label.encode()) <= LABEL_BYTES_MAX:
            raise Refusal(
                f"the label {label[:50]!r} is empty, has control characters or more than "
                f"{LABEL_BYTES_MAX} bytes: rename it"
            )
    return labels


def choose_roles(shapes, pipeline):
    """Returns the role of each output that has one. `shapes` are per image, by name."""
    if pipeline.output is not None and pipeline.output not in shapes:
        raise Refusal(f"the model has no output {pipeline.output!r}: {describe(shapes)}")
    roles = {pipeline.embedding: "embedding"} if pipeline.embedding in shapes else {}
    if pipeline.task == "embedding":
        roles = {choose_vector(shapes, pipeline, EMBEDDING_NAMES, None): "embedding"}
    elif pipeline.task in ("classification", "multi-label"):
        roles[choose_vector(shapes, pipeline, SCORE_NAMES, len(pipeline.labels))] = "scores"
    elif pipeline.task in MAP_TASKS:
        roles[choose_map(shapes, pipeline)] = "map"
    elif pipeline.task == "raw" and pipeline.labels and pipeline.output:
        roles[pipeline.output] = "scores"
    return roles


def choose_vector(shapes, pipeline, usual_names, length):
    def fits(shape):
        is_vector = -1 not in shape and sum(size > 1 for size in shape) <= 1
        # The single score of a binary classifier stands for two classes.
        is_binary = length == 2 and math.prod(shape) == 1 and pipeline.task == "classification"
        return is_vector and (not length or math.prod(shape) == length or is_binary)

    needed = f"one score for each of the {length} labels" if length else "one vector per image"
    advice = 'pool the output in the model, or use task="detection", "segmentation" or "raw"'
    problem = f"needs {needed}: correct `labels` or `output`, {advice}"
    return choose_output(shapes, pipeline, fits, usual_names, problem)


def choose_map(shapes, pipeline):
    def fits(shape):
        return sum(size != 1 for size in shape) >= 2

    problem = 'needs values per pixel: correct `output`, or use task="raw"'
    return choose_output(shapes, pipeline, fits, MAP_NAMES, problem)


def choose_output(shapes, pipeline, fits, usual_names, problem):
    """Returns the name of the output whose shape `fits`. `problem` says why there may be none."""
    names = [name for name in shapes if fits(shapes[name]) and pipeline.output in (None, name)]
    names = [name for name in usual_names if name in names][:1] or names
    if len(names) > 1:
        raise Refusal(f"{describe(shapes)}: choose one for {pipeline.task} with `output=NAME`")
    if not names:
        raise Refusal(f"{describe(shapes)}, but {pipeline.task} {problem}")
    return names[0]


def describe(shapes):
    listed = ", ".join(f"{name!r} {shape}".replace("-1", "?") for name, shape in shapes.items())
    return f"its outputs per image are {listed}"
