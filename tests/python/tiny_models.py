"""ONNX models whose outputs follow from the mean color of an image."""

from pathlib import Path

import numpy as np
import onnx
from onnx import helper, numpy_helper


def write_model(path, output, weights, shape=None, metadata=None, side=8):
    """Writes a model that multiplies an image's mean color by `weights`, [3, values], and reshapes
    the result. Without `metadata`, its directory gets ImageNet's settings unless it has some."""
    shape = shape or [len(weights[0])]
    nodes = [
        helper.make_node("GlobalAveragePool", ["image"], ["pooled"]),
        helper.make_node("Flatten", ["pooled"], ["color"]),
        helper.make_node("MatMul", ["color", "weights"], ["values"]),
        helper.make_node("Reshape", ["values", "shape"], [output]),
    ]
    constants = {"weights": np.float32(weights), "shape": np.int64([-1, *shape])}
    graph = helper.make_graph(
        nodes,
        "model",
        [helper.make_tensor_value_info("image", onnx.TensorProto.FLOAT, ["batch", 3, side, side])],
        [helper.make_tensor_value_info(output, onnx.TensorProto.FLOAT, ["batch", *shape])],
        [numpy_helper.from_array(values, name) for name, values in constants.items()],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    helper.set_model_props(model, metadata or {})
    onnx.save(model, path)
    if not metadata:
        write_imagenet_settings(Path(path).parent)


def write_imagenet_settings(directory):
    settings = Path(directory, "preprocessor_config.json")
    if not settings.exists():
        settings.write_text('{"crop_pct": 0.875, "do_normalize": true}')


def write_detector(path):
    """Writes a YOLOv8 that finds an `apple` in a red image, and a `plum` in a blue one."""
    # For each channel: the center and the size of the box, and the scores of both classes.
    weights = np.zeros((3, 6, 8))
    weights[0, :, 0] = [3, 3, 4, 4, 0.9, 0]
    weights[2, :, 1] = [6, 5, 2, 2, 0, 0.8]
    metadata = {"task": "detect", "imgsz": "[8, 8]", "names": "{0: 'apple', 1: 'plum'}"}
    Path(path).parent.mkdir(exist_ok=True)
    write_model(path, "output0", weights.reshape(3, -1), [6, 8], metadata)


def write_embedder(path, length=16):
    Path(path).parent.mkdir(exist_ok=True)
    write_model(path, "image_embeds", np.random.default_rng(0).normal(size=(3, length)))


def write_constant_model(path, outputs, metadata=None, size=(64, 64), scaled=None):
    """Writes a model that returns the arrays `outputs` for any image of this height and width.

    `scaled` names an output with boxes, which the model multiplies by a second input.
    """
    inputs = [helper.make_tensor_value_info("images", onnx.TensorProto.FLOAT, [1, 3, *size])]
    nodes = []
    if scaled:
        inputs.append(helper.make_tensor_value_info("sizes", onnx.TensorProto.INT64, ["batch", 2]))
        nodes.append(helper.make_node("Cast", ["sizes"], ["sides"], to=onnx.TensorProto.FLOAT))
        nodes.append(helper.make_node("Concat", ["sides", "sides"], ["factors"], axis=1))
    constants = []
    declared = []
    for name, values in outputs.items():
        batch = np.asarray([values])
        batch = np.float32(batch) if batch.dtype.kind == "f" else batch
        constant = numpy_helper.from_array(batch, f"{name}_values")
        constants.append(constant)
        declared.append(helper.make_tensor_value_info(name, constant.data_type, batch.shape))
        if name == scaled:
            nodes.append(helper.make_node("Mul", [constant.name, "factors"], [name]))
        else:
            nodes.append(helper.make_node("Identity", [constant.name], [name]))
    graph = helper.make_graph(nodes, "model", inputs, declared, constants)
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    helper.set_model_props(model, metadata or {})
    Path(path).parent.mkdir(exist_ok=True)
    onnx.save(model, path)
    return path
