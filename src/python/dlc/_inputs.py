"""Turns the inputs of a call into a DATASET of the command line.

| inputs | DATASET |
|---|---|
| a text or a path | itself |
| a list of shards or directories | a glob with their names |
| a list or a table of paths and addresses | `-`, with a Parquet list on standard input |
| a list or a table of images | a temporary directory with one file per row |
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from ._companions import append_columns, append_index, index_of
from ._errors import InvalidInputError
from ._images import content_of
from ._options import Options, as_list, check_names
from ._shards import to_glob
from ._tables import check_columns, find_images, is_text, to_table

if TYPE_CHECKING:
    import pyarrow as pa


class Dataset(NamedTuple):
    """The inputs, in a form that the command line takes."""

    argument: str
    # The options that are left for the command line.
    options: Options
    # The file that belongs on standard input.
    list_file: Path | None = None
    # Whether `argument` is a temporary directory.
    is_temporary: bool = False
    # The columns to keep that the command line does not get, in the order of the inputs.
    kept: pa.Table | None = None
    # The index of a frame, in the same order.
    frame_index: pa.Table | None = None

    def complete(self, rows: Any, offset: int) -> Any:
        """Adds those two to a table or a batch, whose first row is that of the input `offset`."""
        if self.kept is not None:
            rows = append_columns(rows, self.kept.slice(offset, rows.num_rows))
        if self.frame_index is not None:
            rows = append_index(rows, self.frame_index.slice(offset, rows.num_rows))
        return rows


def prepare(inputs: Any, options: Options, scratch: Path, *, returns_rows: bool) -> Dataset:
    """Writes what is necessary into the directory `scratch`.

    If the call `returns_rows`, it appends the kept columns of a table itself, with their own types.
    """
    check_names(options, Options)
    if isinstance(inputs, str):
        return Dataset(os.path.expanduser(inputs), options)
    if isinstance(inputs, os.PathLike):
        # A relative path could be taken for the name of an uploaded dataset.
        return Dataset(os.path.abspath(os.path.expanduser(inputs)), options)
    if glob := to_glob(inputs):
        return Dataset(glob, options)
    limit = options.get("limit")
    if limit is not None and (not hasattr(limit, "__index__") or limit < 1):
        raise InvalidInputError(f"`limit` must be a positive integer, not {limit!r}")
    keep = as_list(options.get("keep"))
    table = to_table(inputs, column=options.get("column"), keep=keep, limit=limit)
    if table.num_rows == 0:
        raise InvalidInputError("there are no inputs: the list or table is empty")
    check_columns(table.column_names, as_list(options.get("column")) + keep)
    if not returns_rows:
        return _write_table(table, options, scratch)
    index = index_of(inputs)
    dataset = _write_table(table, {**options, "keep": []}, scratch)
    return dataset._replace(kept=table.select(keep), frame_index=index)


def _write_table(table: pa.Table, options: Options, scratch: Path) -> Dataset:
    keep = as_list(options.get("keep"))
    column = find_images(table.schema, options.get("column"))
    if column is None:
        return Dataset("-", options, _write_list(table, keep, scratch))
    if keep:
        raise InvalidInputError(
            "a submitted job cannot `keep` columns beside encoded images: its rows are in the "
            "order of the table, so append the columns to them"
        )
    remaining = options.copy()
    remaining.pop("column", None)
    return Dataset(str(_write_images(table[column], scratch)), remaining, is_temporary=True)


def _write_list(table: pa.Table, keep: list[str], scratch: Path) -> Path:
    """Writes the columns to keep, and those that may have the addresses or the true labels."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    columns = {}
    for name, values in zip(table.column_names, table.columns):
        if is_text(values.type) and "view" in str(values.type):
            # Polars exports views, which older releases of pyarrow cannot write.
            values = values.cast(pa.large_string())
        if is_text(values.type) and name not in keep:
            columns[name] = _expand_home(values.cast(pa.large_string()))
        elif name in (*keep, "label"):
            columns[name] = values
    if not any(is_text(values.type) for values in columns.values()):
        raise InvalidInputError(f"the inputs have no paths or images, only {table.schema.types}")
    file = scratch / "list.parquet"
    pq.write_table(pa.table(columns), file)
    return file


def _expand_home(paths: pa.ChunkedArray) -> pa.ChunkedArray:
    import pyarrow.compute as pc

    home = os.path.expanduser("~/").replace("\\", "\\\\")
    return pc.replace_substring_regex(paths, "^~/", home)


def _write_images(images: pa.ChunkedArray, scratch: Path) -> Path:
    """Decoders go by the content, so the extension only marks each file as an input."""
    directory = scratch / "images"
    directory.mkdir()
    for row, cell in enumerate(images):
        content = content_of(cell.as_py())
        if isinstance(content, str):
            content = _read_file(content)
        (directory / f"{row:09}.jpg").write_bytes(content or b"")
    return directory


def _read_file(path: str) -> bytes:
    """What cannot be read counts as empty, and so gets an error row."""
    file = Path(os.path.expanduser(path))
    with suppress(OSError):
        return file.read_bytes() if file.is_file() else b""
    return b""
