"""`make gpu-test`: runs models on a GPU in both precisions, and checks their rows.

Usage: gpu.py DEVICE IMAGES MODEL..., with the variable DLC_BIN. A model of transformers is compared
with transformers on the CPU, and an ONNX file with dlc on the CPU.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy
import onnx
import pyarrow.parquet
from PIL import Image, ImageOps

IMAGES_MAX = 300
# The limits of bin/docs/how-to/precision.md.
COSINE_MIN = 0.999
PROBABILITY_DIFFERENCE_MAX = {"full": 0.02, "half": 0.03}
ARITHMETIC = {"full": "float32", "half": "float16"}


@dataclass
class Run:
    """The table of one job, and what its node has said."""

    rows: list[dict[str, Any]]
    arithmetic: str
    reasons: str
    messages: str


def infer(model: str, images: Path, device: str, *options: str) -> Run:
    with tempfile.TemporaryDirectory() as directory:
        out = Path(directory) / "rows.parquet"
        command = [f"{os.environ['DLC_BIN']}/dlc", "--node", "private", "--json", "infer", model]
        command += [str(images), "--device", device, "--out", str(out), "--verbose", *options]
        result = subprocess.run(command, capture_output=True, text=True)
        if result.returncode:
            sys.exit(f"error: {model} has failed on {device}:\n{result.stderr}")
        rows = pyarrow.parquet.read_table(out).sort_by("file").to_pylist()
    summary = json.loads(result.stdout.splitlines()[-1])
    (arithmetic,) = summary["arithmetic"].values()
    return Run(rows, arithmetic, json.dumps(summary["arithmetic_reasons"]), result.stderr)


def expected_by_transformers(model: str, images: Path, rows: list[dict[str, Any]]) -> list[Any]:
    """Returns for each row's image its embedding, or all labels with their probabilities."""
    import torch
    import transformers

    is_classifier = "label" in rows[0]
    kind = transformers.AutoModelForImageClassification if is_classifier else transformers.AutoModel
    network = kind.from_pretrained(model).eval()
    processor = transformers.AutoImageProcessor.from_pretrained(model)
    results = []
    for first in range(0, len(rows), 32):
        files = [images / row["file"] for row in rows[first : first + 32]]
        batch = [ImageOps.exif_transpose(Image.open(file)).convert("RGB") for file in files]
        with torch.inference_mode():
            output = network(**processor(batch, return_tensors="pt"))
        if is_classifier:
            labels = network.config.id2label
            for scores in output.logits.softmax(1).tolist():
                results.append([(labels[index], score) for index, score in enumerate(scores)])
        else:
            results.extend(output.pooler_output.flatten(1).tolist())
    return results


def expected_by_dlc(model: str, images: Path, rows: list[dict[str, Any]]) -> list[Any]:
    if "label" not in rows[0]:
        return [row["embedding"] for row in infer(model, images, "cpu").rows]
    tops = (row["top"] for row in infer(model, images, "cpu", "--top", "100").rows)
    return [[(entry["label"], entry["confidence"]) for entry in top] for top in tops]


def probability_difference(row: dict[str, Any], expected: list[tuple[str, float]]) -> float:
    """Compares the row's confidence with that of its label, and with the highest."""
    own = max((score for label, score in expected if label == row["label"]), default=0.0)
    highest = max(score for _, score in expected)
    return float(max(abs(row["confidence"] - own), abs(row["confidence"] - highest)))


def cosine(actual: list[float], expected: list[float]) -> float:
    lengths = numpy.linalg.norm(actual) * numpy.linalg.norm(expected)
    return float(numpy.dot(actual, expected) / lengths)


def report(name: str, is_right: bool, details: str) -> bool:
    print(f"{'ok    ' if is_right else 'FAILED'} {name}: {details}", flush=True)
    return is_right


