"""Runs the original pipeline, and writes what dlc needs to import and verify the model.

| file | contents |
|---|---|
| description.json | the preprocessing, task and outputs: see import/export/description.rs |
| NAME.png, NAME.jpg | a test image |
| NAME.f32, NAME-N.f32 | its input tensor and each output, as little-endian floats |
| NAME-map.f32 | its classes or depths, if the model's library computes them |

The pipeline is the model with its own preprocessing, in Python. If it already shows that dlc cannot
run the model, the model is refused here, before the slow conversion to ONNX.
"""

import json
import math
from typing import NamedTuple

import numpy as np
from PIL import Image

from . import Refusal, summarize, test_images
from .preprocessing import Preprocessing

# Outputs in a batch and alone may differ by this fraction of their norm, for rounding.
BATCH_ERROR_MAX = 1e-3
# Of a larger output, evenly spaced values are stored, as import/export/compare.rs expects.
STORED_VALUES_MAX = 1 << 20
# The limit on the stored values of all outputs of one image.
# src/inference/import/export/description.rs limits the files of all images.
SAMPLE_VALUES_MAX = 12 * STORED_VALUES_MAX


class Output(NamedTuple):
    """The shape of a model's output, and a sample of its values, which bounds the memory."""

    shape: tuple
    # The result of `thin_out`.
    values: np.ndarray


class Sample(NamedTuple):
    """A test image's input and results in the original model. Only outputs have a batch axis."""

    name: str
    array: np.ndarray
    mask: np.ndarray
    outputs: dict
    # The labels or boxes that the model's library computes from the outputs, or None.
    predictions: list
    # The class or depth of each pixel according to the model's library, or None.
    map: np.ndarray


def stack(masks):
    """Stacks pixel masks to [batch, height, width]. Returns None if the images have no masks."""
    return None if masks[0] is None else np.stack([mask.reshape(mask.shape[-2:]) for mask in masks])


def thin_out(values):
    """Returns at most `STORED_VALUES_MAX` evenly spaced values of an array."""
    return values.ravel()[:: max(math.ceil(values.size / STORED_VALUES_MAX), 1)].copy()


def agree(batch, alone):
    """Returns whether the output array `batch` matches `alone`, each image's separate `Output`."""
    if batch.ndim == 0 or not all(output.shape for output in alone):
        return False
    parts = np.split(batch, np.cumsum([output.shape[0] for output in alone[:-1]]))
    if [part.shape for part in parts] != [output.shape for output in alone]:
        return False
    actual = np.concatenate([thin_out(part) for part in parts])
    expected = np.concatenate([output.values for output in alone]).astype(float)
    return np.linalg.norm(actual - expected) <= BATCH_ERROR_MAX * np.linalg.norm(expected)


