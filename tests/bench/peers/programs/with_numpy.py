"""Reads the embeddings of a table with pyarrow, and multiplies them by a matrix. It writes nothing.

Usage: with_numpy.py TABLE COLUMNS
"""

import sys

import numpy
import pyarrow.dataset

if __name__ == "__main__":
    table = pyarrow.dataset.dataset(sys.argv[1])
    length = table.schema.field("embedding").type.list_size
    head = numpy.ones((length, int(sys.argv[2])), numpy.float32)
    for batch in table.to_batches(columns=["embedding"]):
        _ = batch["embedding"].flatten().to_numpy().reshape(-1, length) @ head
