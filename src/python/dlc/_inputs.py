"""Turns the inputs of a call into a DATASET of the command line.

| inputs | DATASET |
|---|---|
| a text or a path | itself |
| a list or a table of paths and addresses | `-`, with a Parquet list on standard input |
| a list or a table of encoded images | a temporary directory with one file per row |
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from ._errors import InvalidInputError
from ._options import Options, as_list
from ._tables import find_images, is_text, to_table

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


def prepare(inputs: Any, options: Options, scratch: Path, *, returns_rows: bool) -> Dataset:
    """Writes what is necessary into the directory `scratch`.

    If the call `returns_rows`, it appends the kept columns of a table itself, with their own types.
    """
    if isinstance(inputs, str):
        return Dataset(inputs, options)
    if isinstance(inputs, os.PathLike):
        # A relative path could be taken for the name of an uploaded dataset.
        return Dataset(os.path.abspath(inputs), options)
    table = to_table(inputs)
    if table.num_rows == 0:
        raise InvalidInputError("there are no inputs: the list or table is empty")
    limit = options.get("limit")
    if limit is not None:
        if not hasattr(limit, "__index__") or limit < 1:
            raise InvalidInputError(f"`limit` must be a positive integer, not {limit!r}")
        table = table.slice(0, limit)
    keep = as_list(options.get("keep"))
    for name in as_list(options.get("column")) + keep:
        if name not in table.column_names:
            raise InvalidInputError(f"the table has no column {name!r}, only {table.column_names}")
    remaining = options.copy()
    kept = table.select(as_list(remaining.pop("keep", None))) if returns_rows else None
    column = find_images(table, options.get("column"))
    if column is None:
        list_file = _write_list(table, [] if returns_rows else keep, scratch)
        return Dataset("-", remaining, list_file, kept=kept)
    if keep and not returns_rows:
        raise InvalidInputError(
            "a submitted job cannot `keep` columns beside encoded images: its rows are in the "
            "order of the table, so append the columns to them"
        )
    remaining.pop("column", None)
    directory = _write_images(table[column], scratch)
    return Dataset(str(directory), remaining, is_temporary=True, kept=kept)


def _write_list(table: pa.Table, keep: list[str], scratch: Path) -> Path:
    """Writes the columns to keep, and those that may have the addresses or the true labels."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    columns = {}
    for name, values in zip(table.column_names, table.columns):
        if is_text(values.type) and "view" in str(values.type):
            # Polars exports views, which older releases of pyarrow cannot write.
            columns[name] = values.cast(pa.large_string())
        elif is_text(values.type) or name in (*keep, "label"):
            columns[name] = values
    if not any(is_text(values.type) for values in columns.values()):
        raise InvalidInputError("the table has no column of paths or encoded images")
    file = scratch / "list.parquet"
    pq.write_table(pa.table(columns), file)
    return file


def _write_images(images: pa.ChunkedArray, scratch: Path) -> Path:
    """Decoders go by the content, so the extension only marks each file as an input."""
    directory = scratch / "images"
    directory.mkdir()
    for row, cell in enumerate(images):
        (directory / f"{row:09}.jpg").write_bytes(_content(cell.as_py()) or b"")
    return directory


def _content(value: Any) -> Any:
    """The hub's struct has either `bytes`, or the `path` of a local file."""
    if not isinstance(value, dict):
        return value
    if value["bytes"] is None and os.path.isfile(value.get("path") or ""):
        return Path(value["path"]).read_bytes()
    return value["bytes"]
