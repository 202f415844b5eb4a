"""Finds the duplicates in a table of embeddings, and trains and applies a classifier on it."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from . import _command, _temporary
from ._evaluate import table_argument
from ._options import Options, model_argument, path_arguments

if TYPE_CHECKING:
    import pyarrow as pa

    from ._cluster import PathLike

_EMBEDDING_COLUMNS = {"file", "error", "embedding"}


def save_if_labelled(model: str, inputs: Any, options: Options, scratch: Path) -> Any:
    """Returns the `inputs` of `infer`, or the path of a copy if `model` labels their embeddings.

    For any other model, a table of embeddings is a list of images.
    """
    columns = getattr(inputs, "column_names", None) or getattr(inputs, "columns", ())
    names = {name for name in columns if isinstance(name, str)}
    if not names >= _EMBEDDING_COLUMNS or options.get("column"):
        return inputs
    if options.get("labels") is None and "table_model" not in options and not _is_trained(model):
        return inputs
    return table_argument(inputs, scratch)


def _is_trained(model: str) -> bool:
    """Returns whether `train` has made the model of this name."""
    listed = _command.run(["models"], progress=False)
    entries = [*listed["models"], *listed.get("available", [])]
    origins = [
        entry.get("source") or entry["status"] for entry in entries if entry["name"] == model
    ]
    return any(origin.startswith("trained") for origin in origins)


def duplicates(
    table: PathLike | pa.Table,
    *,
    threshold: float | None = None,
    against: PathLike | pa.Table | None = None,
    report: PathLike | None = None,
    dataset: PathLike | None = None,
    column: str | None = None,
    model: PathLike | None = None,
    progress: bool | None = None,
) -> pa.Table:
    """Groups the images that show the same picture. It needs no cluster, and deletes nothing.

    Args:
        table: The result of `infer` with an embedding model, or the Parquet file or the directory
            that `out` has named.
        threshold: The lowest cosine of two duplicates. DINOv2-small has a measured default.
        against: Another table, such as a test set. Only its images then count as originals.
        report: Where to write an HTML page with the groups and the outliers.
        dataset, column: The inputs of `infer`, for the report, and so that no symbolic link is kept
            instead of its target. A directory records its own.
        model: The table's model, if pandas or DuckDB has dropped its record.
        progress: As for `infer`.

    Returns:
        A row for each result, with the columns `file`, `group`, `keep`, `nearest` and `cosine`.

    Raises:
        InvalidInputError: A table has no embeddings, the models differ, the model needs a
            `threshold`, or the images may have symbolic links and need their `dataset`.
    """
    import pyarrow.parquet as pq

    options = path_arguments(report=report, dataset=dataset)
    options += [] if threshold is None else [f"--threshold={threshold}"]
    options += [] if column is None else [f"--column={column}"]
    options += [] if model is None else [f"--model={model_argument(model)}"]
    with _temporary.directory() as directory:
        scratch = Path(directory)
        if against is not None:
            (scratch / "against").mkdir()
            options.append(f"--against={table_argument(against, scratch / 'against')}")
        out = scratch / "duplicates.parquet"
        arguments = ["duplicates", *options, f"--out={out}", "--", table_argument(table, scratch)]
        _command.run(arguments, progress=progress)
        return pq.ParquetFile(out).read().drop_columns("error")


def train(
    name: str,
    examples: PathLike | pa.Table,
    *,
    dataset: PathLike | None = None,
    column: str | None = None,
    model: PathLike | None = None,
    report: PathLike | None = None,
    progress: bool | None = None,
) -> dict[str, Any]:
    """Trains the classifier `name`, which `infer` then takes. It replaces one of that name.

    Args:
        name: The name of the new model.
        examples: A dataset with true labels, or a table of embeddings as for `duplicates`.
        dataset: The labelled images of such a table, unless it is a directory, which records them.
        column: The dataset's column of images or addresses.
        model: The model whose embeddings are classified. A table records its own.
        report: Where to write an HTML page with the suspected label errors.
        progress: As for `infer`.

    Returns:
        What `dlc --json train` prints, such as the held-out `accuracy`.

    Raises:
        InvalidInputError: There are too few labelled images, or the table is unusable.
    """
    options = path_arguments(report=report, dataset=dataset)
    options += [] if column is None else [f"--column={column}"]
    options += [] if model is None else [f"--model={model_argument(model)}"]
    with _temporary.directory() as scratch:
        arguments = ["train", *options, "--", name, table_argument(examples, Path(scratch))]
        return _command.run(arguments, progress=progress)
