"""Fixtures: images, four models with the rows of `dlc infer`, and workers without a home."""

import io
import os
import shutil
import sys
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image
from tiny_models import write_detector, write_embedder, write_model

import dlc

FILES = 6
ROWS_PER_FILE = 40
MODELS = {
    "classifier": (lambda path: write_model(path, "logits", np.eye(3)), {"top": 2}),
    "embedder": (write_embedder, {"normalize": True}),
    "detector": (write_detector, {}),
    "bundle": (write_embedder, {"metadata": True}),
}


@dataclass
class Case:
    predictor: dlc.Predictor
    # Has `id`, and the predictor's columns.
    expected: pa.Table

    def check(self, rows):
        """Asserts that `rows` has the expected values. Types are ignored, because each engine has
        its own list and string types."""
        assert rows.column_names == self.expected.column_names
        actual = rows.sort_by("id").to_pylist()
        assert rounded(actual) == rounded(self.expected.to_pylist(), pytest.approx)


def rounded(value, wrap=None):
    """Applies `wrap`, such as `pytest.approx`, to each float in a nested value, because the batch
    size can change a float's last bit."""
    if isinstance(value, dict):
        return {key: rounded(item, wrap) for key, item in value.items()}
    if isinstance(value, list):
        return [rounded(item, wrap) for item in value]
    return wrap(value, rel=1e-5, abs=1e-6) if wrap and isinstance(value, float) else value


@pytest.fixture(scope="session", autouse=True)
def environment(tmp_path_factory):
    """Sets the environment that the engines' workers inherit. Ray needs a home directory, so only
    the XDG directories, which dlc uses, are made unusable."""
    for name in ["XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME"]:
        os.environ[name] = "/dev/null/directory"
    for name in ["OMP_NUM_THREADS", "CUDA_VISIBLE_DEVICES"]:
        os.environ.pop(name, None)
    os.environ.update(
        HOME=str(tmp_path_factory.mktemp("home")),
        DLC_NODE="private",
        PYSPARK_PYTHON=sys.executable,
        SPARK_LOCAL_IP="127.0.0.1",
        RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0",
        RAY_USAGE_STATS_ENABLED="0",
        DO_NOT_TRACK="1",
    )


def encode_image(random):
    pixels = random.integers(0, 40, (*random.integers(20, 60, 2), 3))
    pixels[..., random.integers(3)] += 210
    file = io.BytesIO()
    Image.fromarray(np.uint8(pixels)).save(file, random.choice(["JPEG", "PNG"]))
    return file.getvalue()


@pytest.fixture(scope="session")
def inputs(tmp_path_factory):
    """A directory of Parquet files with `id` and `bytes`. Some have only nulls or bad images."""
    directory = tmp_path_factory.mktemp("inputs")
    random = np.random.default_rng(0)
    for number in range(FILES):
        images = [encode_image(random) for _ in range(ROWS_PER_FILE)]
        images[:3] = [None, b"", images[2][:30]]
        images = {1: [None] * ROWS_PER_FILE, 2: [b"no image"] * ROWS_PER_FILE}.get(number, images)
        ids = number * ROWS_PER_FILE + np.arange(ROWS_PER_FILE)
        table = pa.table({"id": ids, "bytes": pa.array(images, pa.binary())})
        pq.write_table(table, directory / f"{number}.parquet")
    pq.write_table(table.slice(0, 0), directory / "empty.parquet")
    return str(directory)


@pytest.fixture(scope="session")
def cases(inputs, tmp_path_factory):
    """A test case for each name in `MODELS`. The models' files are already deleted."""
    cases = {}
    for name, (write, options) in MODELS.items():
        model = tmp_path_factory.mktemp(name) / "model.onnx"
        write(model)
        if name == "bundle":
            write_detector(model.parent / "fruit/model.onnx")
            options = {**options, "also": {"objects": model.parent / "fruit", "again": model}}
        with pytest.warns(dlc.ErrorRowsWarning):
            rows = dlc.infer(model, inputs, keep="id", progress=False, **options)
        predictor = dlc.Predictor(model, column="bytes", progress=False, **options)
        shutil.rmtree(model.parent)
        assert rows.num_rows == FILES * ROWS_PER_FILE and rows["error"].null_count > 100
        cases[name] = Case(predictor, rows.select(["id", *predictor.schema.names]))
    return cases


@pytest.fixture(params=MODELS)
def case(request, cases):
    return cases[request.param]


@pytest.fixture(scope="session")
def large_predictor(tmp_path_factory):
    """A predictor with 2.4 MB of weights and small rows."""
    model = tmp_path_factory.mktemp("large") / "model.onnx"
    write_model(model, "logits", np.random.default_rng(0).normal(size=(3, 200_000)))
    return dlc.Predictor(model, column="bytes", progress=False)
