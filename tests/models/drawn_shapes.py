"""Draws bars and ellipses, and trains tiny Ultralytics models until they find those shapes.

A model with random weights gives many boxes with nearly equal scores, so rounding decides which of
them survive. Only a trained model has results that two programs can be expected to share.
"""

import hashlib
import json
import math
import shutil
from pathlib import Path
from typing import NamedTuple

import numpy as np
import ultralytics
from PIL import Image, ImageDraw

CLASSES = ["bar", "ellipse"]
COLORS = [(230, 60, 40), (40, 90, 230)]
# The side of the models' input, in pixels.
SIDE = 96
TRAINING_IMAGES = 192
EPOCHS = 40
# Training takes minutes, so its results stay until this file or Ultralytics changes.
RECIPE = hashlib.sha256(Path(__file__).read_bytes() + ultralytics.__version__.encode())
TRAINED = Path(__file__).resolve().parents[2] / "target/yolo" / RECIPE.hexdigest()[:12]


class Shape(NamedTuple):
    """A drawn object. Each array has one row of x and y per point, as fractions of the image."""

    class_number: int
    outline: np.ndarray
    corners: np.ndarray
    # The center, and both ends of the long axis.
    keypoints: np.ndarray


def draw(size, random):
    """Returns an image of this width and height, and the one or two shapes in that image."""
    image = Image.new("RGB", size, tuple(random.integers(90, 150, 3).tolist()))
    shapes = []
    for place in random.permutation([0.28, 0.72])[: random.integers(1, 3)]:
        center = (place + random.uniform(-0.04, 0.04, 2)) * size
        radii = random.uniform([0.17, 0.08], [0.23, 0.12]) * min(size)
        angle = random.uniform(-1.2, 1.2)
        rotation = [[math.cos(angle), math.sin(angle)], [-math.sin(angle), math.cos(angle)]]
        axes = radii[:, None] * rotation
        corners = center + [[1, 1], [1, -1], [-1, -1], [-1, 1]] @ axes
        turns = np.linspace(0, 2 * math.pi, 32, endpoint=False)
        ellipse = center + np.c_[np.cos(turns), np.sin(turns)] @ axes
        keypoints = center + [[0, 0], [1, 0], [-1, 0]] @ axes

        class_number = int(random.integers(len(CLASSES)))
        outline = [corners, ellipse][class_number]
        ImageDraw.Draw(image).polygon(outline.ravel().tolist(), fill=COLORS[class_number])
        shapes.append(Shape(class_number, outline / size, corners / size, keypoints / size))
    return image, shapes


def label_line(shape, task):
    start = shape.outline.min(0)
    end = shape.outline.max(0)
    box = [*(start + end) / 2, *(end - start)]
    values = {
        "detect": box,
        "segment": shape.outline.ravel().clip(0, 1),
        "pose": [*box, *np.c_[shape.keypoints, [2, 2, 2]].ravel()],
        "obb": shape.corners.ravel().clip(0, 1),
    }
    return " ".join(map(str, [shape.class_number, *values[task]]))


def write_dataset(directory, task):
    random = np.random.default_rng(0)
    (directory / "images").mkdir(parents=True)
    (directory / "labels").mkdir()
    for number in range(TRAINING_IMAGES):
        image, shapes = draw([(SIDE, SIDE), (SIDE, 68), (68, SIDE)][number % 3], random)
        image.save(directory / f"images/{number}.png")
        lines = [label_line(shape, task) for shape in shapes]
        (directory / f"labels/{number}.txt").write_text("\n".join(lines))
    settings = {"train": "images", "val": "images", "names": CLASSES, "kpt_shape": [3, 3]}
    (directory / "data.yaml").write_text(json.dumps(settings))
    return directory / "data.yaml"


def train(model, data, epochs):
    """Trains quickly: without augmentation, and with a step of the optimizer after each batch."""
    augmentations = dict.fromkeys(["mosaic", "fliplr", "scale", "hsv_h", "hsv_s", "hsv_v"], 0.0)
    schedule = {"optimizer": "AdamW", "lr0": 0.003, "warmup_epochs": 0, "batch": 16, "nbs": 16}
    quiet = {"plots": False, "val": False, "verbose": False, "amp": False, "workers": 0}
    runs = Path("runs").resolve()
    options = {**augmentations, **schedule, **quiet}
    model.train(data=data, epochs=epochs, imgsz=SIDE, project=runs, **options)


def trained_checkpoint(architecture):
    """Returns the path of a model such as `yolo11n-seg` that finds the shapes."""
    checkpoint = TRAINED / f"{architecture}.pt"
    if not checkpoint.exists():
        model = ultralytics.YOLO(f"{architecture}.yaml")
        train(model, write_dataset(Path(f"shapes-{architecture}").resolve(), model.task), EPOCHS)
        TRAINED.mkdir(parents=True, exist_ok=True)
        shutil.copy(model.trainer.last, checkpoint)
    return checkpoint
