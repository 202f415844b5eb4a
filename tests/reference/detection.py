"""Checks `evaluate --annotations` against pycocotools.

Usage: detection.py cases COUNT FILE.json
       detection.py job ANNOTATIONS.json ROWS.jsonl EVALUATION.json

`cases` writes random annotations and detections with the metrics of pycocotools, for a test in
evaluation/detection/tests.rs. They are full of ties, crowds, and areas and overlaps that
lie on a threshold. Run that test with:

    cargo test --release --lib pycocotools -- --include-ignored

`job` checks the output of `dlc --json evaluate` for the rows of a real job.
"""

import contextlib
import copy
import io
import json
import random
import sys

from numpy.testing import assert_allclose
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval

METRICS = ["map", "map50", "map75", "map_small", "map_medium", "map_large"]
SIDES = [4, 10, 20, 32, 40, 60, 96, 100, 160]


def evaluate(annotations, rows):
    """Returns the metrics of the images that have a row, and the AP of each class."""
    images = {image["file_name"]: image["id"] for image in annotations["images"]}
    categories = {category["name"]: category["id"] for category in annotations["categories"]}
    rows = [row for row in rows if row["file"] in images]
    results = [
        {
            "image_id": images[row["file"]],
            "category_id": categories[found["label"]],
            "score": found["confidence"],
            "bbox": [x0, y0, x1 - x0, y1 - y0],
        }
        for row in rows
        for found in row["boxes"] or []
        for x0, y0, x1, y1 in [found["box"]]
        if found["label"] in categories
    ]
    with contextlib.redirect_stdout(io.StringIO()):
        truth = COCO()
        truth.dataset = {"info": {}, **copy.deepcopy(annotations)}
        truth.createIndex()
        evaluation = COCOeval(truth, truth.loadRes(results) if results else COCO(), "bbox")
        evaluation.params.imgIds = [images[row["file"]] for row in rows]
        evaluation.evaluate()
        evaluation.accumulate()
        evaluation.summarize()
    precisions = evaluation.eval["precision"][:, :, :, 0, -1].mean(axis=(0, 1))
    names = [truth.cats[category]["name"] for category in evaluation.params.catIds]
    return {
        "metrics": [None if value < 0 else value for value in evaluation.stats[: len(METRICS)]],
        "classes": {name: ap for name, ap in zip(names, precisions, strict=True) if ap >= 0},
    }


def random_box(rng):
    return [rng.randrange(0, 60, 10), rng.randrange(0, 60, 10), *rng.choices(SIDES, k=2)]


def random_truth(rng, image, categories):
    bbox = random_box(rng)
    return {
        "image_id": image["id"],
        "category_id": rng.choice(categories)["id"],
        "bbox": bbox,
        "area": rng.choice([bbox[2] * bbox[3], bbox[2] * bbox[3] / 2, 32**2, 96**2]),
        "iscrowd": int(rng.random() < 0.15),
    }


def random_detection(rng, truths, names):
    """Mostly a true box that is cut or shifted. All values are exact as 32-bit floats."""
    label = rng.choice([*names.values(), "foreign"])
    x, y, width, height = random_box(rng)
    if truths and rng.random() < 0.8:
        truth = rng.choice(truths)
        label = names[truth["category_id"]] if rng.random() < 0.9 else label
        x, y, width, height = truth["bbox"]
        x += rng.choice([0, 0, 0.5, 5])
        width = round(width * rng.choice([20, rng.randint(9, 20)]) / 5) / 4
    confidence = rng.choice([rng.randint(1, 4) / 4, rng.randint(1, 256) / 256])
    return {"label": label, "confidence": confidence, "box": [x, y, x + width, y + height]}


def random_case(seed):
    rng = random.Random(seed)
    names = dict(zip(rng.sample(range(20), 3), ["cat", "dog", "ant"], strict=True))
    categories = [{"id": number, "name": name} for number, name in names.items()]
    numbers = rng.sample(range(1, 1000), rng.choice([1, 3, 6, 30]))
    images = [{"id": number, "file_name": f"{rng.random()}.jpg"} for number in numbers]
    boxes = []
    rows = []
    for image in images:
        truths = [random_truth(rng, image, categories) for _ in range(rng.choice([0, 2, 5, 12]))]
        boxes += truths
        count = rng.choices([0, 3, 10, 450], [2, 8, 8, 1])[0]
        found = [random_detection(rng, truths, names) for _ in range(count)]
        if not rows or rng.random() < 0.9:
            rows.append(
                {"file": image["file_name"], "boxes": found if rng.random() < 0.9 else None}
            )
    rng.shuffle(boxes)
    boxes = [{"id": number, **box} for number, box in enumerate(boxes, 1)]
    annotations = {"images": images, "categories": categories, "annotations": boxes}
    return {"annotations": annotations, "rows": rows, **evaluate(annotations, rows)}


def write_cases(count, path):
    with open(path, "w", encoding="utf-8") as file:
        json.dump([random_case(seed) for seed in range(int(count))], file)


def check_job(annotations_path, rows_path, evaluation_path):
    with open(annotations_path, encoding="utf-8") as annotations, open(rows_path, "rb") as rows:
        expected = evaluate(json.load(annotations), [json.loads(line) for line in rows])
    with open(evaluation_path, encoding="utf-8") as file:
        actual = json.load(file)
    classes = {entry["label"]: entry["ap"] for entry in actual["classes"]}
    assert classes.keys() == expected["classes"].keys()
    pairs = [(classes[name], ap) for name, ap in expected["classes"].items()]
    pairs += zip([actual[name] for name in METRICS], expected["metrics"], strict=True)
    for ours, theirs in pairs:
        assert_allclose(-1 if ours is None else ours, -1 if theirs is None else theirs, atol=1e-6)
    print(f"pycocotools agrees on mAP {actual['map']:.4f} and on {len(classes)} classes")


if __name__ == "__main__":
    {"cases": write_cases, "job": check_job}[sys.argv[1]](*sys.argv[2:])
