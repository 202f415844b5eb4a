"""Writes the datasets and the tables of one size into the working directory."""

from __future__ import annotations

import json
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy
import pyarrow
import pyarrow.parquet

from interfaces import run_dlc
from models import BOX_CLASSES, EMBEDDING_LENGTH, write_models

FLOWERS = Path(__file__).resolve().parents[3] / "data/flowers"
CLASSES = 20
# As in an evaluation on COCO.
BOXES_PER_IMAGE = 100
OBJECTS_PER_IMAGE = 7


@dataclass(frozen=True)
class Size:
    """How many inputs each dataset has."""

    photos: int
    # The photographs for boxes and maps, which take longer.
    scenes: int
    # The tiny images, and the rows of the tables of labels and of embeddings.
    rows: int
    annotated: int


SIZES = {"small": Size(20, 20, 1_000, 20), "large": Size(2_000, 300, 100_000, 500)}


def copy_flowers(directory: str, count: int) -> None:
    """Takes the number of each kind of flower as its label."""
    paths = sorted(FLOWERS.glob("*/*.jpg"))
    kinds = sorted({path.parent.name for path in paths})
    for index in range(count):
        source = paths[index * len(paths) // count]
        target = Path(directory, str(kinds.index(source.parent.name)), f"{index:05}.jpg")
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, target)


def write_icons(classes: Any) -> list[str]:
    """Writes an image of one pixel for each entry of `classes`, and returns their names."""
    for number in range(CLASSES):
        Path("icons", str(number)).mkdir(parents=True)
    names = [f"{number}/{row:06}.ppm" for row, number in enumerate(classes)]
    for row, name in enumerate(names):
        Path("icons", name).write_bytes(b"P6 1 1 255\n" + row.to_bytes(3, "little"))
    return names


def normalized(vectors: Any) -> Any:
    return vectors / numpy.linalg.norm(vectors, axis=1, keepdims=True)


def draw_embeddings(classes: Any) -> Any:
    """Returns vectors around 1,000 centers, whose variance falls off over the axes, as a model's.

    Row N + ROWS / 2 is a noisy copy of row N, for one N in a hundred.
    """
    generator = numpy.random.default_rng(0)
    scales = numpy.arange(1, EMBEDDING_LENGTH + 1, dtype=numpy.float32) ** -0.5

    def draw(count: int) -> Any:
        values = generator.standard_normal((count, EMBEDDING_LENGTH), numpy.float32)
        return normalized(values * scales)

    rows = len(classes)
    centers = draw(1_000)[generator.integers(1_000, size=rows)]
    vectors = normalized(centers + draw(rows) + 0.4 * draw(CLASSES)[classes])
    copies = rows // 100
    # The cosine of a pair is between 0.92 and 1.
    noise = draw(copies) * generator.uniform(0, 0.38, (copies, 1))
    vectors[rows // 2 :][:copies] = normalized(vectors[:copies] + noise)
    return vectors


def write_like(task: str, path: str, columns: dict[str, Any], *options: str) -> None:
    """Writes `columns` as if the model of `task` had computed them."""
    run_dlc("infer", f"{task}.onnx", "query.jpg", "--out", path, *options)
    schema = pyarrow.parquet.read_schema(path)
    rows = len(columns["file"])
    schema = schema.with_metadata({**schema.metadata, b"rows": str(rows)})
    table = pyarrow.table({**columns, "error": pyarrow.nulls(rows)}, schema)
    pyarrow.parquet.write_table(table, path, 25_000, use_dictionary=False, compression="none")


def write_boxes(count: int) -> None:
    """Writes true boxes, and detections of which a few are near each true box."""
    generator = numpy.random.default_rng(0)
    images = []
    annotations: list[dict[str, Any]] = []
    rows = []
    for image in range(count):
        images.append({"id": image, "file_name": f"{image}.jpg", "width": 640, "height": 480})
        sides = generator.uniform(10, 200, (BOXES_PER_IMAGE, 4))
        labels = generator.integers(BOX_CLASSES, size=BOXES_PER_IMAGE).tolist()
        for box, label in zip(sides[:OBJECTS_PER_IMAGE].tolist(), labels):
            identity = {"id": len(annotations) + 1, "image_id": image, "category_id": label}
            annotations.append({**identity, "bbox": box, "area": box[2] * box[3], "iscrowd": 0})
        sides[:, 2:] += sides[:, :2]
        corners = (sides + generator.uniform(-4, 4, sides.shape)).tolist()
        boxes = []
        for rank, (label, box) in enumerate(zip(labels, corners)):
            confidence = generator.uniform(0.5, 1) / (1 + rank)
            boxes.append({"label": str(label), "confidence": confidence, "box": box})
        rows.append(boxes)
    categories = [{"id": number, "name": str(number)} for number in range(BOX_CLASSES)]
    coco = {"images": images, "annotations": annotations, "categories": categories}
    Path("instances.json").write_text(json.dumps(coco))
    files = [image["file_name"] for image in images]
    columns = {"file": files, "width": [640] * count, "height": [480] * count, "boxes": rows}
    write_like("detection", "boxes.parquet", columns, "--threshold", "0")


def write_inputs(size: Size) -> None:
    write_models(Path())
    copy_flowers("photos", size.photos)
    copy_flowers("scenes", size.scenes)
    shutil.copy("photos/0/00000.jpg", "query.jpg")
    classes = numpy.random.default_rng(1).integers(CLASSES, size=size.rows)
    names = write_icons(classes)
    values = draw_embeddings(classes).ravel()
    vectors = pyarrow.FixedSizeListArray.from_arrays(values, EMBEDDING_LENGTH)
    write_like("embedding", "embeddings.parquet", {"file": names, "embedding": vectors})
    write_boxes(size.annotated)
    run_dlc("infer", "icons.onnx", "icons", "--out", "icons.parquet")
    run_dlc("infer", "icons.onnx", "icons", "--out", "tables/icons/")
    run_dlc("infer", "classification.onnx", "photos", "--out", "photos.parquet")
    run_dlc("train", "probe", "embeddings.parquet", "--dataset", "icons")
