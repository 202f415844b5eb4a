"""`dlc.Predictor` against torchvision inside Ray, Daft and Spark."""

import json

import pyarrow
import pyarrow.parquet

from hosts import Host, python
from one_machine import CXX_LIBRARY, PERCENT_RIGHT_MIN

ENGINES = ["ray", "daft", "spark"]
FILES = 4
ROW_GROUP_ROWS = 256
BATCH_SIZE = 16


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
    """Returns the seconds of both methods in each round."""
    variables = ["DECODER=torchvision", f"LD_PRELOAD={CXX_LIBRARY}"]
    with Host() as host:
        write_dataset(workload, host.home / "inputs")
        arguments = [engine, workload.model, host.home / "inputs", BATCH_SIZE, rounds]
        output = host.run(["env", *variables, *python("in_engine.py"), *arguments])
    results = json.loads(output.splitlines()[-1])
    samples = {}
    for method, result in results.items():
        check(method, result["rows"], workload)
        samples[f"{method}.seconds"] = result["seconds"]
        print(f"  {engine:5} {method:11}", *(f"{it:5.1f} s" for it in result["seconds"]))
    return samples
