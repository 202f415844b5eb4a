"""Names the outputs of a model, and its classes. import/roles.rs chooses among the outputs."""

import dataclasses
from collections.abc import Mapping

from . import Refusal

MAP_TASKS = ("segmentation", "matting", "depth")
# As in src/inference/model/manifest.rs.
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


def to_labels(labels):
    """Returns a validated list of class names, from a sequence or a mapping such as `id2label`."""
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
