"""Checks that boxes and masks return from the tensor to the right place in the upright image.

The model ignores its input, and marks fixed parts of its tensor. Where these are in the image
follows from calling the function on gray ramps, so the reference knows nothing of its steps.
"""

import base64
import dataclasses
import io
import json
import subprocess

import numpy as np
import onnx
from PIL import Image, ImageOps

import dlc

ORIENTATION = 0x112
# In fractions of the tensor. Padding may hide one, but not all.
BOXES = np.float32([[4, 6, 28, 24], [20, 26, 44, 38], [40, 44, 60, 56]]) / 64
# OpenCV's nearest filter shrinks 114 columns to 113 by dropping the last one, so it is itself off
# by 60/64 of a pixel at the last edge of these boxes.
ERROR_PIXELS_MAX = 0.95
GRAPH = """<ir_version: 8, opset_import: ["" : 17]>
marks (float[AXES] x) => (float[3, 4] boxes, float[3] scores, int64[3] labels) {
    shape = SHAPE
    sides = Gather(shape, axes)
    scale = Cast<to = 1>(sides)
    boxes = Mul(fractions, scale)
    scores = Identity(confidences)
    labels = Identity(classes)
    mask = Identity(planes)
}"""


def write_model(path, layout, shape):
    """Writes the model that marks fixed boxes. A flat input does not reveal its dimensions, so the
    model then uses `shape`, [channels, height, width]."""
    is_flat = layout.startswith("flat")
    text = GRAPH.replace("AXES", "1, values" if is_flat else "1, a, b, c")
    text = text.replace(
        "SHAPE", f"Constant<value_ints = {[1, *shape]}>()" if is_flat else "Shape(x)"
    )
    model = onnx.parser.parse_model(text)
    planes = np.zeros((1, 2, 256, 256), np.float32)
    planes[:, 0] = 0.5
    for left, top, right, bottom in np.int64(256 * BOXES):
        planes[:, 1, top:bottom, left:right] = 1
    constants = {
        "axes": np.int64([2, 1, 2, 1] if layout == "hwc" else [3, 2, 3, 2]),
        "fractions": BOXES,
        "confidences": np.float32([0.9, 0.8, 0.7]),
        "classes": np.int64([1, 1, 1]),
        "planes": planes,
    }
    for name, value in constants.items():
        model.graph.initializer.append(onnx.numpy_helper.from_array(value, name))
    mask = onnx.helper.make_tensor_value_info("mask", onnx.TensorProto.FLOAT, planes.shape)
    model.graph.output.append(mask)
    onnx.save(model, path)


def measure_axis(function, size, axis):
    """Returns where the tensor begins and ends along x or y, and the size of one of its pixels."""
    length = size[axis]

    def apply(levels):
        pixels = np.broadcast_to(np.uint8(levels), (size[1 - axis], length))
        plane = function(Image.fromarray(pixels.T if axis else pixels).convert("RGB"))[0]
        return plane.T if axis else plane

    # Padding is the same for both gray levels, and the edges of the content are blurred.
    is_content = abs(apply(200) - apply(50) - 150) < 1.5
    row = int(np.median(np.nonzero(is_content)[0]))
    columns = np.flatnonzero(is_content[row])[2:-2]
    # The rounding errors of a rising and a falling ramp partly cancel.
    ramp = np.arange(length)
    positions = (apply(ramp) + 255 - apply(255 - ramp))[row, columns] / 2 + 0.5
    pixel, start = np.polyfit(columns + 0.5, positions, 1)
    return start, start + pixel * is_content.shape[1], pixel


def draw(size, boxes):
    rows, columns = np.mgrid[: size[1], : size[0]] + 0.5
    inside = [
        (x0 < columns) & (columns < x1) & (y0 < rows) & (rows < y1) for x0, y0, x1, y1 in boxes
    ]
    return np.any(inside, axis=0)


def find_fault(function, size, detected, segmented):
    """Returns what is wrong with an image's boxes or mask, if anything. `segmented` is `None` if
    dlc has refused masks for this function."""
    start, end, pixel = np.transpose([measure_axis(function, size, axis) for axis in (0, 1)])
    expected = np.tile(start, 2) + BOXES * np.tile(end - start, 2)
    slack = np.tile(ERROR_PIXELS_MAX * np.maximum(pixel, 1), 2)
    boxes = [box["box"] for box in detected["boxes"]]
    if (abs(boxes - expected.clip(0, np.tile(size, 2))) > slack).any():
        return f"the boxes {np.round(boxes, 1).tolist()} instead of {expected.round(1).tolist()}"
    is_cropped = (np.r_[start, size - end] > 2 * slack).any()
    if segmented is None or segmented["error"]:
        return None
    if is_cropped:
        return "a mask of a cropped image"
    mask = np.asarray(Image.open(io.BytesIO(base64.b64decode(segmented["mask"]["bytes"]))))
    margin = slack * [-1, -1, 1, 1]
    is_between = (draw(size, expected - margin) <= mask) & (mask <= draw(size, expected + margin))
    return None if is_between.all() else "a misplaced mask"


def check(function, random, program, work):
    """Returns what is wrong, if anything, and the number of masks that were compared."""
    to_levels = dataclasses.replace(
        function, mean=(0,) * 3, std=(1 / 255,) * 3, layout="chw", dtype="float32"
    )
    write_model(work / "marks.onnx", function.layout, to_levels(Image.new("RGB", (400, 400))).shape)
    labels = ["nothing", "mark"]
    model = dlc.Model.from_onnx(work / "marks.onnx", function, labels=labels, task="detection")
    directory = work / "oriented"
    directory.mkdir()
    for orientation in range(1, 9):
        exif = Image.Exif()
        exif[ORIENTATION] = orientation
        # A ramp encodes each position as an 8-bit level, so no side may exceed 256 pixels.
        image = Image.new("RGB", random.integers(100, 256, 2).tolist())
        image.save(directory / f"{orientation}.{random.choice(['png', 'jpg'])}", exif=exif)

    def infer(*options):
        out = work / f"marks{len(options)}.jsonl"
        command = [program, "--node", "private", "infer", model, directory, "--out", out, *options]
        ended = subprocess.run(command, capture_output=True, text=True)
        if "crops its images" in ended.stderr:
            return [None] * 8
        assert out.exists(), ended.stderr
        return [json.loads(line) for line in out.read_text().splitlines()]

    masks = infer("--task", "segmentation", "--output", "mask")
    for detected, segmented in zip(infer(), masks, strict=True):
        size = ImageOps.exif_transpose(Image.open(directory / detected["file"])).size
        if fault := find_fault(to_levels, size, detected, segmented):
            return f"{fault} for {detected['file']} of {size}", 0
    return None, sum(row is not None and not row["error"] for row in masks)
