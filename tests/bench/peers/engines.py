"""`dlc.Predictor` against torchvision inside Ray, Daft and Spark, and the cost of one call."""

import json
import operator
import statistics
import time

import pyarrow
import pyarrow.parquet

import dlc
from hosts import Host, python
from one_machine import CXX_LIBRARY, PERCENT_RIGHT_MIN
from workloads import is_free

ENGINES = ["ray", "daft", "spark"]
FILES = 4
ROW_GROUP_ROWS = 256
CALLS = 300


def write_dataset(workload, directory):
    directory.mkdir()
    paths = sorted(workload.images.iterdir())
    for number in range(FILES):
        own = paths[number::FILES]
        columns = {"file": [it.name for it in own], "bytes": [it.read_bytes() for it in own]}
        options = {"compression": "none", "row_group_size": ROW_GROUP_ROWS}
        file = directory / f"{number}.parquet"
        pyarrow.parquet.write_table(pyarrow.table(columns), file, **options)


def check(method, rows, workload):
    if sorted(row["file"] for row in rows) != sorted(workload.labels):
        raise AssertionError(f"{method} did not return exactly one row per image")
    right = sum(str(row["label"]) in workload.labels[row["file"]] for row in rows)
    if 100 * right < PERCENT_RIGHT_MIN * len(rows):
        raise AssertionError(f"only {right} of {method}'s {len(rows)} labels are right")


def measure(engine, workload, rounds):
    """Returns the seconds of both methods in each round, and their ratios."""
    batch_size = 16 if is_free(workload.name) else 1
    variables = ["DECODER=torchvision", f"LD_PRELOAD={CXX_LIBRARY}"]
    with Host() as host:
        write_dataset(workload, host.home / "inputs")
        arguments = [engine, workload.model, host.home / "inputs", batch_size, rounds]
        output = host.run(["env", *variables, *python("in_engine.py"), *arguments])
    results = json.loads(output.splitlines()[-1])
    samples = {}
    for method, result in results.items():
        check(method, result["rows"], workload)
        samples[f"{method}.seconds"] = result["seconds"]
        print(f"  {engine:5} {method:11}", *(f"{it:5.1f} s" for it in result["seconds"]))
    ratios = map(operator.truediv, samples["dlc.seconds"], samples["torchvision.seconds"])
    return {**samples, "ratio": list(ratios)}


def measure_call(workload):
    """Returns the milliseconds that an image takes longer in a call of its own than in a batch."""
    predictor = dlc.Predictor(workload.model, progress=False)
    images = [path.read_bytes() for path in sorted(workload.images.iterdir())[:CALLS]]
    batch = pyarrow.record_batch({"id": range(len(images)), "bytes": images})

    def time_call(batch):
        started = time.monotonic()
        predictor(batch)
        return 1000 * (time.monotonic() - started) / len(batch)

    time_call(batch)
    alone = statistics.mean(time_call(batch.slice(row, 1)) for row in range(len(batch)))
    together = time_call(batch)
    print(f"  {alone:.2f} ms alone, {together:.2f} ms in a batch")
    return {"milliseconds": alone - together}
