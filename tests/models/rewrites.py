"""Checks the graphs that dlc rewrites for a GPU, on ONNX Runtime's CPU provider.

The CPU computes most float16 operators in float32, so this says nothing about overflow.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tarfile
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy
import onnx
import onnxruntime
from onnx import TensorProto, numpy_helper

ROOT = Path(__file__).resolve().parents[2]
# The largest relative error of an output.
ERROR_MAX = {"float32": 1e-4, "float16": 0.03}
CLASSES = 10
VARIABLE_SIDE = 224
TIMM_MODELS = ["vit_tiny_patch16_224", "swin_tiny_patch4_window7_224", "efficientnet_b0"]
# For the graphs whose names match: how many attentions stay unfused, because they have a mask, a
# bias or another layout. Every other softmax that feeds a product must be fused.
UNFUSED_ATTENTIONS = {"detr-resnet|swin|opset-14": 12, "table-transformer": 18, "siglip": 1}
# Operators that would overflow or underflow in a normalization in float16.
WIDE_OPERATORS = {"BatchNormalization", "InstanceNormalization", "Pow", "Sqrt", "ReduceL2"}
FUSED_NORMALIZATIONS = {"LayerNormalization", "SkipLayerNormalization"}


def random_weights(name: str, shape: list[int], generator: Any) -> Any:
    """Keeps the activations near 1, so that each layer affects the outputs."""
    values = generator.standard_normal(shape, numpy.float32)
    if len(shape) > 1:
        return values * 0.7 / numpy.sqrt(numpy.prod(shape[1:]), dtype=numpy.float32)
    is_scale = re.search(r"(weight|running_var|lambda1|layer_scale_parameter)$", name)
    return 0.1 * values + (1 if is_scale else 0)


def bind(graph_file: bytes, path: Path) -> None:
    """Gives a shipped graph random weights. Like dlc, it stores matrices transposed."""
    model = onnx.load_from_string(graph_file)
    graph = model.graph
    generator = numpy.random.default_rng(0)
    for weights in [value for value in graph.input[1:] if not value.name.startswith("dlc/")]:
        shape = [axis.dim_value or CLASSES for axis in weights.type.tensor_type.shape.dim]
        name, values = weights.name, random_weights(weights.name, shape, generator)
        users = [node for node in graph.node if name in node.input]
        if len(shape) == 2 and [node.op_type for node in users] == ["Transpose"]:
            name, values = users[0].output[0], values.T
            graph.node.remove(users[0])
        graph.initializer.append(numpy_helper.from_array(values, name))
        graph.input.remove(weights)
    onnx.save(model, path)


def graphs(work: Path, is_selected: Any) -> Iterator[tuple[str, Path]]:
    """Yields the shipped graphs, and exports of timm and Ultralytics."""
    path = work / "original.onnx"
    with tarfile.open(ROOT / "models/graphs.tar.gz") as archive:
        for member in archive:
            name = Path(member.name).stem
            if member.name.endswith(".onnx") and ".text" not in name and is_selected(name):
                bind(archive.extractfile(member).read(), path)  # type: ignore[union-attr]
                yield name, path

    import timm
    import torch
    from ultralytics import YOLO

    example = (torch.randn(2, 3, 224, 224),)
    for name in filter(is_selected, TIMM_MODELS):
        network = timm.create_model(name).eval()
        shapes = ({0: torch.export.Dim("batch")},)
        torch.onnx.export(
            network, example, path, dynamic_shapes=shapes, external_data=False, verbose=False
        )
        yield name, path
    # Before opset 17, a layer normalization is spelled out.
    if is_selected("vit-opset-14"):
        network = timm.create_model(TIMM_MODELS[0]).eval()
        torch.onnx.export(network, example, path, dynamo=False, opset_version=14)
        yield "vit-opset-14", path
    if is_selected("yolo11n"):
        detector = YOLO("yolo11n.yaml")
        # Without statistics for its normalizations, the activations vanish, and any graph agrees.
        torch.optim.swa_utils.update_bn([torch.randn(4, 3, 320, 320)], detector.model)
        yield "yolo11n", Path(detector.export(format="onnx", imgsz=320))


def run(path: Path) -> list[Any]:
    settings = onnxruntime.SessionOptions()
    settings.log_severity_level = 3
    session = onnxruntime.InferenceSession(path, settings)
    images, *masks = session.get_inputs()
    defaults = [2, 3, VARIABLE_SIDE, VARIABLE_SIDE]
    shape = [
        size if isinstance(size, int) else other for size, other in zip(images.shape, defaults)
    ]
    inputs = {images.name: numpy.random.default_rng(1).standard_normal(shape, numpy.float32)}
    for mask in masks:
        inputs[mask.name] = numpy.ones([shape[0], *shape[2:]], numpy.float32)
    return list(session.run(None, inputs))


def relative_error(actual: Any, expected: Any, is_ranked: bool) -> float:
    if is_ranked:
        actual, expected = numpy.sort(actual, None), numpy.sort(expected, None)
    return float(numpy.linalg.norm(actual - expected) / numpy.linalg.norm(expected))


def count_attentions(graph: Any) -> int:
    mixed = {node.input[0] for node in graph.node if node.op_type == "MatMul"}
    return sum(node.op_type == "Softmax" and node.output[0] in mixed for node in graph.node)


def check_types(model: Any) -> Iterator[str]:
    """Checks that products have float16, and that no part of a normalization runs in it alone."""
    graph = model.graph
    half = {tensor.name for tensor in graph.initializer if tensor.data_type == TensorProto.FLOAT16}
    for node in graph.node:
        if node.op_type == "Cast":
            is_half = node.attribute[0].i == TensorProto.FLOAT16
        else:
            is_half = node.op_type != "Shape" and bool(node.input) and node.input[0] in half
        if is_half:
            half.update(node.output)
        is_square = node.op_type == "Mul" and node.input[0] == node.input[1]
        if is_half and (node.op_type in WIDE_OPERATORS or is_square):
            yield f"{node.op_type} {node.name} computes in float16"
        if not is_half and node.op_type in ("Conv", "MultiHeadAttention"):
            yield f"{node.op_type} {node.name} computes in float32"
        # The attribute `stash_type` is the type inside the operator, and float32 by default.
        stashed = [attribute.i for attribute in node.attribute if attribute.name == "stash_type"]
        if node.op_type in FUSED_NORMALIZATIONS and stashed not in ([], [TensorProto.FLOAT]):
            yield f"{node.op_type} {node.name} does not sum in float32"


def check(name: str, original: Path, work: Path) -> Iterator[str]:
    """Yields what is wrong with the rewritten graphs of one file."""
    before = onnx.load(original).graph
    kinds = Counter(node.op_type for node in before.node)
    attentions = count_attentions(before)
    del before
    unfused = sum(count for names, count in UNFUSED_ATTENTIONS.items() if re.search(names, name))
    expected = run(original)
    for float_type, error_max in ERROR_MAX.items():
        with tempfile.TemporaryDirectory(dir=work) as directory:
            program = Path(os.environ["DLC_BIN"]) / "examples/rewrite"
            subprocess.run([program, original, float_type, directory], check=True)
            actual = run(Path(directory) / "model.onnx")
            model = onnx.load(Path(directory) / "model.onnx", load_external_data=False)
        # Nearly tied candidates change places.
        is_ranked = "TopK" in kinds
        error = max(relative_error(*pair, is_ranked) for pair in zip(actual, expected))
        after = Counter(node.op_type for node in model.graph.node)
        print(
            f"{name} in {float_type}: error {error:.1e}; fused {after['MultiHeadAttention']} of "
            f"{attentions} attentions, {after['SkipLayerNormalization']} of "
            f"{kinds['LayerNormalization']} layer normalizations; {after['Cast']} casts",
            flush=True,
        )
        if not error <= error_max:
            yield f"the outputs in {float_type} differ by {error:.1e}"
        if after["MultiHeadAttention"] != attentions - unfused:
            yield f"{after['MultiHeadAttention']} attentions are fused"
        # Each attention is followed by a residual connection, but the last may have one token.
        if after["SkipLayerNormalization"] < after["MultiHeadAttention"] - 1:
            yield f"only {after['SkipLayerNormalization']} residual connections are fused"
        if after["BatchNormalization"]:
            yield f"{after['BatchNormalization']} batch normalizations are not folded"
        if float_type == "float16":
            yield from check_types(model)


def main() -> None:
    """Checks the graphs whose names match the regular expression ONLY."""
    is_selected = re.compile(os.environ.get("ONLY", "")).search
    faults: list[str] = []
    with tempfile.TemporaryDirectory() as work:
        os.chdir(work)
        for name, path in graphs(Path(work), is_selected):
            faults.extend(f"{name}: {fault}" for fault in check(name, path, Path(work)))
    if faults:
        sys.exit("\n".join(faults))


if __name__ == "__main__":
    main()
