"""Runs the examples for Ray, Daft and Spark in bin/examples."""

import subprocess
import sys
from pathlib import Path

import deltalake
import pyarrow.parquet as pq
import pytest
from PIL import Image
from tiny_models import write_detector, write_embedder

import dlc

EXAMPLES = Path(__file__).resolve().parents[2] / "bin/examples"


def run(name, *arguments):
    command = [sys.executable, EXAMPLES / name, *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


@pytest.fixture(autouse=True)
def photos(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("photos").mkdir()
    for number, color in enumerate(["red", "red", "blue", "green"]):
        Image.new("RGB", (32, 32), color).save(f"photos/{number}.jpg")


def test_ray_embeds_a_directory():
    write_embedder("model.onnx")
    run("in_ray.py", "model.onnx", Path("photos").absolute(), Path("rows").absolute())
    rows = pq.read_table("rows").sort_by("path")
    expected = dlc.infer("model.onnx", "photos", normalize=True)
    assert rows["embedding"].to_pylist() == [
        pytest.approx(embedding, rel=1e-5) for embedding in expected["embedding"].to_pylist()
    ]


def test_daft_reads_a_delta_table(inputs):
    write_embedder("model.onnx")
    products = pq.read_table(inputs).rename_columns(["id", "image"])
    deltalake.write_deltalake("products", products)
    # The files of the first version stay in the directory.
    deltalake.write_deltalake("products", products.slice(0, 10), mode="overwrite")
    output = run("in_daft.py", "model.onnx", "products", "rows")
    rows = pq.read_table("rows").sort_by("id")
    assert rows["id"].to_pylist() == list(range(10)) and rows["error"].null_count == 7
    assert len(rows["embedding"][9]) == 16 and "is null" in output


def test_spark_counts_detected_objects():
    write_detector("model.onnx")
    output = run("in_spark.py", "model.onnx", "photos", "rows")
    assert output.split() == [
        "apple:",
        "2",
        "plum:",
        "1",
    ]
    assert pq.read_table("rows").num_rows == 4
