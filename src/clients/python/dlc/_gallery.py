"""Shows rows with their images in a notebook. The program draws them, as it does for a report."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

from . import _command, _temporary
from ._addresses import redact, redact_words
from ._batches import to_batch
from ._errors import InvalidInputError
from ._originals import ImageFinder, Location, open_images

if TYPE_CHECKING:
    import pyarrow as pa

# The columns that the program draws for each task: those before `error`, and those after it. The
# program recognizes the task by that order.
_TASKS = [
    (["label", "confidence"], ["top"]),
    (["label", "confidence"], []),
    (["width", "height"], ["boxes"]),
    (["width", "height"], ["mask", "areas"]),
    (["width", "height"], ["mask"]),
    (["width", "height"], ["depth"]),
]
# A kept column, or a column of `--also`, may have one of these names, but has other fields.
_FIELDS = {
    "top": {"label", "confidence"},
    "boxes": {"label", "confidence", "box"},
    "areas": {"label", "fraction"},
    "mask": {"bytes"},
    "depth": {"bytes"},
}
_VALUE_CHARS_MAX = 400


class Gallery:
    """The result of `show`. A notebook displays it, and its `html` is self-contained."""

    def __init__(self, html: str, summary: str) -> None:
        self.html = html
        self._summary = summary

    def __repr__(self) -> str:
        return f"<dlc.Gallery of {self._summary}>"

    def _repr_html_(self) -> str:
        return self.html


def show(table: Any, images: Any = None, *, column: str | None = None, limit: int = 24) -> Gallery:
    """Returns a gallery of the first `limit` rows, with their labels, boxes, masks or keypoints.

    Args:
        table: The rows of `infer`, `search` or a `Predictor`, also as a data frame. They may be
            filtered and sorted if they have `file`, or a column of ids that `images` has too. A
            kept `input_label` is shown beside a label that differs.
        images: The local inputs from which the rows were computed. Not needed for the result of
            `infer` in this process, if the column `file` has absolute paths.
        column: The column of `images` that holds the images, if that is ambiguous.

    Raises:
        InvalidInputError: The table has no rows of dlc, or does not belong to the images.
    """
    import pyarrow.parquet

    rows = to_batch(table).table
    # Drop the columns of pickled objects. Once Ray is imported, reading them would unpickle
    # untrusted data.
    rows = rows.select(
        [at for at, field in enumerate(rows.schema) if "pickled" not in str(field.type)]
    )
    if not {"file", "error"} & set(rows.column_names):
        raise InvalidInputError("`table` must have the rows of `infer` or of a `Predictor`")
    find = open_images(rows, images, column)
    shown = rows.slice(0, limit)
    results = _select_results(shown)
    with _temporary.directory() as directory:
        scratch = Path(directory)
        notes = []
        for position, row in enumerate(shown.to_pylist()):
            others = {name: row[name] for name in row if name not in results.column_names}
            note = {"column": column, **_describe_others(others, "label" in results.column_names)}
            if not row.get("error"):
                _add_image(note, find, row, position, scratch)
            notes.append(note)
        pyarrow.parquet.write_table(results, scratch / "rows.parquet")
        (scratch / "notes.json").write_text(json.dumps(notes))
        with (scratch / "notes.json").open("rb") as stdin:
            arguments = ["gallery", str(scratch / "rows.parquet")]
            tiles = _command.run(arguments, progress=False, stdin=stdin)["html"]
    summary = f"{shown.num_rows} of {rows.num_rows:,} {'row' if rows.num_rows == 1 else 'rows'}"
    return Gallery(f'<p style="color:#777">{summary}</p>{tiles}', summary)


def _select_results(rows: pa.Table) -> pa.Table:
    """Returns `file`, `error` and the columns of the first model's task, as `infer` orders them."""
    import pyarrow as pa

    tasks = [task for task in _TASKS if all(_has_result(rows, name) for name in sum(task, []))]
    before, after = tasks[0] if tasks else ([], [])
    if "depth" in after:
        before = [
            *before,
            *(name for name in ["depth_min", "depth_max"] if _has_result(rows, name)),
        ]
    names, errors = [], []
    texts = rows.select([name for name in ["file", "error"] if name in rows.column_names])
    for position, row in enumerate(texts.to_pylist()):
        name = str(row.get("file", f"row {position}"))
        error = str(row.get("error") or "")
        names.append(name)
        errors.append(redact_words(error.replace(name, redact(name))))
    columns = {"file": pa.array(names, pa.string()), **{name: rows[name] for name in before}}
    columns["error"] = pa.array(errors, pa.string())
    return pa.table({**columns, **{name: rows[name] for name in after}})


def _has_result(rows: pa.Table, name: str) -> bool:
    """Returns whether `rows` has the column `name`, with the type that a model's result has."""
    import pyarrow as pa

    if name not in rows.column_names:
        return False
    kind = rows.schema.field(name).type
    if name not in _FIELDS:
        return not pa.types.is_nested(kind)
    is_list = hasattr(kind, "value_field")
    element = kind.value_type if is_list else kind
    # If all lists are empty, pandas forgets their fields.
    if is_list and pa.types.is_null(element):
        return True
    fields = {field.name for field in element} if pa.types.is_struct(element) else set()
    return _FIELDS[name] <= fields and is_list != ("bytes" in _FIELDS[name])


def _describe_others(columns: dict[str, Any], has_labels: bool) -> dict[str, Any]:
    """Returns the `truth` and the `values` that a tile shows of a row's further `columns`."""
    truth = None
    values = []
    for name, value in columns.items():
        if name == "input_label" and has_labels and isinstance(value, str):
            truth = redact_words(value)
        # pandas stores an unnamed index in a column such as `__index_level_0__`.
        elif name.startswith("__") or value is None or isinstance(value, (bytes, dict)):
            continue
        elif isinstance(value, list):
            values.append([name, f"{len(value):,} values"])
        else:
            text = f"{value:.4g}" if isinstance(value, float) else redact_words(str(value))
            values.append([name, text[:_VALUE_CHARS_MAX]])
    return {"truth": truth, "values": values}


def _add_image(
    note: dict[str, Any], find: ImageFinder, row: dict[str, Any], position: int, scratch: Path
) -> None:
    """Adds the place of a row's image to its `note`, or else the reason why it has none."""
    try:
        image = find(row, position)
        if isinstance(image, bytes):
            (scratch / str(position)).write_bytes(image)
            image = Location.of_file(scratch / str(position))
        # The program takes only valid UTF-8.
        image.path.encode()
        note["image"] = image
    except Exception as error:
        # Damaged rows make Arrow raise exceptions of many types.
        reason = redact_words(str(error)).encode(errors="replace").decode()
        note["values"].append(["no preview", reason])
