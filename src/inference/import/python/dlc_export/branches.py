"""Finds Python code that reads the values of an image, which a trace would turn into constants."""

import traceback
from pathlib import Path

import torch
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from . import Refusal
from .outputs import flatten

# The methods that turn the values of a tensor into Python values.
CONVERSIONS = {
    *("__bool__", "__int__", "__float__", "__index__", "__array__", "__contains__"),
    *("item", "tolist", "numpy", "equal", "allclose", "is_nonzero"),
}


class DependencyTracker(TorchFunctionMode):
    """Follows which tensors depend on the values of `pixels`."""

    def __init__(self, pixels):
        super().__init__()
        # Used as a weak set of tensors: the values are always None.
        self.dependent = WeakIdKeyDictionary({pixels: None})

    def __torch_function__(self, function, types, arguments=(), keywords=None):
        result = function(*arguments, **keywords or {})
        name = function.__name__
        uses_only_shape = name.startswith("new_") or name.endswith("_like")
        tensors = flatten([arguments, keywords]).values()
        if uses_only_shape or not any(tensor in self.dependent for tensor in tensors):
            return result
        if name in CONVERSIONS:
            raise Refusal(
                f"the module reads values of the image in Python ({user_line()}), so an export "
                "would treat every image like the first: use tensors, as with `torch.where`"
            )
        changed = arguments[0] if name == "__setitem__" else result
        self.dependent.update(dict.fromkeys(flatten(changed).values()))
        return result


def user_line():
    """Describes the innermost line of the call stack that is neither in torch nor in this file."""
    ours = (str(Path(torch.__file__).parent), __file__)
    frames = traceback.extract_stack()
    frame = next(frame for frame in reversed(frames) if not frame.filename.startswith(ours))
    return f"{frame.filename}, line {frame.lineno}"


@torch.no_grad()
def check_traceable(graph, inputs):
    """Raises `Refusal` if Python reads values that depend on the first of the `inputs`."""
    with DependencyTracker(inputs[0]):
        graph(*inputs)
