"""Remembers the files for which this process has computed rows.

A table in memory does not say which version of a file it describes, and a stranger's table can name
any image. So without the argument `images`, `show` draws only these files.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pyarrow as pa

# The oldest names are forgotten once all have this size.
_BYTES_MAX = 64 << 20


class _Names:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.arrays: deque[tuple[pa.Array, bool]] = deque()
        self.bytes = 0


_names = _Names()


def remember(rows: pa.Table | pa.RecordBatch, inputs: object) -> None:
    """Records the column `file` of the result of a job over `inputs`, without copying it."""
    # The names of a dataset on disk start at its directory, and not at the working directory.
    are_paths = not isinstance(inputs, (str, os.PathLike))
    column = rows.column("file")
    with _names.lock:
        for array in getattr(column, "chunks", [column]):
            _names.arrays.append((array, are_paths))
            _names.bytes += array.nbytes
        while _names.bytes > _BYTES_MAX and len(_names.arrays) > 1:
            _names.bytes -= _names.arrays.popleft()[0].nbytes


def is_remembered(file: str) -> bool:
    """Returns whether `remember` has got a row with this `file`."""
    with _names.lock:
        arrays = [array for array, are_paths in _names.arrays if are_paths or os.path.isabs(file)]
    return any(array.index(file).as_py() >= 0 for array in reversed(arrays))
