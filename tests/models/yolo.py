"""Compares dlc with Ultralytics: on generated outputs, and on real exports from file to row."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pyarrow.parquet as pq
import torch
import ultralytics
import yolo_cases
from pycocotools import mask as rle
from pycocotools.coco import COCO
from ultralytics.models import yolo

import drawn_shapes
from comparison import CONFIDENCE_DIFFERENCE_MAX, THRESHOLD, Wrong, dlc, require

EXAMPLE = Path(__file__).resolve().parents[2] / "bin/examples/training_labels.py"
PREDICTORS = {
    "detect": yolo.detect.DetectionPredictor,
    "segment": yolo.segment.SegmentationPredictor,
    "pose": yolo.pose.PosePredictor,
    "obb": yolo.obb.OBBPredictor,
}
OPTIONS = {"conf": THRESHOLD, "retina_masks": True, "verbose": False}
ARCHITECTURES = ["yolo11n", "yolo11n-seg", "yolo26n-seg", "yolo26n-pose", "yolo26n-obb"]
# With `nms=False`, YOLO26 exports its second head, which needs no NMS.
EXPORTS = [{}, {"nms": True}, {"nms": False}, {"dynamic": True}, {"dynamic": True, "nms": True}]
# Images of one size can share a batch.
SIZES = [(320, 240)] * 6 + [(96, 96), (201, 333), (640, 427), (75, 60)]


def to_boxes(result):
    """Converts the `Results` of Ultralytics to the column `boxes`."""
    found = result.boxes if result.obb is None else result.obb
    boxes = []
    for index, bounds in enumerate(found.xyxy.numpy()):
        box = {"label": result.names[int(found.cls[index])], "confidence": float(found.conf[index])}
        box["box"] = bounds.tolist()
        if result.obb is not None:
            box["box"] = bounds.clip(0, result.orig_shape[::-1] * 2).tolist()
            box["corners"] = found.xyxyxyxy[index].flatten().tolist()
        if result.masks is not None:
            pixels = np.asfortranarray(result.masks.data[index].numpy(), np.uint8)
            box["mask"] = rle.encode(pixels)["counts"].decode()
        if result.keypoints is not None:
            points = result.keypoints.data[index].tolist()
            box["keypoints"] = [
                dict(zip(["x", "y", "confidence"], [*point, 1])) for point in points
            ]
        boxes.append(box)
    return boxes


def postprocess(case):
    """Returns the boxes that the predictor of Ultralytics makes of the outputs, for each image."""
    predictor = PREDICTORS[case.task](overrides=dict(OPTIONS))
    predictor.model = SimpleNamespace(
        names=case.names, end2end=case.is_end_to_end, kpt_shape=case.keypoint_shape
    )
    predictor.batch = [["image"]]
    tensor = torch.zeros(1, 3, *case.input_size)
    expected = []
    for (width, height), _ in case.images:
        outputs = [torch.tensor(values[None]) for values in case.outputs.values()]
        [result] = predictor.postprocess(outputs, tensor, [np.zeros((height, width, 3), np.uint8)])
        expected.append(to_boxes(result))
    return expected


def infer(model, images, table):
    dlc("--node", "private", "infer", model, images, "--out", table)
    return pq.read_table(table).sort_by("file").to_pylist()


def compare_rows(name, rows, expected, **limits):
    """Returns the largest distance and the least IoU of each row."""
    try:
        return [yolo_cases.compare(*pair, **limits) for pair in zip(rows, expected, strict=True)]
    except AssertionError as error:
        raise Wrong(f"{name}: {error}") from None


def describe(agreements):
    distances, overlaps = zip(*agreements)
    return f"{len(distances)} images, within {max(distances):.3f} pixels, IoU {min(overlaps):.4f}"


def check_generated_outputs():
    """Compares dlc with Ultralytics on generated outputs, and records answers for `make test`."""
    recorded = json.dumps(
        [postprocess(yolo_cases.Case(seed)) for seed in yolo_cases.RECORDED_SEEDS]
    )
    rounded = json.loads(recorded, parse_float=lambda text: round(float(text), 5))
    yolo_cases.RECORDED.write_text(json.dumps(rounded, separators=",:") + "\n")

    first = int(os.environ.get("SEED") or 0)
    agreements = []
    for seed in range(first, first + int(os.environ.get("CASES") or 200)):
        case = yolo_cases.Case(seed)
        rows = infer(*case.write(), f"{case.name}/rows.parquet")
        agreements += compare_rows(case.name, rows, postprocess(case))
        shutil.rmtree(case.name)
    print(f"generated outputs: {describe(agreements)}", flush=True)


def check_trained_model(architecture):
    work = Path(architecture).resolve()
    (work / "photos").mkdir(parents=True)
    checkpoint = shutil.copy(drawn_shapes.trained_checkpoint(architecture), work)
    random = np.random.default_rng(1)
    paths = [work / f"photos/{number}.png" for number in range(len(SIZES))]
    for path, size in zip(paths, SIZES):
        drawn_shapes.draw(size, random)[0].save(path)

    for number, options in enumerate(EXPORTS):
        name = f"{architecture} {options}"
        trained = ultralytics.YOLO(checkpoint)
        file = trained.export(format="onnx", imgsz=drawn_shapes.SIDE, **options)
        exported = ultralytics.YOLO(file, task=trained.task)
        expected = [
            to_boxes(exported.predict(path, imgsz=drawn_shapes.SIDE, **OPTIONS)[0])
            for path in paths
        ]
        require(sum(map(bool, expected)) > len(paths) / 2, f"{name} finds too few shapes")
        rows = infer(file, work / "photos", f"{work}/table-{number}/")
        agreements = compare_rows(
            name, rows, expected, confidence_difference_max=CONFIDENCE_DIFFERENCE_MAX
        )
        print(f"{name}: {describe(agreements)}", flush=True)
    check_training_labels(checkpoint, work)


def check_training_labels(checkpoint, work):
    """Checks that Ultralytics accepts the training labels made from dlc's rows, and finds that the
    model agrees with them."""
    dataset = work / "dataset"
    subprocess.run(
        [sys.executable, EXAMPLE, work / "table-0", work / "photos", dataset], check=True
    )
    options = {"imgsz": drawn_shapes.SIDE, "plots": False, "workers": 0, "project": work}
    metrics = ultralytics.YOLO(checkpoint).val(data=dataset / "data.yaml", **options).results_dict
    precisions = [value for name, value in metrics.items() if "mAP50(" in name]
    require(min(precisions) > 0.9, f"the labels are not the model's predictions: {metrics}")

    model = ultralytics.YOLO(checkpoint)
    drawn_shapes.train(model, dataset / "data.yaml", epochs=1)
    objects = sum(len(labels["cls"]) for labels in model.trainer.train_loader.dataset.labels)
    require(objects == len(COCO(dataset / "coco.json").anns), "Ultralytics has dropped labels")
