"""Classifies a directory with Daft's native runner.

Usage: with_daft.py MODEL.onnx DIRECTORY OUTPUT_DIRECTORY BATCH_SIZE threads|processes
"""

import sys

import daft
import pyarrow

from classifier import classify, classify_shard, cores, is_bucket, list_files, list_shards

ROW = daft.DataType.struct({"label": daft.DataType.int64(), "confidence": daft.DataType.float32()})
SHARD_ROW = daft.DataType.struct(
    {
        "file": daft.DataType.string(),
        "label": daft.DataType.int64(),
        "confidence": daft.DataType.float32(),
    }
)
WORKERS = {
    "threads": {"use_process": False},
    "processes": {"use_process": True, "max_concurrency": cores()},
}

if __name__ == "__main__":
    model, directory, output = sys.argv[1:4]
    batch_size = int(sys.argv[4])

    @daft.cls(**WORKERS[sys.argv[5]])
    class Classifier:
        @daft.method.batch(return_dtype=ROW, batch_size=batch_size, unnest=True)
        def classify(self, files):
            columns = classify(model, files.to_pylist())
            return pyarrow.StructArray.from_arrays(columns.values(), list(columns))

        @daft.method(return_dtype=daft.DataType.list(SHARD_ROW))
        def classify_shard(self, address):
            return pyarrow.table(classify_shard(model, address, batch_size)).to_pylist()

    if is_bucket(directory):
        shards = daft.from_pydict({"shard": list_shards(directory)}).into_batches(1)
        rows = shards.select(Classifier().classify_shard(shards["shard"]).alias("row")).explode(
            "row"
        )
        rows.select(rows["row"].unnest()).write_parquet(output)
    else:
        files = daft.from_pydict({"file": list_files(directory)}).into_batches(batch_size)
        files.select("file", Classifier().classify(files["file"])).write_parquet(output)
