"""Copies the columns in `keep` and the pandas index from a table of inputs to the result rows."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Iterable

from ._errors import InvalidInputError

if TYPE_CHECKING:
    import pyarrow as pa


def free_names(names: Iterable[str], taken: Iterable[str]) -> list[str]:
    """Returns `names`, with the prefix `input_` on each name that is taken.

    Like the command line, this function ignores case when it compares names.
    """
    used = {name.lower() for name in taken}
    result = []
    for name in names:
        while name.lower() in used:
            name = f"input_{name}"
        used.add(name.lower())
        result.append(name)
    return result


def append_columns(rows: Any, columns: pa.Table) -> Any:
    """Adds `columns` to a table or a batch with as many rows."""
    import pyarrow as pa

    names = free_names(columns.column_names, rows.schema.names)
    for name, field, values in zip(names, columns.schema, columns.columns):
        # A record batch needs one contiguous array. A table takes the chunks as they are, which
        # avoids a copy and the 2 GB limit of a binary array.
        values = values if isinstance(rows, pa.Table) else values.combine_chunks()
        rows = rows.append_column(field.with_name(name), values)
    return rows


def index_of(inputs: Any) -> pa.Table | None:
    """Returns the index of a frame or a series of pandas, unless it is the default index."""
    if not hasattr(inputs, "iloc"):
        return None
    import pandas
    import pyarrow as pa

    index = inputs.index
    is_range = isinstance(index, pandas.RangeIndex) and index.name is None
    if is_range and (index.start, index.step) == (0, 1):
        return None
    # Drop the level names, so that Arrow generates names such as `__index_level_0__`, which cannot
    # collide with result columns. The metadata below restores the real names.
    unnamed = pandas.DataFrame(index=index).rename_axis([None] * index.nlevels)
    try:
        table = pa.Table.from_pandas(unnamed, preserve_index=True)
    except (pa.ArrowException, TypeError) as error:
        raise InvalidInputError(
            f"Arrow cannot hold the index of the frame ({error}): call `reset_index(drop=True)`"
        ) from error
    metadata = table.schema.pandas_metadata
    for column, name in zip(metadata["columns"], index.names):
        column["name"] = name
    metadata["column_indexes"] = []
    return table.replace_schema_metadata({"pandas": json.dumps(metadata, default=str)})


def append_index(rows: Any, index: pa.Table) -> Any:
    """Adds the columns of a pandas index to `rows`, so that `to_pandas` restores that index."""
    metadata = {**(rows.schema.metadata or {}), **index.schema.metadata}
    return append_columns(rows, index).replace_schema_metadata(metadata)
