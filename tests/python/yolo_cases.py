"""Generates outputs of YOLO models, and compares our boxes with the boxes of Ultralytics.

tests/models/yolo.py gives hundreds of these cases to Ultralytics, and records its answers for the
first few cases in `RECORDED`. So test_yolo.py needs no torch.
"""

from pathlib import Path

import numpy as np
from PIL import Image
from pycocotools import mask as rle
from tiny_models import write_constant_model

RECORDED = Path(__file__).resolve().parents[2] / "data/fixtures/ultralytics.json"
TASKS = ["segment", "pose", "obb", "detect"]
# These cases have each task with a further field, with and without NMS in the graph.
RECORDED_SEEDS = range(6)
PIXELS_MAX = 1
IOU_MIN = 0.98
ORIENTATION_TAG = 274


class Case:
    """A model with constant outputs, and images of several sizes and EXIF orientations."""

    def __init__(self, seed):
        # Unlike the newer generators, this one gives the same values in every release of NumPy.
        random = np.random.RandomState(seed)
        is_small = seed in RECORDED_SEEDS
        self.name = f"case-{seed}"
        self.task = TASKS[seed // 2 % len(TASKS)]
        self.is_end_to_end = seed % 2 == 1
        self.names = dict(enumerate(["zebra", "ant", "moth"][: random.randint(1, 4)]))
        self.keypoint_shape = [random.randint(1, 4 if is_small else 18), random.randint(2, 4)]
        self.input_size = (32 * random.randint(2, 5 if is_small else 21, 2)).tolist()
        # Each image has an upright width and height, and an orientation.
        limits = [60, 300, 300] if is_small else [60, 300, 700, 1500, 3000]
        self.images = [
            (random.randint(limit // 6, limit, 2).tolist(), random.randint(1, 9))
            for limit in limits
        ]
        self.images.append((self.input_size[::-1], 1))
        self.outputs = self.generate_outputs(random, 16 if is_small else 60)

    def generate_outputs(self, random, count):
        """Generates outputs with clustered boxes, to exercise NMS. Some reach beyond the image."""
        extent = np.array(self.input_size[::-1])
        cluster = np.arange(count) // 4
        sizes = random.uniform(0.05, 0.6, (count, 2))[cluster] * extent
        centers = random.uniform(0.1, 0.9, (count, 2))[cluster] * extent
        centers += random.normal(0, 0.07, (count, 2)) * sizes
        sizes *= random.uniform(0.9, 1.1, (count, 2))
        scores = random.uniform(0, 1, (count, len(self.names)))
        points, values = self.keypoint_shape
        keypoints = random.uniform([-0.1, -0.1, 0], [1.1, 1.1, 1], (count, points, 3)) * [
            *extent,
            1,
        ]
        appended = {
            "detect": np.zeros((count, 0)),
            "segment": random.normal(size=(count, 32)),
            "pose": keypoints[..., :values].reshape(count, -1),
            "obb": random.uniform(-0.8, 2.4, count)[cluster] + random.normal(0, 0.2, count),
        }[self.task]

        matrix = np.c_[centers, sizes, scores, appended].T
        if self.is_end_to_end:
            corners = np.c_[centers - sizes / 2, centers + sizes / 2]
            boxes = np.c_[centers, sizes] if self.task == "obb" else corners
            matrix = np.c_[boxes, scores.max(1), scores.argmax(1), appended]
            matrix[count // 2 :] = 0
        outputs = {"output0": np.float32(matrix)}
        if self.task == "segment":
            # Noise has edges everywhere, so any difference in the interpolation shows.
            outputs["output1"] = np.float32(random.normal(size=(32, *extent[::-1] // 4)))
        return outputs

    def write(self):
        """Writes the model and the images, and returns the two paths."""
        directory = Path(self.name, "images")
        directory.mkdir(parents=True)
        for number, (size, orientation) in enumerate(self.images):
            exif = Image.Exif()
            exif[ORIENTATION_TAG] = orientation
            stored_size = size[::-1] if orientation > 4 else size
            Image.new("RGB", stored_size).save(directory / f"{number}.jpg", exif=exif)
        metadata = {
            "task": self.task,
            "imgsz": str(self.input_size),
            "names": str(self.names),
            "kpt_shape": str(self.keypoint_shape),
            "args": str({"nms": self.is_end_to_end}),
        }
        model = Path(self.name, "yolo.onnx").resolve()
        return write_constant_model(model, self.outputs, metadata, self.input_size), directory


def mask_of(box, row):
    return {"size": [row["height"], row["width"]], "counts": box["mask"]}


def compare(row, expected, confidence_difference_max=1e-5):
    """Asserts that `row` has these boxes. Returns the largest distance and the least IoU."""
    assert row["error"] is None, row["error"]
    # Ultralytics drops a box whose mask is empty.
    boxes = [box for box in row["boxes"] if "mask" not in box or rle.area(mask_of(box, row))]
    assert len(boxes) == len(expected), f"{len(boxes)} boxes instead of {len(expected)}"
    distances = [0]
    overlaps = [1]
    for theirs in expected:
        ours = min(boxes, key=lambda box, theirs=theirs: dissimilarity(box, theirs))
        boxes.remove(ours)
        assert ours.keys() == theirs.keys() and ours["label"] == theirs["label"], "another label"
        difference = abs(confidences(ours) - confidences(theirs)).max()
        assert difference <= confidence_difference_max, f"a confidence differs by {difference}"
        distances.append(abs(coordinates(ours) - coordinates(theirs)).max())
        if "mask" in ours:
            overlaps.append(rle.iou([mask_of(ours, row)], [mask_of(theirs, row)], [0])[0, 0])
    assert max(distances) <= PIXELS_MAX, f"a coordinate differs by {max(distances)} pixels"
    assert min(overlaps) >= IOU_MIN, f"two masks have an IoU of only {min(overlaps)}"
    return max(distances), min(overlaps)


def coordinates(box):
    points = [point[axis] for point in box.get("keypoints", []) for axis in "xy"]
    return np.array([*box["box"], *box.get("corners", []), *points])


def confidences(box):
    return np.array([part["confidence"] for part in [box, *box.get("keypoints", [])]])


def dissimilarity(first, second):
    distance = abs(coordinates(first) - coordinates(second)).max()
    return distance + 100 * abs(first["confidence"] - second["confidence"])
