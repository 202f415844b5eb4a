"""Classifies a directory with Python's own process pool.

Usage: with_script.py MODEL.onnx DIRECTORY OUTPUT_DIRECTORY BATCH_SIZE
"""

import multiprocessing
import os
import sys

import pyarrow
import pyarrow.parquet

from classifier import classify, classify_shard, cores, is_bucket, list_files, list_shards


def classify_batch(model, files):
    return {"file": files, **classify(model, files)}


if __name__ == "__main__":
    model, directory, output = sys.argv[1:4]
    batch_size = int(sys.argv[4])
    # The pool comes first, because an S3 client does not survive a fork.
    with multiprocessing.get_context("fork").Pool(cores()) as pool:
        if is_bucket(directory):
            tasks = [(model, shard, batch_size) for shard in list_shards(directory)]
            results = pool.starmap(classify_shard, tasks, chunksize=1)
        else:
            files = list_files(directory)
            starts = range(0, len(files), batch_size)
            tasks = [(model, files[start : start + batch_size]) for start in starts]
            results = pool.starmap(classify_batch, tasks, chunksize=1)
    columns = {name: pyarrow.chunked_array([it[name] for it in results]) for name in results[0]}
    pyarrow.parquet.write_table(pyarrow.table(columns), os.path.join(output, "rows.parquet"))
