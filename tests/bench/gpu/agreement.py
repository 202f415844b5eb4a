"""Checks that the tables of dlc and of the PyTorch script have the same rows.

Both compute in float16, and their resizing rounds differently. A model with random weights gives
all images similar results, so the limits are relative to the differences between images.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy
import pyarrow.parquet

# The distance between the two embeddings of an image, as a share of that between two images.
DISTANCE_MAX = 0.2
# Random weights leave many labels nearly tied.
EQUAL_LABELS_MIN = 0.9
CONFIDENCE_ERROR_MAX = 0.05


def read(path: Path) -> Any:
    """Returns the table, sorted by the names of its files."""
    table = pyarrow.parquet.read_table(path)
    names = [os.path.basename(file) for file in table["file"].to_pylist()]
    return table.drop_columns("file").append_column("file", [names]).sort_by("file")


def embeddings(table: Any) -> Any:
    return table["embedding"].combine_chunks().flatten().to_numpy().reshape(len(table), -1)


def find_difference(ours: Path, theirs: Path) -> str | None:
    """Returns how the tables differ, or `None` if they agree."""
    actual = read(ours)
    expected = read(theirs)
    if actual["file"].to_pylist() != expected["file"].to_pylist():
        return "they have different files"
    if "embedding" in expected.column_names:
        vectors = embeddings(expected)
        between_images = numpy.linalg.norm(vectors[1:] - vectors[:-1], axis=1).mean()
        worst = numpy.linalg.norm(embeddings(actual) - vectors, axis=1).max() / between_images
        print(f"  agreement        within {worst:.0%} of the distance between two images")
        return None if worst <= DISTANCE_MAX else f"an embedding differs by {worst:.0%}"
    labels = numpy.array(actual["label"].to_pylist(), int)
    equal = numpy.mean(labels == expected["label"].to_numpy())
    ratios = actual["confidence"].to_numpy() / expected["confidence"].to_numpy()
    error = numpy.quantile(abs(ratios - 1), 0.99)
    print(f"  agreement        {equal:.1%} of the labels, and confidences within {error:.1%}")
    if equal >= EQUAL_LABELS_MIN and error <= CONFIDENCE_ERROR_MAX:
        return None
    return f"{equal:.0%} of the labels are equal, and confidences differ by {error:.0%}"
