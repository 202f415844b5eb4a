"""Runs a job from its inputs to its rows, in one call."""

from __future__ import annotations

import shutil
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Iterator, overload

from . import _computed, _inputs, _temporary
from ._cluster import (
    BATCH_ROWS,
    Cluster,
    check_rows,
    names_file,
    out_argument,
    read_batches,
    read_table,
)
from ._curation import save_if_labelled
from ._errors import DlcError, InvalidInputError
from ._options import Options, model_argument, path_arguments
from ._summary import Summary, summarize

if TYPE_CHECKING:
    import pyarrow as pa
    from typing_extensions import Unpack

    from ._cluster import PathLike


@overload
def infer(
    model: PathLike,
    inputs: Any,
    *,
    report: PathLike | None = None,
    progress: bool | None = None,
    **options: Unpack[Options],
) -> pa.Table: ...


@overload
def infer(
    model: PathLike,
    inputs: Any,
    *,
    out: PathLike,
    report: PathLike | None = None,
    progress: bool | None = None,
    **options: Unpack[Options],
) -> Summary: ...


def infer(
    model: PathLike,
    inputs: Any,
    *,
    out: PathLike | None = None,
    report: PathLike | None = None,
    progress: bool | None = None,
    **options: Unpack[Options],
) -> pa.Table | Summary:
    """Runs `model` on `inputs`, and returns one row per input.

    The job runs on the cluster of `$DLC_NODE`, or of a node on this machine. Without a cluster, or
    with `DLC_NODE=private`, it runs on a temporary node that ends with this call. Error rows and
    skipped files cause warnings.

    Args:
        model: A built-in or stored model's name, OWNER/NAME on Hugging Face, a `save_pretrained`
            directory, an ONNX file, or a `Model`.
        inputs: Whatever `dlc infer` takes: a directory, a glob, shards, a list file, or their
            `s3://` address. Or a list of shards or directories. Or a list of paths, addresses,
            encoded images, Pillow images or arrays of pixels, or a column of them in an Arrow,
            pandas or Polars table or a Hugging Face `Dataset`. Their rows keep the order of the
            inputs, and a cell that cannot be used gets an error row. With `labels`, or a model from
            `dlc train`, `inputs` may be a table of that model's embeddings, or its path.
        out: A `.parquet`, `.csv` or `.jsonl` file for the rows. Or a directory or an `s3://`
            prefix for Parquet files, in which case only the inputs that it lacks are computed.
            With `out`, the result is a `Summary`.
        progress: Whether to draw progress bars. The default draws them on a terminal and in a
            notebook. `False` also hides the notices.
        report: Where to write an HTML page with a sample of the results, and with the accuracy
            and the mistakes if the inputs have true labels.
        options: See `Options`.

    Returns:
        A table with `file`, `error`, and the columns of the model's task. Its `to_pandas()` has
        the index of the frame that went in.

    Raises:
        InvalidInputError, NotFoundError: The model, the inputs or the options cannot be used.
        JobFailedError: The job has failed or was cancelled.
        UnavailableError: The cluster does not answer.
    """
    model_name = model_argument(model)
    extra = [] if out is None else [out_argument(out)]
    with _temporary.directory() as directory:
        scratch = Path(directory)
        source = save_if_labelled(model_name, inputs, options, scratch)
        if source is not inputs and out is not None and not names_file(out):
            raise InvalidInputError(
                "a directory as `out` follows a table of embeddings on disk: pass that table's path"
            )
        dataset = _inputs.prepare(source, options, scratch, returns_rows=out is None)
        extra += path_arguments(report=report)
        if out is None:
            with _rows_file(model_name, dataset, extra, scratch, progress) as file:
                table = dataset.complete(read_table(file), 0)
                _computed.remember(table, inputs)
                return table
        if not names_file(out):
            dataset.check_has_paths()
        ended = Cluster()._infer(model_name, dataset, extra, scratch, progress)
        return summarize(ended, dataset.errors)


def infer_batches(
    model: PathLike,
    inputs: Any,
    *,
    rows: int = BATCH_ROWS,
    progress: bool | None = None,
    **options: Unpack[Options],
) -> Iterator[pa.RecordBatch]:
    """Runs a job like `infer`, and yields its rows in batches, for a table larger than memory.

    Once the job has ended, it yields batches of at most `rows` from a file in `$TMPDIR`.
    """
    model_name = model_argument(model)
    check_rows(rows)
    with _temporary.directory() as directory:
        scratch = Path(directory)
        source = save_if_labelled(model_name, inputs, options, scratch)
        dataset = _inputs.prepare(source, options, scratch, returns_rows=True)
        with _rows_file(model_name, dataset, [], scratch, progress) as file:
            offset = 0
            for batch in read_batches(file, rows):
                completed = dataset.complete(batch, offset)
                _computed.remember(completed, inputs)
                yield completed
                offset += batch.num_rows


@contextmanager
def _rows_file(
    model: str, dataset: _inputs.Dataset, extra: list[str], scratch: Path, progress: bool | None
) -> Iterator[Path]:
    """Runs the job, and yields its Parquet file. If a later step fails, the file is preserved."""
    file = scratch / "rows.parquet"
    try:
        arguments = [f"--out={file}", "--temporary-out", *extra]
        ended = Cluster()._infer(model, dataset, arguments, scratch, progress)
        rows = summarize(ended, dataset.errors).rows
        # The columns that `keep` copies are matched with the result rows by position.
        if dataset.kept is not None and rows != dataset.kept.num_rows:
            raise DlcError(f"the job has {rows} rows for {dataset.kept.num_rows} inputs")
        yield file
    except (Exception, KeyboardInterrupt):
        # The command line creates the file only when the table is complete.
        if file.exists():
            directory = tempfile.mkdtemp(prefix="dlc-rows-", dir=_temporary.root())
            saved = shutil.move(str(file), directory)
            print(f"dlc: the rows of the job are saved in {saved}", file=sys.stderr)
        raise
