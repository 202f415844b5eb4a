"""Runs jobs over the shards that other tools write, and reads their parts with other tools.

Usage: shards.py DLC [OPTION...]

Run by tests/cluster/parts.rs, in a directory with `net.onnx`, `site/photos` and `out`. The nodes
may read `site`, also through a web server on PORT, and write to `out` and to the bucket BUCKET. It
needs datasets, duckdb, pandas, Pillow, polars, s3fs and webdataset, and the program IMG2DATASET.
"""

import json
import os
import subprocess
import sys
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import datasets
import duckdb
import numpy
import pandas
import polars
import pyarrow.parquet
import s3fs
import webdataset

SITE = Path("site").resolve()
PHOTOS = sorted((SITE / "photos").iterdir())
PORT = int(os.environ["PORT"])
SHARD_IMAGES = 5


def infer(dataset, out, *options):
    """Runs a job whose parts go to `out`, and returns its counts."""
    arguments = ["--json", "infer", "net.onnx", dataset, "--task", "embedding", "--out", out]
    process = subprocess.run([*sys.argv[1:], *arguments, *options], stdout=subprocess.PIPE)
    # 3 stands for error rows.
    assert process.returncode in (0, 3), arguments
    return json.loads(process.stdout)


def write_webdataset():
    (SITE / "wds").mkdir()
    with webdataset.ShardWriter(f"{SITE}/wds/%03d.tar", maxcount=SHARD_IMAGES, verbose=0) as shards:
        for number, photo in enumerate(PHOTOS):
            sample = {"jpg": photo.read_bytes(), "txt": photo.name, "cls": number % 2}
            shards.write({"__key__": f"{number:05}", **sample})


def write_datasets():
    (SITE / "hub").mkdir()
    images = [{"bytes": photo.read_bytes(), "path": photo.name} for photo in PHOTOS]
    table = datasets.Dataset.from_dict({"image": images, "name": [it.name for it in PHOTOS]})
    table = table.cast_column("image", datasets.Image())
    for index in range(2):
        table.shard(2, index).to_parquet(SITE / f"hub/train-{index}.parquet")


def write_img2dataset(form):
    program = os.environ["IMG2DATASET"]
    options = {
        "url_list": SITE / "urls.csv",
        "input_format": "csv",
        "caption_col": "caption",
        "output_folder": SITE / form,
        "output_format": form,
        "disable_all_reencoding": True,
        "number_sample_per_shard": SHARD_IMAGES,
        "processes_count": 1,
    }
    flags = [f"--{name}={value}" for name, value in options.items()]
    environment = {**os.environ, "NO_ALBUMENTATIONS_UPDATE": "1"}
    subprocess.run([program, *flags], check=True, capture_output=True, env=environment)


def check_sources(expected):
    """Each source must give the embeddings of the directory. A kept column names the photograph."""
    urls = [f"http://127.0.0.1:{PORT}/photos/{photo.name}" for photo in PHOTOS]
    listed = pandas.DataFrame({"url": urls, "caption": [photo.name for photo in PHOTOS]})
    listed.to_csv(SITE / "urls.csv", index=False)
    listed.to_parquet(SITE / "urls.parquet")
    write_webdataset()
    write_datasets()
    write_img2dataset("webdataset")
    write_img2dataset("parquet")
    sources = {
        "wds/*.tar": "txt",
        "hub/*.parquet": "name",
        "webdataset/*.tar": "txt",
        "parquet/*.parquet": "caption",
        "urls.csv": "caption",
        "urls.parquet": "caption",
    }
    for number, (dataset, kept) in enumerate(sources.items()):
        # These captions look like paths.
        options = ["--keep", kept, *(["--column", "url"] if dataset.startswith("urls") else [])]
        for computed in (len(PHOTOS), 0):
            counts = infer(f"{SITE}/{dataset}", f"out/{number}/", *options)
            assert (counts["rows"], counts["computed"]) == (len(PHOTOS), computed), counts
        table = pandas.read_parquet(f"out/{number}").sort_values(kept)
        numpy.testing.assert_allclose(numpy.stack(table.embedding), expected, atol=1e-5)
        print(f"{dataset} agrees with the directory")


def check_readers(out, expected):
    """The table has an error row, which is then replaced."""
    corrupt = SITE / "photos/zz.jpg"
    corrupt.write_bytes(PHOTOS[0].read_bytes()[:20])
    infer(f"{SITE}/photos", out)
    for errors in (1, 0):
        vector = pyarrow.parquet.read_table(out).schema.field("embedding").type
        assert vector == pyarrow.list_(pyarrow.float32(), expected.shape[1]), vector
        tables = [
            pandas.read_parquet(out),
            polars.read_parquet(f"{out}*.parquet").to_pandas(),
            duckdb.sql(f"select * from '{out}*.parquet'").df(),
        ]
        for table in tables:
            assert (len(table), table.error.notna().sum()) == (len(PHOTOS) + 1, errors), table
            found = numpy.stack(table.sort_values("file").embedding[: len(PHOTOS)])
            numpy.testing.assert_allclose(found, expected, atol=1e-5)
        corrupt.write_bytes(PHOTOS[0].read_bytes())
        infer(f"{SITE}/photos", out)
    corrupt.unlink()
    print(f"pandas, Polars and DuckDB read {out}")


def main():
    handler = partial(SimpleHTTPRequestHandler, directory=SITE)
    SimpleHTTPRequestHandler.log_message = lambda *_: None
    server = ThreadingHTTPServer(("127.0.0.1", PORT), handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    infer(f"{SITE}/photos", "out/photos/")
    expected = numpy.stack(pandas.read_parquet("out/photos").sort_values("file").embedding)
    check_sources(expected)
    duckdb.register_filesystem(s3fs.S3FileSystem(use_listings_cache=False))
    for out in ("out/table/", f"s3://{os.environ['BUCKET']}/table/"):
        check_readers(out, expected)


main()
