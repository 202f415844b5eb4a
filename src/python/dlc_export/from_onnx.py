"""Describes an ONNX file with its preprocessing. It needs ONNX Runtime, but not torch."""

import dataclasses
import mmap
import re
import shutil
from pathlib import Path

import numpy as np
import onnxruntime

from . import Refusal, summarize
from .outputs import choose_task
from .reference import Reference

MASK_INPUT = "pixel_mask"
# ONNX's names of the types whose names differ in NumPy.
TYPES = {"float": "float32", "double": "float64"}
# The protobuf encoding of the entry of `external_data` that names a file of up to 115 bytes.
LOCATION = re.compile(rb"\x6a[\x0d-\x7f]\x0a\x08location\x12([\x01-\x7f])")
# Each part of its path, as in src/import/directory.rs. Other names may be the user's own files.
WEIGHTS_NAME = re.compile(r"([^.].*\.)?(data|bin|pb|weights|onnx_data\w*)")


class Session:
    """Runs the file as its user would, on the arrays of the preprocessing."""

    def __init__(self, path):
        options = onnxruntime.SessionOptions()
        options.log_severity_level = 4
        try:
            self.session = onnxruntime.InferenceSession(path, options, ["CPUExecutionProvider"])
        except Exception as error:
            raise Refusal(f"ONNX Runtime cannot load {path} ({summarize(error)})") from error
        inputs = {entry.name: entry for entry in self.session.get_inputs()}
        self.mask = inputs.pop(MASK_INPUT, None)
        if len(inputs) != 1:
            raise Refusal(
                f"the model has the inputs {', '.join(inputs)}, but must take only images"
            )
        [self.input] = inputs.values()
        self.sizes = [size if isinstance(size, int) else None for size in self.input.shape]
        # Known after the first run.
        self.lacks_batch_axis = False

    def fixed_batch_size(self):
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
        """Implements `Pipeline.run`. A fixed batch is filled with copies."""
        count = len(arrays)
        arrays = self.fit_axes(arrays)
        self.fed_shape = arrays.shape
        size = self.fixed_batch_size() or count
        feed = {self.input: arrays if self.lacks_batch_axis else arrays[np.arange(size) % count]}
        if self.mask:
            sides = zip(self.mask.shape[1:], arrays.shape[-2:])
            shape = [side if isinstance(side, int) else own for side, own in sides]
            feed[self.mask] = (
                np.ones((size, *shape)) if masks is None else masks[np.arange(size) % count]
            )
        results = self.session.run(None, {entry.name: cast(feed[entry], entry) for entry in feed})
        return {
            entry.name: values[:count] if size > 1 and values.shape[:1] == (size,) else values
            for entry, values in zip(self.session.get_outputs(), results)
            if isinstance(values, np.ndarray) and values.dtype.kind in "fiub"
        }


def cast(array, entry):
    """Converts an array to the type of an input, unless that would lose more than precision."""
    name = entry.type[len("tensor(") : -1]
    converted = array.astype(TYPES.get(name, name))
    if converted.dtype.kind != "f" and not np.array_equal(converted, array):
        raise Refusal(f"the model takes {name}, which cannot hold the values of the preprocessing")
    return converted


def write(path, pipeline, out):
    """`pipeline` has all that the user has declared, and no `run` yet."""
    copy_model(Path(path), out)
    session = Session(str(out / "model.onnx"))
    pipeline = dataclasses.replace(pipeline, run=session, task=choose_task(pipeline))
    reference = Reference(pipeline, out, lambda _step: None)
    form = reference.form()
    axes = len(session.fed_shape) + session.lacks_batch_axis
    form.update(lacks_batch_axis=session.lacks_batch_axis, lacks_channel_axis=axes == 3)
    if reference.preprocessing.values.channels == 1 and axes == 4:
        form["is_channels_last"] = session.fed_shape[-1] == 1
    batch_size = session.fixed_batch_size()
    if batch_size != 1 and not reference.takes_batches(batch_size or 3):
        if batch_size:
            raise Refusal(
                "the outputs for an image depend on the other images of its batch: export the "
                "model with a batch size of 1"
            )
        batch_size = 1
    reference.write(batch_size, form)


def copy_model(path, out):
    """Copies the file, and the files beside it in which it has its weights."""
    try:
        shutil.copyfile(path, out / "model.onnx")
        with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            spans = [(found.end(), found.end() + found[1][0]) for found in LOCATION.finditer(data)]
            names = {Path(data[start:end].decode(errors="replace")) for start, end in spans}
        # In the cache of Hugging Face, both files are links into one other directory.
        homes = {path.parent.resolve(), path.resolve().parent}
        for name in names:
            source = (path.parent / name).resolve()
            is_weights = all(WEIGHTS_NAME.fullmatch(part) for part in name.parts)
            if not is_weights or not homes & set(source.parents):
                raise Refusal(
                    f"{path} takes weights from {name}, which may be one of your other files: if "
                    "you trust it, save it again with its weights in NAME.onnx.data"
                )
            (out / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, out / name)
    except (OSError, ValueError) as error:
        raise Refusal(f"cannot read {path} ({error}): name a complete ONNX file") from error
