"""Compares a table of results with true labels or boxes."""

from __future__ import annotations

import os
import warnings
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

from . import _command, _inputs, _temporary
from ._errors import DlcWarning, InvalidInputError
from ._options import Options, path_arguments, to_arguments
from ._summary import warn_of_vanished

if TYPE_CHECKING:
    import pyarrow as pa

    from ._cluster import PathLike

_BY_POSITION = (
    "Images in memory are matched by their positions: pass all inputs of `infer` in their order, "
    "and filter only the table"
)


def evaluate(
    table: PathLike | pa.Table,
    dataset: Any = None,
    *,
    annotations: PathLike | None = None,
    report: PathLike | None = None,
    column: str | None = None,
    progress: bool | None = None,
) -> dict[str, Any]:
    """Measures the accuracy of a classifier, or the mAP of a detector. This needs no cluster.

    Args:
        table: The result of `infer`, also as a pandas or Polars frame, or the file or the directory
            that `out` has named.
        dataset: The inputs that `infer` was given, with the true labels: the names of their
            subdirectories, a `labels.csv`, or a column `label`. Images in memory are matched by
            their positions, so their order must be the same.
        annotations: The true boxes for a detector, as a file in the COCO format.
        report: Where to write an HTML page with the figures and the images of the mistakes.
        column, progress: As for `infer`.

    Returns:
        What `dlc evaluate --json` prints. A classifier has `accuracy`, `classes`, `confusion` and
        `mistakes`, and a detector has `map`, `map50` and `classes`. `unmatched` counts the rows
        without an image in `dataset`.

    Raises:
        InvalidInputError: The table has nothing to compare, or does not match the dataset.
    """
    with _temporary.directory() as directory, ExitStack() as stack:
        scratch = Path(directory)
        name = table_argument(table, scratch)
        arguments = ["evaluate", name, *path_arguments(annotations=annotations, report=report)]
        stdin = None
        is_matched_by_position = False
        is_confirmed = True
        if dataset is not None:
            options: Options = {"column": column} if column else {}
            inputs = _inputs.prepare(dataset, options, scratch, returns_rows=False)
            arguments += [f"--dataset={inputs.argument}", *to_arguments(inputs.options, scratch)]
            is_matched_by_position = inputs.is_temporary
            if is_matched_by_position:
                is_confirmed = _confirm_order(name, inputs)
                _backdate(Path(inputs.argument))
            if inputs.list_file:
                stdin = stack.enter_context(inputs.list_file.open("rb"))
        evaluation = _command.run(
            arguments, progress=progress, stdin=stdin, on_vanished=warn_of_vanished
        )
    # If some images are gone, the others have probably moved, and would get other images' rows.
    if is_matched_by_position and evaluation["unmatched"]:
        raise InvalidInputError(f"the table has rows beyond the end of `dataset`. {_BY_POSITION}")
    if not is_confirmed:
        text = (
            "the table does not record that it was computed from these images in this order, "
            f"and in another order the figures are wrong. {_BY_POSITION}"
        )
        warnings.warn(text, DlcWarning, stacklevel=2)
    return evaluation


def _confirm_order(table: str, inputs: _inputs.Dataset) -> bool:
    """Returns whether the file `table` records that it was computed from these images in memory.

    Raises:
        InvalidInputError: It records other images.
    """
    import pyarrow as pa
    import pyarrow.parquet as pq

    try:
        has_images = inputs.has_images_of(pq.read_schema(table)) if os.path.isfile(table) else None
    except (OSError, ValueError, pa.ArrowException):
        # Only Parquet has metadata, and the command reports a damaged file.
        return False
    if has_images is False:
        raise InvalidInputError(
            f"the table was not computed from these images in this order. {_BY_POSITION}. An image "
            "of Pillow also differs once it has been loaded, so open it again"
        )
    return bool(has_images)


def _backdate(directory: Path) -> None:
    """Keeps the command from warning that these temporary images are newer than the table."""
    for file in directory.iterdir():
        os.utime(file, (0, 0))


def table_argument(table: Any, scratch: Path) -> str:
    """Returns the argument TABLE. A table in memory becomes a file."""
    if isinstance(table, (str, os.PathLike)):
        name = str(os.path.expanduser(table))
        # The command would take a number for a job, and a leading dash for an option.
        return f"./{name}" if name.isdigit() or name.startswith("-") else name
    import pyarrow as pa
    import pyarrow.parquet as pq

    path = scratch / "table.parquet"
    pq.write_table(pa.table(table), path)
    return str(path)
