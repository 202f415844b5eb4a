"""Images whose color is a number, and a model whose rows show which image it has seen."""

import io
import json
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
from PIL import Image
from tiny_models import write_model

from dlc._programs import DLC


def png(number):
    content = io.BytesIO()
    Image.new("RGB", (8, 8), (number, 0, 0)).save(content, "png")
    return content.getvalue()


def write_number_model(path="model/number.onnx", factor=1, length=3):
    """Writes a model whose embedding begins with the image's number times `factor`."""
    directory = Path(path).parent
    directory.mkdir(exist_ok=True)
    write_model(path, "embedding", 255 * factor * np.eye(3, length))
    settings = {"size": 8, "image_mean": 0, "image_std": 1}
    (directory / "preprocessor_config.json").write_text(json.dumps(settings))


def infer_command(dataset, *options, model="model/number.onnx", node="private", out="table/"):
    # The command `dlc` would first start a Python, which costs as much as one of these jobs.
    start = [DLC, "--json", "--node", node, "infer", model, dataset]
    return [*start, "--task", "embedding", "--out", out, *options]


def read_rows(directory):
    """Returns a table's rows, each with its image's `number`, which is `None` for an error row."""
    parts = sorted(Path(directory).glob("*.parquet"))
    rows = [row for part in parts for row in pq.ParquetFile(part).read().to_pylist()]
    return [{**row, "number": None if row["error"] else round(row["embedding"][0])} for row in rows]