def check_model(model: str, images: Path, device: str) -> bool:
    limit = ["--limit", str(IMAGES_MAX)]
    runs = {name: infer(model, images, device, "--precision", name, *limit) for name in ARITHMETIC}
    reference = expected_by_dlc if model.endswith(".onnx") else expected_by_transformers
    expected = reference(model, images, runs["full"].rows)
    is_right = True
    for precision, run in runs.items():
        pairs = list(zip(run.rows, expected))
        if "label" in run.rows[0]:
            worst = max(probability_difference(row, scores) for row, scores in pairs)
            agrees = worst <= PROBABILITY_DIFFERENCE_MAX[precision]
            details = f"probabilities are within {worst:.4f}"
        else:
            worst = min(cosine(row["embedding"], vector) for row, vector in pairs)
            agrees = worst >= COSINE_MIN
            details = f"the worst cosine is {worst:.6f}"
        # A node that falls back gives right rows too, but then the GPU has not been tested.
        has_fallen_back = "because" in run.reasons or run.arithmetic != ARITHMETIC[precision]
        # On an H200, a convolutional model is as fast in TF32 as in float16.
        has_fallen_back &= "float16 is not clearly faster" not in run.reasons
        details += f" on {len(pairs)} images in {run.arithmetic} {run.reasons}"
        is_right &= report(f"{model}, {precision}", agrees and not has_fallen_back, details)
    return is_right


def write_overflowing_model(directory: Path) -> str:
    """Writes a model whose activations reach 100,000 for a white image."""
    width = 128
    generator = numpy.random.default_rng(0)
    nodes = []
    weights = []
    # Each layer averages its inputs with positive weights, and multiplies by its gain.
    for layer, gain in enumerate([1, 1, 1, 1, 100, 1_000, 0.01]):
        kernel = generator.random((width, width if layer else 3, 3, 3), numpy.float32)
        kernel *= gain / kernel.sum((1, 2, 3), keepdims=True)
        weights.append(onnx.numpy_helper.from_array(kernel, f"w{layer}"))
        nodes.append(onnx.helper.make_node("Conv", [f"x{layer}", f"w{layer}"], [f"x{layer + 1}"]))
    nodes.append(onnx.helper.make_node("GlobalAveragePool", [f"x{len(nodes)}"], ["means"]))
    nodes.append(onnx.helper.make_node("Flatten", ["means"], ["embedding"]))
    declare = onnx.helper.make_tensor_value_info
    pixels = declare("x0", onnx.TensorProto.FLOAT, ["batch", 3, 48, 48])
    embedding = declare("embedding", onnx.TensorProto.FLOAT, ["batch", width])
    graph = onnx.helper.make_graph(nodes, "overflow", [pixels], [embedding], weights)
    operators = [onnx.helper.make_opsetid("", 17)]
    model = onnx.helper.make_model(graph, opset_imports=operators, ir_version=8)
    onnx.save(model, directory / "overflow.onnx")
    settings = {"size": 48, "image_mean": [0, 0, 0], "image_std": [1, 1, 1]}
    (directory / "preprocessor_config.json").write_text(json.dumps(settings))
    return str(directory / "overflow.onnx")


def check_overflow(device: str) -> bool:
    """The first images pass the check of float16, and the last ones are bright enough to fail."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        model = write_overflowing_model(directory)
        images = directory / "images"
        images.mkdir()
        generator = numpy.random.default_rng(0)
        for number in range(1_000):
            darkest = 0 if number < 900 else 200
            pixels = generator.integers(darkest, darkest + 50, (48, 48, 3), numpy.uint8)
            Image.fromarray(pixels).save(images / f"{number:04}.png")
        run = infer(model, images, device, "--task", "embedding", "--precision", "half")
        on_cpu = infer(model, images, "cpu", "--task", "embedding")
    actual, expected = (numpy.array([row["embedding"] for row in r.rows]) for r in (run, on_cpu))
    error = numpy.abs(actual / expected - 1).max()
    is_right = error <= 0.01 and "NaN or infinite" in run.reasons
    return report("an overflow", is_right, f"the values are within {error:.2%} {run.reasons}")


def main() -> None:
    device, images, *models = sys.argv[1:]
    results = [check_model(model, Path(images).absolute(), device) for model in models]
    if not all([*results, check_overflow(device)]):
        sys.exit("error: some checks have failed")


if __name__ == "__main__":
    main()
