"""`make bench SUITE=jobs PARTS=embeddings`: a search and five labels for a million embeddings.

Usage: embedding_tables.py DIRECTORY, with the variables DLC_BIN, and optionally ROUNDS and ROWS.

No machine here can compute a million embeddings with SigLIP, so there are two tables of the same
vectors. dlc computes the `parts` with a tiny model, which gets a search by an image and a probe.
pyarrow copies them to a `file` that names SigLIP as its model, which gets texts.
"""

import io
import os
import sys
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.dataset
import pyarrow.parquet as pq
from PIL import Image
from tiny_models import write_model

import figures
from hosts import executable, python
from rounds import median, take_turns
from start import run

ROWS = int(os.environ.get("ROWS") or 1_000_000)
ROUNDS = int(os.environ.get("ROUNDS") or 3)
LENGTH = 768
SIGLIP = "google/siglip-base-patch16-224"
LABELS = ["bus", "cat", "dog", "rose", "tree"]
DLC = [executable("dlc"), "--node=private"]


def write_parts():
    generator = np.random.default_rng(0)
    write_model("tiny.onnx", "image_embeds", generator.normal(size=(3, LENGTH)))
    colors = generator.integers(256, size=(ROWS, 3), dtype=np.uint8)
    images = [b"P6 1 1 255\n" + color.tobytes() for color in colors]
    labels = [LABELS[color[0] % len(LABELS)] for color in colors]
    shard = pa.table({"image": images, "label": labels})
    pq.write_table(shard, "images.parquet", row_group_size=10_000)
    pq.write_table(shard[:200], "examples.parquet")
    Image.open(io.BytesIO(images[0])).save("query.png")
    run([*DLC, "infer", "tiny.onnx", "images.parquet", "--out", "parts/"])
    run([*DLC, "infer", "tiny.onnx", "examples.parquet", "--out", "examples/"])
    run([*DLC, "train", "probe", "examples/"])


def write_file():
    run([*DLC, "infer", SIGLIP, "query.png", "--out", "one.parquet"], is_offline=False)
    schema = pq.read_schema("one.parquet")
    with pq.ParquetWriter("file.parquet", schema, use_dictionary=False) as writer:
        for part in pyarrow.dataset.dataset("parts").files:
            writer.write_table(pq.read_table(part).cast(schema))


def compare(table, commands):
    commands["numpy"] = [*python("with_numpy.py"), table, str(len(LABELS))]

    # This brings the table into the page cache.
    run(commands["numpy"])

    def measure(system):
        metrics = run(commands[system])
        print(f"  {system:8} {metrics['seconds']:5.2f} s {metrics['memory']:5} MB")
        return metrics

    return take_turns(f"jobs.embeddings.{Path(table).stem}", list(commands), ROUNDS, measure)


def main():
    path = None if os.environ.get("ROWS") else figures.data_file()
    repository = os.getcwd()
    os.chdir(sys.argv[1])
    os.environ["XDG_DATA_HOME"] = os.getcwd()
    write_parts()
    write_file()
    of_parts = {
        "search": [*DLC, "search", "parts", "--like", "query.png"],
        "labels": [*DLC, "infer", "probe", "parts", "--out", "probe.parquet"],
    }
    zero_shot = ["--labels", ",".join(LABELS), "--out", "labels.parquet"]
    of_file = {
        "search": [*DLC, "search", "file.parquet", "a red bus"],
        "labels": [*DLC, "infer", SIGLIP, "file.parquet", *zero_shot],
    }
    samples = compare("parts", of_parts) | compare("file.parquet", of_file)
    # A figure names its commit.
    os.chdir(repository)
    if path:
        figures.record(path, {metric: median(values) for metric, values in samples.items()})


if __name__ == "__main__":
    main()
