"""An ONNX model for each task. They have the shapes of real models, and cost almost nothing."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy
import onnx

EMBEDDING_LENGTH = 384
CANDIDATE_BOXES = 8_400
BOX_CLASSES = 80


@dataclass(frozen=True)
class Model:
    """A graph from the image `x` to the output `y`."""

    side: int
    # The output's shape, without the batch.
    shape: list[int]
    nodes: str
    weights_shape: list[int]
    # The output's fields in the manifest.
    role: str


def pool(kernel: int) -> str:
    return f"pooled = AveragePool <kernel_shape = {[kernel] * 2}, strides = {[kernel] * 2}> (x)"


def vector_model(length: int, role: str) -> Model:
    nodes = f"{pool(14)} flat = Flatten(pooled) y = MatMul(flat, weights)"
    return Model(224, [length], nodes, [768, length], role)


def map_model(planes: int, kernel: int) -> Model:
    nodes = f"{pool(kernel)} y = Conv(pooled, weights)"
    return Model(512, [planes, *[512 // kernel] * 2], nodes, [planes, 3, 1, 1], 'role = "map",')


MODELS = {
    "classification": vector_model(1_000, 'role = "scores", activation = "softmax",'),
    "multi-label": vector_model(1_000, 'role = "scores", activation = "sigmoid",'),
    "embedding": vector_model(EMBEDDING_LENGTH, 'role = "embedding",'),
    "raw": vector_model(1_000, ""),
    "segmentation": map_model(21, 4),
    "matting": map_model(1, 2),
    "depth": map_model(1, 2),
}


def parse(side: int, shape: list[int], nodes: str, weights: Any) -> Any:
    output = ", ".join(map(str, shape))
    model = onnx.parser.parse_model(f"""<ir_version: 8, opset_import: ["" : 17]>
        model (float[batch, 3, {side}, {side}] x) => (float[batch, {output}] y) {{ {nodes} }}""")
    model.graph.initializer.append(onnx.numpy_helper.from_array(numpy.float32(weights), "weights"))
    return model


def write_model(path: Path, task: str, model: Model) -> None:
    weights = numpy.random.default_rng(0).normal(size=model.weights_shape)
    # Few labels of a tagger pass the threshold.
    weights *= 0.02 if task == "multi-label" else 1
    onnx.save(parse(model.side, model.shape, model.nodes, weights), path)
    size = f"height = {model.side}, width = {model.side}, resize = {[model.side] * 2}"
    path.with_suffix(".toml").write_text(f"""
        name = "{path.stem}"
        architecture = "onnx"
        weights = "{path.name}"
        task = "{task}"
        input = {{ channels = 3, {size} }}
        mean = [0.5, 0.5, 0.5]
        std = [0.5, 0.5, 0.5]
        outputs = [{{ {model.role} name = "y", shape = {model.shape} }}]
    """)


def write_detector(path: Path) -> None:
    """Writes a YOLOv8 that finds ten objects in any image, each with twenty candidate boxes."""
    generator = numpy.random.default_rng(0)
    boxes = generator.uniform(0, 0.01, (4 + BOX_CLASSES, CANDIDATE_BOXES))
    for number in range(10):
        candidates = boxes[:, 20 * number :][:, :20]
        candidates[:2] = generator.uniform(200, 440, (2, 1)) + generator.normal(size=(2, 20))
        candidates[2:4] = 100
        candidates[4 + number] = generator.uniform(0.6, 0.9, 20)
    nodes = """corner = MaxPool <kernel_shape = [1, 1], strides = [640, 640]> (x)
        level = ReduceMean <axes = [1], keepdims = 0> (corner)
        zero = Sub(level, level)
        y = Add(zero, weights)"""
    model = parse(640, list(boxes.shape), nodes, boxes)
    names = {number: str(number) for number in range(BOX_CLASSES)}
    settings = {"task": "detect", "imgsz": "[640, 640]", "names": str(names)}
    onnx.helper.set_model_props(model, settings)
    onnx.save(model, path)


def write_models(directory: Path) -> None:
    """Writes TASK.onnx for each task, and `icons.onnx`, a classifier for tiny images."""
    for task, model in MODELS.items():
        write_model(directory / f"{task}.onnx", task, model)
    write_detector(directory / "detection.onnx")
    nodes = "flat = Flatten(x) y = MatMul(flat, weights)"
    icons = Model(8, [20], nodes, [192, 20], MODELS["classification"].role)
    write_model(directory / "icons.onnx", "classification", icons)