class Reference:
    """The results of `pipeline` for the test images, which it writes into the directory `out`."""

    def __init__(self, pipeline, out, report):
        self.pipeline = pipeline
        self.out = out
        report("measuring the preprocessing")
        self.preprocessing = Preprocessing(pipeline.preprocess)
        report("running the original model on test images")
        paths = test_images.write(out, self.preprocessing)
        self.samples = [self.run(path) for path in paths]
        if not self.samples:
            raise Refusal("the preprocessing fails on all test images: let it take any size")
        if not self.samples[0].outputs:
            raise Refusal("the model returns no tensor")
        self.shapes = {name: self.observe_shape(name) for name in self.samples[0].outputs}

    def run(self, path):
        with Image.open(path) as image:
            array, mask = self.preprocessing(image)
            try:
                outputs = self.pipeline.run(array[None], stack([mask]))
            except Refusal:
                raise
            except Exception as error:
                raise Refusal(
                    f"the model fails on the tensor {list(array[None].shape)} of an image of "
                    f"{image.width}x{image.height} pixels ({summarize(error)}): the preprocessing "
                    "must give it a size, channels and a type that it takes, and it must need no "
                    "other argument"
                ) from error
            predict = self.pipeline.predict
            predict_map = self.pipeline.predict_map
            predictions = predict and predict(self.preprocessing.convert(image))
            pixels = predict_map and predict_map(self.preprocessing.convert(image)).numpy()
        if not all(np.isfinite(values).all() for values in outputs.values()):
            raise Refusal("the model returns NaN or infinity in Python: check its weights")
        if (
            sum(min(values.size, STORED_VALUES_MAX) for values in outputs.values())
            > SAMPLE_VALUES_MAX
        ):
            raise Refusal("the model has too many large outputs: remove those that you do not need")
        kept = {name: Output(values.shape, thin_out(values)) for name, values in outputs.items()}
        return Sample(path.name, array, mask, kept, predictions, pixels)

    def observe_shape(self, name):
        """Returns the shape of an output for one image. A size that varies is -1."""
        shapes = [sample.outputs[name].shape for sample in self.samples if name in sample.outputs]
        if len(shapes) < len(self.samples) or len(set(map(len, shapes))) > 1:
            raise Refusal(f"the model has the output {name!r} only for some images: remove it")
        sizes = [axis[0] if len(set(axis)) == 1 and axis[0] else -1 for axis in zip(*shapes)]
        return sizes[1:] if sizes[:1] == [1] else sizes

    def takes_batches(self, count=3):
        """Returns whether different images get the same outputs together as alone."""
        shape = self.samples[0].array.shape
        samples = [sample for sample in self.samples if sample.array.shape == shape][:count]
        arrays = np.stack([sample.array for sample in samples])
        try:
            together = self.pipeline.run(arrays, stack([sample.mask for sample in samples]))
        except Exception:
            return False
        return len(samples) > 1 and all(
            name in together and agree(together[name], [sample.outputs[name] for sample in samples])
            for name in self.shapes
        )

    def form(self):
        """Returns the model's input layout, assuming it takes a batch of preprocessed arrays."""
        values = self.preprocessing.values
        return {
            "is_channels_last": values.is_channels_last,
            "lacks_channel_axis": values.lacks_channel_axis,
            "lacks_batch_axis": False,
            "is_flat": values.is_flat,
            "masks_padding": self.samples[0].mask is not None and self.preprocessing.pads,
        }

    def write(self, batch_size, form):
        """Writes description.json, and the tensors and outputs of the test images.

        `batch_size` is the graph's fixed batch size, or None if the graph takes any batch size.
        """
        pipeline = self.pipeline
        description = {
            **self.preprocessing.to_description(),
            "form": form,
            "batch_size": batch_size,
            "task": pipeline.task,
            "output": pipeline.output,
            "model_type": pipeline.model_type,
            "labels": pipeline.labels,
            "outputs": [self.describe_output(name) for name in self.shapes],
            "detector": pipeline.detector,
            "text_activation": pipeline.text_activation,
            "samples": [self.write_sample(sample) for sample in self.samples],
        }
        (self.out / "description.json").write_text(json.dumps(description), "utf-8")

    def describe_output(self, name):
        return {
            "name": name,
            "activation": self.pipeline.activation if name == self.pipeline.output else None,
            "shape": self.shapes[name],
            "integer": self.samples[0].outputs[name].values.dtype.kind != "f",
        }

    def write_sample(self, sample):
        def save(array, suffix):
            name = f"{sample.name.partition('.')[0]}{suffix}.f32"
            array.astype("<f4").tofile(self.out / name)
            return name

        tensor = self.preprocessing.values.to_planes(sample.array).transpose(2, 0, 1)
        outputs = enumerate(sample.outputs.items())
        return {
            "image": sample.name,
            "tensor": save(tensor, ""),
            "shape": tensor.shape,
            "outputs": {
                name: save(output.values, f"-{index}") for index, (name, output) in outputs
            },
            "predictions": sample.predictions,
            "map": None if sample.map is None else save(sample.map, "-map"),
        }
