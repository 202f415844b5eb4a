"""The masks, keypoints and rotated boxes of YOLO models, and the labels that they give."""

import json
import re
import runpy
import subprocess
import sys
from pathlib import Path

import cv2
import numpy as np
import onnx
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import ROOT, command
from PIL import Image, ImageOps
from pycocotools import mask as rle
from pycocotools.coco import COCO
from tiny_models import write_constant_model, write_detector
from yolo_cases import RECORDED, RECORDED_SEEDS, Case, compare, mask_of

import dlc

FIELDS = {"segment": "mask", "pose": "keypoints", "obb": "corners"}


def shift_field(box, row):
    """Moves only the mask, the keypoints or the corners of a box to the right."""
    if "mask" in box:
        pixels = np.roll(rle.decode(mask_of(box, row)), 1, axis=1)
        return {**box, "mask": rle.encode(np.asfortranarray(pixels))["counts"]}
    if "corners" in box:
        return {**box, "corners": np.add(box["corners"], [1.5, 0] * 4)}
    return {**box, "keypoints": [{**point, "x": point["x"] + 1.5} for point in box["keypoints"]]}


@pytest.mark.parametrize("seed", RECORDED_SEEDS)
def test_rows_agree_with_ultralytics_and_a_shift_does_not(seed):
    rows = dlc.infer(*Case(seed).write()).to_pylist()
    for row, expected in zip(rows, json.loads(RECORDED.read_text())[seed], strict=True):
        compare(row, expected)
    with pytest.raises(AssertionError, match=r"coordinate differs|IoU of only"):
        compare(row, [shift_field(box, row) for box in expected])


def write_datasets(table, images):
    example = ROOT / "bin/examples/training_labels.py"
    subprocess.run([sys.executable, example, table, images, f"{table}-dataset"], check=True)
    dataset = Path(f"{table}-dataset")
    coco = COCO(dataset / "coco.json")
    for image in coco.imgs.values():
        assert not (dataset / "images" / image["file_name"]).is_symlink()
        upright = ImageOps.exif_transpose(Image.open(dataset / "images" / image["file_name"]))
        assert upright.width == image["width"]
        assert (dataset / "labels" / image["file_name"]).with_suffix(".txt").exists()
    names = [category["name"] for category in coco.cats.values()]
    assert (dataset / "classes.txt").read_text().splitlines() == names
    return coco


@pytest.mark.parametrize("seed", RECORDED_SEEDS[::2])
def test_the_field_reaches_crops_extra_columns_the_report_and_coco(seed):
    case = Case(seed)
    field = FIELDS[case.task]
    model, images = case.write()
    options = ["--each-box", "colors.onnx", "--also", f"alone={model}", "--report", "report.html"]
    command("infer", model, images, *options, "--out", "table/")
    rows = pq.read_table("table").to_pylist()
    for row in rows:
        assert all(box.pop("crop") for box in row["boxes"])
        assert row["boxes"] == row["alone"]["boxes"]
    boxes = [box for row in rows for box in row["boxes"]]
    report = Path("report.html").read_text()
    assert report.count(f'<path class="{field}"') == len(boxes)
    assert len(set(re.findall(' color="(.*?)"', report))) == len({box["label"] for box in boxes})

    coco = write_datasets("table", images)
    for annotation, box in zip(coco.anns.values(), boxes, strict=True):
        assert case.names[annotation["category_id"]] == box["label"]
        assert annotation["score"] == box["confidence"]
        if field == "mask":
            assert rle.encode(coco.annToMask(annotation))["counts"].decode() == box["mask"]


def test_the_polygon_of_a_mask_keeps_its_holes_and_thin_regions():
    pixels = np.zeros((100, 100), np.uint8, order="F")
    pixels[10:60, 10:60] = 1
    pixels[20:50, 20:50] = 0
    pixels[80:82, 5:95] = 1
    outline_of = runpy.run_path(ROOT / "bin/examples/training_labels.py")["outline_of"]
    box = {"mask": rle.encode(pixels)["counts"].decode()}
    outline = outline_of(box, {"width": 100, "height": 100})
    # Ultralytics draws its training masks in this way.
    drawn = cv2.fillPoly(np.zeros((100, 100), np.uint8), [outline], 1)
    assert drawn[80:82, 5:95].all()
    assert (drawn != pixels).sum() < 0.1 * pixels.sum()


def test_tiles_and_another_field_in_the_same_table_are_refused():
    model, images = Case(0).write()
    with pytest.raises(dlc.DlcError, match=r"`mask`.*remove --tile"):
        dlc.infer(model, images, tile=64)
    command("infer", model, images, "--out", "table/")
    pose, _ = Case(2).write()
    arguments = ["dlc", "infer", pose, images, "--out", "table/", "--allow-change", "model"]
    assert b"the field `mask`" in subprocess.run(arguments, capture_output=True).stderr


