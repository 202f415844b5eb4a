"""Runs TASK.onnx over a directory with a process per core, and writes dlc's columns.

Usage: infer.py TASK DIRECTORY
"""

from __future__ import annotations

import functools
import glob
import multiprocessing
import os
import sys
from typing import Any

import cv2
import numpy
import onnxruntime
import pyarrow
import pyarrow.parquet
from PIL import Image

YOLO_SIDE = 640
Row = dict[str, Any]


@functools.cache
def load_session(task: str) -> Any:
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    return onnxruntime.InferenceSession(f"{task}.onnx", options)


def compute(task: str, image: Any) -> Any:
    """Returns the model's output for a Pillow image."""
    session = load_session(task)
    side = session.get_inputs()[0].shape[-1]
    if task == "detection":
        scale = side / max(image.size)
        resized = cv2.resize(numpy.asarray(image), None, fx=scale, fy=scale)
        pixels = numpy.full((side, side, 3), 114, numpy.uint8)
        pixels[: resized.shape[0], : resized.shape[1]] = resized
    else:
        pixels = numpy.asarray(image.resize((side, side), Image.BILINEAR))
    values = pixels.transpose(2, 0, 1).astype(numpy.float32, order="C")
    values *= 1 / 127.5
    values -= 1
    return session.run(None, {"x": values[None]})[0][0]


def to_label(logits: Any, _size: tuple[int, int]) -> Row:
    return {"label": str(logits.argmax()), "confidence": 1 / numpy.exp(logits - logits.max()).sum()}


def to_labels(logits: Any, _size: tuple[int, int]) -> Row:
    scores = 1 / (1 + numpy.exp(-logits))
    best = numpy.argsort(-scores)[:5]
    return {"top": [{"label": str(label), "confidence": scores[label]} for label in best]}


def to_vector(values: Any, _size: tuple[int, int]) -> Row:
    return {"values": values}


def to_boxes(output: Any, size: tuple[int, int]) -> Row:
    candidates = output[:, output[4:].max(axis=0) > 0.5].T
    scores = candidates[:, 4:].max(axis=1)
    labels = candidates[:, 4:].argmax(axis=1)
    boxes = candidates[:, :4] * max(size) / YOLO_SIDE
    boxes[:, :2] -= boxes[:, 2:] / 2
    kept = cv2.dnn.NMSBoxesBatched(boxes, scores, labels, 0.5, 0.7)
    found = [{"label": str(labels[at]), "confidence": scores[at], "box": boxes[at]} for at in kept]
    return {"boxes": found}


def encode(plane: Any) -> bytes:
    return bytes(cv2.imencode(".png", plane)[1])


def to_mask(scores: Any, size: tuple[int, int]) -> Row:
    mask = cv2.resize(scores.transpose(1, 2, 0), size).argmax(axis=2).astype(numpy.uint8)
    return {"mask": encode(mask), "areas": numpy.bincount(mask.ravel()) / mask.size}


def to_matte(logits: Any, size: tuple[int, int]) -> Row:
    opacities = cv2.resize(255 / (1 + numpy.exp(-logits[0])), size)
    return {"mask": encode(opacities.round().astype(numpy.uint8))}


def to_depth(depths: Any, _size: tuple[int, int]) -> Row:
    levels = cv2.normalize(depths[0], None, 0, 65_535, cv2.NORM_MINMAX, cv2.CV_16U)
    return {"depth": encode(levels), "depth_min": depths.min(), "depth_max": depths.max()}


POSTPROCESSORS = {
    "classification": to_label,
    "multi-label": to_labels,
    "embedding": to_vector,
    "raw": to_vector,
    "detection": to_boxes,
    "segmentation": to_mask,
    "matting": to_matte,
    "depth": to_depth,
}


def to_row(task: str, file: str) -> Row:
    image = Image.open(file).convert("RGB")
    return {"file": file, **POSTPROCESSORS[task](compute(task, image), image.size)}


def main() -> None:
    task, directory = sys.argv[1:]
    cv2.setNumThreads(1)
    with multiprocessing.get_context("fork").Pool(len(os.sched_getaffinity(0))) as pool:
        rows = pool.map(functools.partial(to_row, task), sorted(glob.glob(f"{directory}/*/*")))
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), "out.parquet")


if __name__ == "__main__":
    main()
