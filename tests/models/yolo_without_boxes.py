"""Compares real exports of the tasks `classify`, `semantic` and `depth` with `YOLO.predict`.

These tasks have no threshold and no NMS, so random weights give comparable results.
"""

import io
import json
from pathlib import Path

import numpy as np
import torch
import ultralytics
from PIL import Image
from torch.nn.functional import interpolate

from comparison import CONFIDENCE_DIFFERENCE_MAX, require
from yolo import SIZES, infer

SIDE = 96
EXPORTS = [{"imgsz": SIDE}, {"imgsz": [64, SIDE]}, {"imgsz": SIDE, "dynamic": True}]
# The resizes of dlc and OpenCV may round a pixel differently, which decides a near tie.
EQUAL_PIXELS_MIN = 0.98
# The mean error of a depth map, divided by the standard deviation of its depths.
DEPTH_ERROR_MAX = 0.01


def decode(cell):
    return np.asarray(Image.open(io.BytesIO(cell["bytes"])))


def compare_classes(rows, results):
    differences = []
    for row, result in zip(rows, results, strict=True):
        require(row["label"] == result.names[result.probs.top1], f"{row} has another label")
        differences.append(abs(row["confidence"] - float(result.probs.top1conf)))
    require(len({row["label"] for row in rows}) > 1, "all images have the same label")
    require(max(differences) < CONFIDENCE_DIFFERENCE_MAX, f"confidences differ by {differences}")
    return f"confidences within {max(differences):.4f}"


def compare_masks(rows, results):
    shares = []
    for row, result in zip(rows, results, strict=True):
        expected = result.semantic_mask.data.numpy()
        mask = decode(row["mask"])
        require(mask.shape == expected.shape, f"{row['file']} has a mask of {mask.shape}")
        shares.append(np.mean(mask == expected))
        # A model with one class marks it with 1, and the background with 0.
        names = [*result.names.values()]
        names = names if len(names) > 1 else [f"not {names[0]}", *names]
        labels = {area["label"] for area in row["areas"]}
        require(labels == {names[index] for index in np.unique(mask)}, f"wrong areas: {labels}")
    require(sum(len(row["areas"]) > 1 for row in rows) > len(rows) / 2, "most masks are uniform")
    require(min(shares) >= EQUAL_PIXELS_MIN, f"only {min(shares):.1%} of a mask is the same")
    return f"at least {min(shares):.2%} of each mask is the same"


def compare_depths(rows, results):
    errors = []
    for row, result in zip(rows, results, strict=True):
        expected = result.depth.data.numpy()
        span = row["depth_max"] - row["depth_min"]
        depth = torch.tensor(row["depth_min"] + decode(row["depth"]) / 65535 * span)
        size = (row["height"], row["width"])
        depth = interpolate(depth[None, None], size, mode="bilinear", align_corners=True)[0, 0]
        errors.append(np.abs(depth.numpy() - expected).mean() / expected.std())
    require(max(errors) < DEPTH_ERROR_MAX, f"depths are off by {max(errors):.1%} of their spread")
    return f"depths within {max(errors):.2%} of their spread"


# The architecture, its number of classes, and the comparison of each case.
CASES = {
    "yolo26n-cls": ("yolo26n-cls", 5, compare_classes),
    "yolo26n-sem": ("yolo26n-sem", 5, compare_masks),
    "yolo26n-sem-binary": ("yolo26n-sem", 1, compare_masks),
    "yolo26n-sem-many": ("yolo26n-sem", 300, compare_masks),
    "yolo26n-depth": ("yolo26n-depth", 1, compare_depths),
}


def write_scenes(directory):
    """Writes flat patches of color, in which a resize has little to round. Returns their paths."""
    random = np.random.default_rng(0)
    directory.mkdir(parents=True)
    paths = [directory / f"{number}.png" for number in range(len(SIZES))]
    for path, size in zip(paths, SIZES):
        patches = Image.fromarray(random.integers(0, 256, (3, 4, 3), np.uint8))
        patches.resize(size, Image.Resampling.NEAREST).save(path)
    return paths


@torch.no_grad()
def save_random_model(architecture, classes, scenes, checkpoint):
    """Fits the normalization layers to the scenes. Otherwise the outputs would be constant."""
    torch.manual_seed(0)
    settings = ultralytics.nn.tasks.yaml_model_load(f"{architecture}.yaml") | {"nc": classes}
    description = checkpoint.with_name(f"{architecture}.yaml")
    description.write_text(json.dumps(settings))
    model = ultralytics.YOLO(description)
    for layer in model.model.modules():
        if isinstance(layer, torch.nn.BatchNorm2d):
            layer.momentum = 1.0
            # Small activations keep the layers nearly linear, so that they do not amplify rounding.
            layer.weight.fill_(0.2)
    pixels = np.stack([Image.open(path).resize((SIDE, SIDE)) for path in scenes])
    model.model.train()(torch.tensor(pixels).permute(0, 3, 1, 2) / 255)
    for name, parameter in model.model.model[-1].named_parameters():
        if name.endswith("bias"):
            parameter.zero_()
        elif name.endswith("bn.weight"):
            parameter.fill_(1.0)
    model.model.names = {index: f"kind {index}" for index in range(classes)}
    model.model.eval()
    model.save(checkpoint)


def check(name):
    architecture, classes, compare = CASES[name]
    work = Path(name).resolve()
    scenes = write_scenes(work / "photos")
    save_random_model(architecture, classes, scenes, work / "random.pt")
    for number, options in enumerate(EXPORTS):
        model = ultralytics.YOLO(work / "random.pt")
        file = model.export(format="onnx", **options)
        exported = ultralytics.YOLO(file, task=model.task)
        imgsz = options["imgsz"]
        results = [exported.predict(path, imgsz=imgsz, verbose=False)[0] for path in scenes]
        rows = infer(file, work / "photos", f"{work}/table-{number}/")
        print(f"{name} {options}: {compare(rows, results)}", flush=True)
