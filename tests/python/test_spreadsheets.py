"""Boxes and structs in CSV, which pandas derives from the same rows in Parquet, and `--classes`."""

import json
import subprocess
from pathlib import Path

import numpy as np
import pandas
import pyarrow.parquet as pq
import pytest
from PIL import Image
from tiny_models import write_detector

import dlc

DETECTOR = "fruit/model.onnx"


@pytest.fixture(autouse=True)
def fruit(workspace):
    """Red has an apple, blue has a plum, magenta has both, and green has no box."""
    write_detector(DETECTOR)
    exif = Image.Exif()
    exif.get_ifd(0x8769)[0x9003] = "2026:05:04 03:02:01"
    Image.new("RGB", (24, 24), "magenta").save("photos/both.jpg", exif=exif)


def run(line, status=0):
    ended = subprocess.run(["dlc", *line.split()], capture_output=True, text=True)
    assert ended.returncode == status, ended.stderr
    return ended.stdout + ended.stderr


def test_csv_has_a_line_for_each_box_and_a_column_for_each_field():
    Path("list.csv").write_text(
        "path,label\nmissing.png,x\nphotos/both.jpg,y\nphotos/01.png,z\nphotos/02.png,z\n"
    )
    options = "--each-box colors.onnx --also color=colors.onnx --metadata --keep label"
    for out in ["rows.csv", "rows.csv", "rows.parquet"]:
        run(f"infer {DETECTOR} list.csv {options} --out {out}", 3)
    lines = []
    for row in pq.read_table("rows.parquet").to_pylist():
        row["input_label"] = row.pop("label")
        for box in row.pop("boxes") or [{"box": []}]:
            lines.append({**row, **dict(zip(["x0", "y0", "x1", "y1"], box.pop("box"))), **box})
    # The structs of an error row are null.
    expected = pandas.json_normalize(lines).drop(columns=["color", "metadata"])
    found = pandas.read_csv("rows.csv", parse_dates=["metadata.taken_at"])
    assert list(found["label"].fillna("")) == ["", "apple", "plum", "", "plum"]
    assert sorted(found) == sorted(expected)
    for name in found:
        assert list(found[name].isna()) == list(expected[name].isna()), name
        assert list(found[name].dropna()) == (
            pytest.approx(list(expected[name].dropna()), abs=1e-6)
            if found[name].dtype == np.float64
            else list(expected[name].dropna())
        ), name
    assert "one line per box" in run("evaluate rows.csv --report page.html", 1)
    refusal = run(f"infer {DETECTOR} photos --each-box colors.onnx --embeddings -o other.csv", 1)
    assert "CSV cannot hold" in refusal


@pytest.mark.parametrize("options", [{}, {"each_box": "colors.onnx"}, {"tile": 12}])
def test_classes_keeps_only_the_boxes_of_those_classes(options):
    rows = dlc.infer(DETECTOR, "photos", **options)["boxes"].to_pylist()
    plums = [[box for box in boxes if box["label"] == "plum"] for boxes in rows]
    assert any(plums) and plums != rows
    assert dlc.infer(DETECTOR, "photos", classes="plum", **options)["boxes"].to_pylist() == plums


def test_classes_belong_to_a_table_and_to_its_evaluation():
    assert 'did you mean "apple"' in run(f"infer {DETECTOR} photos --classes plum,aple -o t/", 1)
    assert "--classes does not apply" in run("infer colors.onnx photos --classes red -o t/", 1)
    run(f"infer {DETECTOR} photos --classes plum,apple -o t/")
    assert "0 computed" in run(f"infer {DETECTOR} photos --classes apple,plum -o t/")
    for options in ["", "--classes plum"]:
        assert "--classes" in run(f"infer {DETECTOR} photos {options} -o t/", 1)

    box = {"image_id": 1, "category_id": 1, "bbox": [2, 2, 8, 8]}
    coco = {"images": [{"id": 1, "file_name": "00.png"}], "annotations": [box]}
    Path("coco.json").write_text(json.dumps(coco | {"categories": [{"id": 1, "name": "apple"}]}))
    for out in ["plums/", "plums.parquet"]:
        run(f"infer {DETECTOR} photos --classes plum -o {out}")
        assert '--classes has kept only "plum"' in run(f"evaluate {out} --annotations coco.json")
