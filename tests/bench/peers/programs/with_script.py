"""Classifies a directory with Python's own process pool.

Usage: with_script.py MODEL.onnx DIRECTORY OUTPUT_DIRECTORY BATCH_SIZE
"""

import multiprocessing
import os
import sys

import pyarrow
import pyarrow.parquet

from classifier import classify, cores, list_files

if __name__ == "__main__":
    model, directory, output = sys.argv[1:4]
    batch_size = int(sys.argv[4])
    files = list_files(directory)
    batches = [files[start : start + batch_size] for start in range(0, len(files), batch_size)]
    with multiprocessing.get_context("fork").Pool(cores()) as pool:
        results = pool.starmap(classify, [(model, batch) for batch in batches], chunksize=1)
    columns = {name: pyarrow.chunked_array([it[name] for it in results]) for name in results[0]}
    table = pyarrow.table({"file": files, **columns})
    pyarrow.parquet.write_table(table, os.path.join(output, "rows.parquet"))
