"""Runs a job from its inputs to its rows, in one call."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Iterator, overload

from . import _inputs
from ._cluster import BATCH_ROWS, Cluster, as_destination, read_batches, read_table
from ._errors import DlcError, InvalidInputError
from ._options import Options
from ._summary import Summary, summarize

if TYPE_CHECKING:
    import pyarrow as pa
    from typing_extensions import Unpack

    from ._cluster import PathLike


@overload
def infer(
    model: PathLike, inputs: Any, *, progress: bool | None = None, **options: Unpack[Options]
) -> pa.Table: ...


@overload
def infer(
    model: PathLike,
    inputs: Any,
    *,
    out: PathLike,
    progress: bool | None = None,
    **options: Unpack[Options],
) -> Summary: ...


def infer(
    model: PathLike,
    inputs: Any,
    *,
    out: PathLike | None = None,
    progress: bool | None = None,
    **options: Unpack[Options],
) -> pa.Table | Summary:
    """Runs `model` on `inputs`, and returns one row per input.

    It uses the node in `$DLC_NODE` or on this machine. If there is none, it starts a private one,
    which ends with this call. `DLC_NODE=private` always does so. It warns of error rows and of
    skipped files.

    Args:
        model: A published name, OWNER/NAME on Hugging Face, a `save_pretrained` directory, an ONNX
            file, or a `Model`.
        inputs: Whatever `dlc infer` takes: a directory, a glob, shards, a list file, or their
            `s3://` address. Or a list, or an Arrow, pandas or Polars table with a column, of paths,
            addresses or encoded images. Their rows keep the order of the inputs.
        out: A directory or an `s3://` prefix that gets the rows as Parquet parts. Only the inputs
            that it lacks are computed, and the result is then a `Summary`.
        progress: Whether to draw progress bars. The default draws them on a terminal and in a
            notebook. `False` also hides the notices.
        options: See `Options`.

    Returns:
        A table with `file`, `error`, and the columns of the model's task.

    Raises:
        InvalidInputError, NotFoundError: The model, the inputs or the options cannot be used.
        JobFailedError: The job has failed or was cancelled.
        UnavailableError: The cluster does not answer.
    """
    with tempfile.TemporaryDirectory(prefix="dlc-") as directory:
        scratch = Path(directory)
        dataset = _inputs.prepare(inputs, options, scratch, returns_rows=out is None)
        if out is None:
            table = read_table(_write_rows(model, dataset, scratch, progress))
            return _append_kept(table, dataset, 0)
        if dataset.is_temporary:
            raise InvalidInputError(
                "`out` recognizes inputs by their paths, which encoded images lack: write the "
                "table to a Parquet file, and pass its path"
            )
        extra = [f"--out={as_destination(out)}"]
        return summarize(Cluster()._infer(model, dataset, extra, scratch, progress))


def infer_batches(
    model: PathLike,
    inputs: Any,
    *,
    rows: int = BATCH_ROWS,
    progress: bool | None = None,
    **options: Unpack[Options],
) -> Iterator[pa.RecordBatch]:
    """Like `infer`, for a table that does not fit into memory.

    Once the job has ended, it yields batches of at most `rows` from a file in `$TMPDIR`.
    """
    with tempfile.TemporaryDirectory(prefix="dlc-") as directory:
        scratch = Path(directory)
        dataset = _inputs.prepare(inputs, options, scratch, returns_rows=True)
        offset = 0
        for batch in read_batches(_write_rows(model, dataset, scratch, progress), rows):
            yield _append_kept(batch, dataset, offset)
            offset += batch.num_rows


def _write_rows(
    model: PathLike, dataset: _inputs.Dataset, scratch: Path, progress: bool | None
) -> Path:
    file = scratch / "rows.parquet"
    rows = summarize(Cluster()._infer(model, dataset, [f"--out={file}"], scratch, progress)).rows
    if dataset.kept is not None and rows != dataset.kept.num_rows:
        raise DlcError(f"the job has {rows} rows for {dataset.kept.num_rows} inputs")
    return file


def _append_kept(rows: Any, dataset: _inputs.Dataset, offset: int) -> Any:
    """Adds the columns that the command line has not seen to a table or a batch."""
    if dataset.kept is None:
        return rows
    for name, values in zip(dataset.kept.column_names, dataset.kept.columns):
        if name.lower() in map(str.lower, rows.schema.names):
            raise InvalidInputError(f"cannot keep {name!r}, because the rows have such a column")
        rows = rows.append_column(name, values.slice(offset, rows.num_rows).combine_chunks())
    return rows
