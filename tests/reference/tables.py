"""Reads our Parquet files with pandas, Polars and DuckDB, and checks them against ONNX Runtime.

Usage: tables.py DLC [OPTION...]

Run by tests/cluster/tables.rs, in a directory with JPEG files in `photos`. It needs duckdb, onnx,
onnxruntime, pandas, Pillow, polars and pyarrow, and `make models`. The model is a random
convolution, or the ImageNet classifier in the file REFERENCE_MODEL. It is used whole, and cut
before its last layer.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import duckdb
import numpy
import onnx
import onnxruntime
import pandas
import polars
import pyarrow.parquet
from PIL import Image

COSINE_MIN = 0.999
PHOTOS = sorted(Path("photos").iterdir())
CORRUPT = Path("photos/corrupt.jpg")


def dlc(*arguments):
    process = subprocess.run([*sys.argv[1:], *map(str, arguments)], stdout=subprocess.PIPE)
    # 3 stands for error rows.
    assert process.returncode in (0, 3), arguments
    return process.stdout


def random_classifier():
    model = onnx.parser.parse_model("""
        <ir_version: 8, opset_import: ["" : 17]>
        net (float[n, 3, 224, 224] x) => (float[n, 1000] y) {
            maps = Conv <strides = [56, 56]> (x, kernel)
            hidden = Flatten (maps)
            y = Gemm (hidden, head)
        }""")
    random = numpy.random.default_rng(1)
    for name, shape in [("kernel", (16, 3, 56, 56)), ("head", (256, 1000))]:
        weights = random.normal(0, 0.02, shape).astype("float32")
        model.graph.initializer.append(onnx.numpy_helper.from_array(weights, name))
    return model


def write_models():
    path = os.environ.get("REFERENCE_MODEL")
    model = onnx.load(path) if path else random_classifier()
    onnx.save(model, "classifier.onnx")
    with open("preprocessor_config.json", "w") as settings:
        json.dump({"size": 256, "crop_size": 224, "do_normalize": True}, settings)
    last = [node for node in model.graph.node if node.op_type == "Gemm"][-1]
    inputs = [model.graph.input[0].name]
    onnx.utils.extract_model("classifier.onnx", "backbone.onnx", inputs, [last.input[0]])


def preprocess(path):
    """Does what transformers does with these settings."""
    image = Image.open(path).convert("RGB")
    size = [256 * side // min(image.size) for side in image.size]
    left, top = ((side - 224) // 2 for side in size)
    image = image.resize(size, Image.Resampling.BILINEAR).crop((left, top, left + 224, top + 224))
    pixels = (numpy.array(image) / 255 - [0.485, 0.456, 0.406]) / [0.229, 0.224, 0.225]
    return pixels.transpose(2, 0, 1)[None].astype("float32")


def reference_embeddings(model):
    session = onnxruntime.InferenceSession(model)
    name = session.get_inputs()[0].name
    rows = numpy.array([session.run(None, {name: preprocess(it)})[0].ravel() for it in PHOTOS])
    return rows / numpy.linalg.norm(rows, axis=1, keepdims=True)


def read_table(path):
    """Returns the rows as dictionaries, after checking that all three readers agree."""
    rows = polars.read_parquet(path).to_dicts()
    relation = duckdb.read_parquet(path)
    assert [dict(zip(relation.columns, row)) for row in relation.fetchall()] == rows
    frame = pandas.read_parquet(path)
    assert list(frame.columns) == relation.columns
    assert pyarrow.Table.from_pandas(frame).to_pylist() == rows
    return rows


def check_table(path, model, expected):
    rows = {Path(row["file"]).name: row for row in read_table(path)}
    error = rows.pop(CORRUPT.name)
    assert error["error"] and error["embedding"] == [None] * expected.shape[1]
    if model == "classifier":
        assert error["top"] == [] and error["label"] is error["confidence"] is None
    assert sorted(rows) == [photo.name for photo in PHOTOS]
    for row in rows.values():
        if model == "classifier":
            best = {"label": row["label"], "confidence": row["confidence"]}
            assert len(row["top"]) == 3 and row["top"][0] == best
        else:
            assert sorted(row) == ["embedding", "error", "file"] and row["error"] is None
    assert polars.read_parquet_schema(path)["embedding"] == polars.Array(
        polars.Float32, expected.shape[1]
    )
    metadata = pyarrow.parquet.read_metadata(path).metadata
    digests = {it["name"]: it["digest"] for it in json.loads(dlc("--json", "models"))["models"]}
    assert (metadata[b"model"].decode(), metadata[b"digest"].decode()) == (model, digests[model])
    assert int(metadata[b"rows"]) == pyarrow.parquet.read_metadata(path).num_rows
    cosines = numpy.array([rows[photo.name]["embedding"] for photo in PHOTOS]) @ expected.T
    same = cosines.diagonal().min()
    other = cosines[~numpy.eye(len(PHOTOS), dtype=bool)].max()
    print(f"{model}, {path}: cosine at least {same:.7f}; with another image at most {other:.3f}")
    assert same >= COSINE_MIN > other


def main():
    write_models()
    CORRUPT.write_text("not an image")
    for photo in [*PHOTOS, CORRUPT]:
        dlc("put", photo, photo)
    for model, options in ("classifier", ["--top", 3]), ("backbone", []):
        file = f"{model}.onnx"
        table = f"{model}.parquet"
        dlc("infer", file, "photos/.jpg", *options, "--embeddings", "--normalize", "--out", table)
        check_table(table, model, reference_embeddings(file))


if __name__ == "__main__":
    main()
