"""Classifies a Parquet dataset inside an engine: with `dlc.Predictor` and torchvision, in turns.

Usage: in_engine.py ray|daft|spark MODEL.onnx DIRECTORY BATCH_SIZE ROUNDS

The dataset has `file` and `bytes`. It prints JSON: for each method, the seconds of each round and
the labels of the last one. An earlier round starts the workers, and loads torch and the models.
"""

import io
import json
import os
import sys
import time

import pyarrow

import dlc

CORES = len(os.sched_getaffinity(0))
# Spark's batches, of which torchvision runs `BATCH_SIZE` images at a time.
SPARK_BATCH_ROWS = 256


class Torchvision:
    """The code of the other benchmarks, with the interface of a predictor."""

    def __init__(self, model, batch_size):
        self.model = model
        self.batch_size = batch_size

    def classify(self, images):
        import classifier

        files = [io.BytesIO(image) for image in images.to_pylist()]
        starts = range(0, len(files), self.batch_size)
        parts = [classifier.classify(self.model, files[at : at + self.batch_size]) for at in starts]
        return pyarrow.concat_tables(map(pyarrow.table, parts)).combine_chunks()

    def __call__(self, batch):
        return self.classify(batch["bytes"]).append_column("file", batch["file"])

    def batches(self, batches):
        for batch in batches:
            yield from self(batch).to_batches()

    def spark_schema(self, _):
        return "label long, confidence float, file string"

    def daft(self, images):
        import daft

        row = {"label": daft.DataType.int64(), "confidence": daft.DataType.float32()}
        settings = {"return_dtype": daft.DataType.struct(row), "unnest": True}

        # Processes would start, and import torch, for each query.
        @daft.cls(use_process=False)
        class Classifier:
            @daft.method.batch(batch_size=4 * self.batch_size, **settings)
            def classify(_, series):
                return self.classify(series.to_arrow()).to_struct_array().chunk(0)

        return Classifier().classify(images)


def start_ray(directory):
    import ray

    ray.init(num_cpus=CORES, include_dashboard=False)

    def run(method):
        dataset = ray.data.read_parquet(directory)
        # With whole blocks as batches, Ray fuses both steps into one task.
        rows = dataset.map_batches(method, batch_format="pyarrow", batch_size=None)
        return pyarrow.concat_tables(rows.iter_batches(batch_size=None, batch_format="pyarrow"))

    return run


def start_daft(directory):
    import daft

    def run(method):
        frame = daft.read_parquet(f"{directory}/*.parquet")
        return frame.select("file", method.daft(frame["bytes"])).to_arrow()

    return run


def start_spark(directory):
    from pyspark.sql import SparkSession

    os.environ["PYSPARK_PYTHON"] = sys.executable
    settings = {
        "spark.ui.enabled": "false",
        "spark.driver.memory": "3g",
        "spark.sql.execution.arrow.maxRecordsPerBatch": SPARK_BATCH_ROWS,
    }
    session = SparkSession.builder.master(f"local[{CORES}]").config(map=settings).getOrCreate()
    frame = session.read.parquet(directory)
    return lambda it: frame.mapInArrow(it.batches, it.spark_schema(frame.schema)).toArrow()


def main():
    engine, model, directory = sys.argv[1:4]
    batch_size, rounds = map(int, sys.argv[4:])
    methods = {"dlc": dlc.Predictor(model, "bytes"), "torchvision": Torchvision(model, batch_size)}
    run = {"ray": start_ray, "daft": start_daft, "spark": start_spark}[engine](directory)
    results = {name: {"seconds": []} for name in methods}
    for number in range(rounds + 1):
        for name in sorted(methods, reverse=number % 2 == 1):
            started = time.monotonic()
            rows = run(methods[name])
            results[name]["seconds"] += [time.monotonic() - started] if number else []
            results[name]["rows"] = rows.select(["file", "label"]).to_pylist()
    print(json.dumps(results))


if __name__ == "__main__":
    main()
