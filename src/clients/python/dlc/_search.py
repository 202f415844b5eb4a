"""Searches a table of embeddings."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from . import _command, _temporary
from ._evaluate import table_argument
from ._options import model_argument, path_arguments
from ._summary import warn_of_vanished

if TYPE_CHECKING:
    import pyarrow as pa

    from ._cluster import PathLike


def search(
    table: PathLike | pa.Table,
    text: str | None = None,
    *,
    like: PathLike | None = None,
    top: int = 10,
    report: PathLike | None = None,
    dataset: PathLike | None = None,
    column: str | None = None,
    model: PathLike | None = None,
    progress: bool | None = None,
) -> pa.Table:
    """Returns the rows whose embeddings are most similar to a text or to an image.

    The search is exact, and needs neither a cluster nor the table's images.

    Args:
        table: The result of `infer` with an embedding model, or the Parquet file or the directory
            that `out` has named.
        text: What to look for. The table's model must be CLIP or SigLIP.
        like: The path of an image to look for instead, which works with any model.
        top: The number of rows to return.
        report: Where to write an HTML page with the images of those rows.
        dataset, column: The inputs of `infer`, for the report. A directory records its own.
        model: The table's model, if it has moved or the table has lost its record.
        progress: As for `infer`.

    Returns:
        A table with the columns `file` and `cosine`, best first. `show` draws it.

    Raises:
        InvalidInputError: The table has no embeddings or mixes models, or its model has changed or
            cannot embed the query.
    """
    import pyarrow as pa

    if (text is None) == (like is None):
        raise TypeError("give either a text or `like`")
    options = [f"--top={top}", *path_arguments(like=like, report=report, dataset=dataset)]
    options += [] if column is None else [f"--column={column}"]
    options += [] if model is None else [f"--model={model_argument(model)}"]
    with _temporary.directory() as scratch:
        query = [table_argument(table, Path(scratch)), *([] if text is None else [text])]
        arguments = ["search", *options, "--", *query]
        found = _command.run(arguments, progress=progress, on_vanished=warn_of_vanished)
    schema = pa.schema({"file": pa.string(), "cosine": pa.float32()})
    return pa.Table.from_pylist(found["rows"], schema)
