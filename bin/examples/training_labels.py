"""Writes the boxes of a table as a COCO dataset and a YOLO dataset, to correct or to train on.

dlc infer yolo11n-seg.onnx photos/ -o rows/
python training_labels.py rows/ photos/ dataset/

The new directory gets a copy of the images, coco.json, data.yaml for Ultralytics, and classes.txt
for Label Studio. Both datasets have the model's own class numbers. Only COCO has a place for the
scores. Masks need pycocotools and OpenCV.
"""

import json
import shutil
import sys
from pathlib import Path

import numpy as np

import dlc

# COCO and YOLO mark a keypoint with 2 if it is visible, and with 0 if it has no label.
VISIBLE = 2
KEYPOINT_CONFIDENCE_MIN = 0.5


def read_classes(table):
    """Returns the model's classes, which each Parquet file of the table records."""
    metadata = [part.metadata.metadata or {} for part in table.get_fragments()]
    lists = {entries[b"dlc.labels"] for entries in metadata if b"dlc.labels" in entries}
    if len(lists) != 1 or lists == {b"[]"}:
        sys.exit("the table has no single list of classes: write a new table with a labeled model")
    return json.loads(lists.pop())


def unique_names(classes):
    """Numbers the classes that share a name, such as DETR's `N/A`. Labelling tools refuse them."""
    names = list(classes)
    for number, name in enumerate(classes):
        if classes.count(name) > 1:
            names[number] = f"{name} {number}"
    return names


def class_number(box, classes):
    if classes.count(box["label"]) != 1:
        sys.exit(f"{box['label']!r} is not the name of exactly one class: rename the classes")
    return classes.index(box["label"])


def mask_of(box, row):
    return {"size": [row["height"], row["width"]], "counts": box["mask"]}


def keypoints_of(box):
    """Returns [keypoints, 3]: x, y and the visibility."""
    points = np.zeros((len(box["keypoints"]), 3))
    for number, point in enumerate(box["keypoints"]):
        if point["confidence"] >= KEYPOINT_CONFIDENCE_MIN:
            points[number] = point["x"], point["y"], VISIBLE
    return points


def position_and_size(box, row):
    """Returns a box's corner and size, clipped to the image, which DETR's boxes can exceed."""
    start, end = np.reshape(box["box"], (2, 2)).clip(0, [row["width"], row["height"]])
    return start, end - start


def coco_annotation(box, row):
    start, size = position_and_size(box, row)
    annotation = {"bbox": [*start, *size], "area": size.prod(), "score": box["confidence"]}
    if "mask" in box:
        from pycocotools.mask import area

        annotation.update(segmentation=mask_of(box, row), area=int(area(mask_of(box, row))))
    if "keypoints" in box:
        points = keypoints_of(box)
        visible = int(np.count_nonzero(points[:, 2]))
        annotation.update(keypoints=points.ravel().tolist(), num_keypoints=visible)
    if "corners" in box:
        annotation["segmentation"] = [box["corners"]]
    return annotation


def outline_of(box, row):
    """Returns a mask as the one polygon that YOLO allows, with lines that join its regions."""
    import cv2
    from pycocotools.mask import decode

    pixels = np.ascontiguousarray(decode(mask_of(box, row)))
    # Each hole gets a contour too.
    contours, _ = cv2.findContours(pixels, cv2.RETR_LIST, cv2.CHAIN_APPROX_SIMPLE)
    parts = []
    for contour in contours:
        polygon = cv2.approxPolyDP(contour, epsilon=1, closed=True)
        # Simplifying would reduce a thin region to a line.
        parts.append(polygon[:, 0] if len(polygon) >= 3 else contour[:, 0])
    outline = []
    for part in parts:
        # Close this region, and return to the first region, so the joining line encloses no area.
        outline += [*part, part[0], parts[0][0]]
    return np.reshape(outline, (-1, 2))


def yolo_values(box, row):
    """Returns what follows the class in a line of a label file. An empty mask has no values."""
    image_size = np.array([row["width"], row["height"]])
    if "mask" in box:
        return [*(outline_of(box, row) / image_size).ravel()]
    if "corners" in box:
        return [*(np.reshape(box["corners"], (4, 2)) / image_size).clip(0, 1).ravel()]
    start, size = position_and_size(box, row)
    values = [*(start + size / 2) / image_size, *size / image_size]
    if "keypoints" in box:
        values += [*(keypoints_of(box) / [*image_size, 1]).ravel()]
    return values


def write_yolo_labels(path, row, classes):
    with path.open("w") as file:
        for box in row["boxes"]:
            if values := yolo_values(box, row):
                print(class_number(box, classes), *(f"{value:.6f}" for value in values), file=file)


def rows_with_boxes(table):
    for batch in table.to_batches(batch_size=100):
        for row in batch.to_pylist():
            if row["error"]:
                print(f"skipped {row['file']}: {row['error']}")
            else:
                yield row


def choose_name(file, output):
    """Returns a name for the copy of an image. a/1.jpg, b/1.jpg and a/1.png need three labels."""
    original = name = Path(Path(file).name)
    number = 1
    while (output / "labels" / name.with_suffix(".txt")).exists():
        number += 1
        name = original.with_stem(f"{original.stem}-{number}")
    return name


def main(table_path, photos, output):
    table = dlc.open_table(table_path)
    classes = read_classes(table)
    names = unique_names(classes)
    categories = [{"id": number, "name": name} for number, name in enumerate(names)]
    coco = {"info": {}, "images": [], "annotations": [], "categories": categories}
    settings = {"train": "images", "val": "images", "names": names}
    (output / "images").mkdir(parents=True)
    (output / "labels").mkdir()

    for image_id, row in enumerate(rows_with_boxes(table), 1):
        name = choose_name(row["file"], output)
        shutil.copyfile(photos / row["file"], output / "images" / name)
        write_yolo_labels(output / "labels" / name.with_suffix(".txt"), row, classes)
        size = {"width": row["width"], "height": row["height"]}
        coco["images"].append({"id": image_id, "file_name": str(name), **size})
        for box in row["boxes"]:
            annotation = coco_annotation(box, row)
            annotation.update(id=len(coco["annotations"]) + 1, image_id=image_id, iscrowd=0)
            coco["annotations"].append({**annotation, "category_id": class_number(box, classes)})
            if "keypoints" in box:
                settings["kpt_shape"] = [len(box["keypoints"]), 3]

    if "kpt_shape" in settings:
        for category in categories:
            category.update(keypoints=list(map(str, range(settings["kpt_shape"][0]))), skeleton=[])
    (output / "coco.json").write_text(json.dumps(coco))
    (output / "classes.txt").write_text("".join(f"{name}\n" for name in names), "utf-8")
    # Any JSON document is YAML too.
    (output / "data.yaml").write_text(json.dumps(settings, indent=2, ensure_ascii=False), "utf-8")
    print(f"{output} has {len(coco['images'])} images with {len(coco['annotations'])} objects")


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    main(*map(Path, sys.argv[1:]))
