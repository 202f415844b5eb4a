"""Reads and checks the Parquet files that the systems write."""

import collections
import os

import pyarrow
import pyarrow.parquet


def read_rows(directory):
    """Yields the rows of all complete Parquet files. A killed writer may leave a partial one."""
    for path in directory.glob("*.parquet"):
        try:
            table = pyarrow.parquet.ParquetFile(path).read(["file", "label"])
        except (pyarrow.ArrowInvalid, OSError):
            continue
        yield from table.to_pylist()


def read_labels(directory):
    """Returns the labels of all rows for each file name."""
    labels = collections.defaultdict(list)
    for row in read_rows(directory):
        labels[os.path.basename(row["file"])].append(str(row["label"]))
    return labels


def has_one_row_each(labels, images):
    rows = {name: len(found) for name, found in labels.items()}
    return rows == dict.fromkeys(os.listdir(images), 1)


def percent_right(labels, images, workload):
    """Returns the share of the images that have exactly one row, with a right label."""
    names = os.listdir(images)
    single = [name for name in names if len(labels.get(name, [])) == 1]
    return 100 * sum(labels[name][0] in workload.labels[name] for name in single) / len(names)


def last_written(directory):
    """Returns the Unix time at which the table was complete. Shutting down does not count."""
    return max(path.stat().st_ctime for path in directory.glob("*.parquet"))