def test_the_angle_of_an_export_without_metadata_is_not_taken_for_a_class():
    # An anchor has a box, three classes and an angle. An input of 64 x 64 pixels has 84 anchors.
    anchors = np.zeros((8, 84))
    anchors[:, 0] = [32, 32, 20, 10, 0.7, 0, 0, 0.8]
    path = write_constant_model("rotated/model.onnx", {"output": anchors})
    # A real export rotates the center of each box with these operators.
    model = onnx.load(path)
    for operator in ["Cos", "Sin"]:
        model.graph.node.append(onnx.helper.make_node(operator, ["output"], [operator]))
    onnx.save(model, path)
    with pytest.raises(dlc.DlcError, match='head = "obb"'):
        dlc.infer(path, "photos")

    for setting, label in [('head = "obb"', "0"), ('layout = "yolov8"', "3")]:
        Path("rotated/model.toml").write_text(f"detector = {{ {setting} }}")
        [box] = dlc.infer(path, "photos").to_pylist()[0]["boxes"]
        assert box["label"] == label


def test_two_tables_of_one_model_have_the_same_class_numbers():
    write_detector("fruit/model.onnx")
    command("infer", "fruit/model.onnx", "photos/0[25].png", "--out", "plums.parquet")
    command("infer", "fruit/model.onnx", "photos", "--out", "all/")
    # The writer of the table now encodes a part itself.
    Path("photos/11.png").unlink()
    command("infer", "fruit/model.onnx", "photos", "--out", "all/", "--prune")
    for part in ["plums.parquet", *Path("all").glob("*.parquet")]:
        assert json.loads(pq.read_schema(part).metadata[b"dlc.labels"]) == ["apple", "plum"]
    for table in ["plums.parquet", "all"]:
        assert write_datasets(table, "photos").getCatIds(["plum"]) == [1]
        labels = Path(f"{table}-dataset/labels/02.txt")
        assert labels.read_text() == "1 0.750000 0.625000 0.250000 0.250000\n"


def test_show_draws_each_field_in_the_color_of_its_class():
    pixels = np.zeros((16, 16), np.uint8, order="F")
    pixels[6:10, 2:6] = 1
    fields = [
        {"mask": rle.encode(pixels)["counts"].decode()},
        {"keypoints": [{"x": 4, "y": 8, "confidence": 0.9}, {"x": 8, "y": 4, "confidence": 0.1}]},
        {"corners": [2, 5.95, 6, 9.95, 4, 12, 0, 8]},
    ]
    row = {"file": "02.png", "width": 16, "height": 16, "error": None}
    box = {"confidence": 0.9, "box": [0, 0, 16, 16]}
    for field in fields:
        rows = [{**row, "boxes": [{**box, "label": label, **field}]} for label in "aba"]
        html = dlc.show(pa.Table.from_pylist(rows), "photos").html
        first, second, third = re.findall(' color="(.*?)"', html)
        assert first == third != second
        assert len(re.findall(f'<path class="{next(iter(field))}"\\s+d="M', html)) == 3


def peak_bytes(process):
    status = Path(f"/proc/{process.pid}/status").read_text()
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", status)[1])


def test_300_masks_on_12_megapixels_fit_one_row_and_one_gigabyte():
    # Each mask is an ellipse that is as wide and as high as the image.
    y, x = np.mgrid[-80:80, -80:80]
    prototypes = np.tile(1 - (x / 80) ** 2 - (y / 60) ** 2, (32, 1, 1))
    boxes = np.tile([0, 0, 640, 640, 0.9, 0, *np.ones(32)], (300, 1))
    metadata = {"task": "segment", "imgsz": "[640, 640]", "end2end": "True"}
    model = write_constant_model(
        "large/model.onnx", {"a": boxes, "b": prototypes}, metadata, (640, 640)
    )
    Image.new("RGB", (4000, 3000)).save("large.jpg")
    earlier = set(psutil.Process().children(recursive=True))
    predictor = dlc.Predictor(model)
    [row] = predictor([Path("large.jpg").read_bytes()]).to_pylist()
    peak = sum(map(peak_bytes, set(psutil.Process().children(recursive=True)) - earlier))
    mask_bytes = sum(len(box["mask"]) for box in row["boxes"])
    print(f"{peak / 1e6:.0f} MB of memory, and {mask_bytes / 1e6:.2f} MB of masks")
    assert 0 < peak < 1e9 and len(row["boxes"]) == 300 and mask_bytes < 4e6
    assert rle.area(mask_of(row["boxes"][299], row)) == pytest.approx(np.pi * 2000 * 1500, rel=0.01)
