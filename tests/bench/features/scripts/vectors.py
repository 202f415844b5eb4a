"""Reads `embeddings.parquet`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy
import pyarrow.parquet

TABLE = pyarrow.parquet.ParquetFile("embeddings.parquet")
LENGTH = TABLE.schema_arrow.field("embedding").type.list_size


def read_files() -> Any:
    return TABLE.read(["file"])["file"]


def read_batches() -> Iterator[Any]:
    for batch in TABLE.iter_batches(4_096, columns=["embedding"]):
        yield numpy.from_dlpack(batch["embedding"].flatten()).reshape(-1, LENGTH)


def read_vectors() -> Any:
    return numpy.concatenate(list(read_batches()))
