"""Describes an ONNX file with its preprocessing. It needs neither torch nor ONNX Runtime.

The file is untrusted, so this module never opens it. The program `dlc` does, in a sandbox.
"""

import dataclasses
import math

import numpy as np

from . import Refusal
from .reference import Reference

MASK_INPUT = "pixel_mask"
# The maximum number of elements in an input array. The untrusted file declares the batch size and
# the mask's size, so it could otherwise exhaust the memory of this process.
INPUT_VALUES_MAX = 100_000_000


class Session:
    """Runs the file as its user would, on the arrays of the preprocessing."""

    def __init__(self, runner):
        self.runner = runner
        inputs = {entry.name: entry for entry in runner.inputs}
        self.mask = inputs.pop(MASK_INPUT, None)
        # Some detectors have a second input of two numbers, the size of the image.
        pairs = [entry for entry in inputs.values() if (2,) in (entry.shape, entry.shape[1:])]
        # The program checks later that this input is the size by which boxes are multiplied.
        self.image_size = None
        if len(inputs) == 2 and len(pairs) == 1:
            self.image_size = inputs.pop(pairs[0].name)
        if len(inputs) != 1:
            raise Refusal(
                f"the model has the inputs {', '.join(inputs)}, but must take only images"
            )
        [self.input] = inputs.values()
        self.sizes = self.input.shape
        # Known after the first run.
        self.lacks_batch_axis = False

    def fixed_batch_size(self):
        """Returns the batch size that the model requires, or None if it takes any."""
        return 1 if self.lacks_batch_axis else (self.sizes or [None])[0]

    def fit_axes(self, arrays):
        """Adds or drops axes of size 1, until the arrays have as many as the input."""
        rank = len(self.sizes) or arrays.ndim
        if arrays.ndim == 3 and rank == 4:
            return arrays[..., None] if self.sizes[3] == 1 else arrays[:, None]
        if arrays.ndim == 4 and rank < 4 and 1 in (arrays.shape[1], arrays.shape[3]):
            arrays = arrays[:, 0] if arrays.shape[1] == 1 else arrays[..., 0]
        self.lacks_batch_axis = arrays.ndim == rank + 1
        return arrays[0] if self.lacks_batch_axis else arrays

    def __call__(self, arrays, masks):
        """Returns the outputs for a batch by name. A fixed batch size is filled with copies."""
        count = len(arrays)
        arrays = self.fit_axes(arrays)
        self.fed_shape = arrays.shape
        size = self.fixed_batch_size() or count
        feed = {self.input: arrays if self.lacks_batch_axis else fill_batch(arrays, size)}
        if self.mask:
            if masks is None:
                sides = zip(self.mask.shape[1:], arrays.shape[-2:])
                shape = [own if side is None else side for side, own in sides]
                masks = np.broadcast_to(np.uint8(1), (count, *shape))
            feed[self.mask] = fill_batch(masks, size)
        if self.image_size:
            # With a size of 1 x 1, the model returns its boxes as fractions of the image, as in
            # src/inference/model/onnx/adapt.rs.
            shape = [length or size for length in self.image_size.shape]
            ones = fill_batch(np.ones((1, 2), np.uint8), math.prod(shape[:-1]))
            feed[self.image_size] = ones.reshape(shape)
        results = self.runner.run({entry.name: cast(feed[entry], entry) for entry in feed})
        return {
            name: values[:count] if size > 1 and values.shape[:1] == (size,) else values
            for name, values in results.items()
        }


def fill_batch(arrays, size):
    shape = [size, *arrays.shape[1:]]
    if max(math.prod(shape), size) > INPUT_VALUES_MAX:
        raise Refusal(
            f"the model needs an input of the shape {shape}, which is too large: export it with a "
            "smaller or a dynamic batch size"
        )
    return arrays[np.arange(size) % len(arrays)]


def cast(array, entry):
    """Converts an array to the type of an input, unless that would lose more than precision."""
    if entry.type is None:
        raise Refusal(f"the model's input {entry.name} is not a tensor of numbers")
    converted = array.astype(entry.type, copy=False)
    if converted.dtype.kind != "f" and not np.array_equal(converted, array):
        raise Refusal(
            f"the model takes {entry.type}, which cannot hold the values of the preprocessing"
        )
    return converted


def write(runner, pipeline, out):
    """Runs an ONNX model on the test images, and writes its description into `out`.

    `runner` is a `dlc._onnx_session.OnnxSession`, which has written model.onnx into `out`.

    `pipeline` holds the user's settings. This function supplies its `run`, which calls the model.
    """
    session = Session(runner)
    pipeline = dataclasses.replace(pipeline, run=session)
    reference = Reference(pipeline, out, lambda _step: None)
    # The form is the layout of the model's input, such as which axes it has and in which order.
    # Correct it for the axes that the session had to add or drop.
    form = reference.form()
    axes = len(session.fed_shape) + session.lacks_batch_axis
    form.update(lacks_batch_axis=session.lacks_batch_axis, lacks_channel_axis=axes == 3)
    if reference.preprocessing.values.channels == 1 and axes == 4:
        form["is_channels_last"] = session.fed_shape[-1] == 1
    batch_size = session.fixed_batch_size()
    # A dynamic batch size is tested with three images.
    if batch_size != 1 and not reference.takes_batches(batch_size or 3):
        if batch_size:
            raise Refusal(
                "the outputs for an image depend on the other images of its batch: export the "
                "model with a batch size of 1"
            )
        batch_size = 1
    reference.write(batch_size, form)
    pipeline.check_outputs(out)
