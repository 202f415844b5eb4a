"""Passes the true labels of a table in memory on to the command line.

They are in the column `label`. A dataset of Hugging Face has class numbers there, and the names of
the classes in the metadata of its schema. A classifier's table of results has its predictions in
that column, and so it has no true labels.
"""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import TYPE_CHECKING, Callable

if TYPE_CHECKING:
    import pyarrow as pa

_HUB_KEY = b"huggingface"


def class_metadata(schema: pa.Schema) -> dict[bytes, bytes] | None:
    """Returns the part of the metadata from which `dlc` reads the names of the classes."""
    description = (schema.metadata or {}).get(_HUB_KEY)
    return {_HUB_KEY: description} if description else None


def write_labels(table: pa.Table, file_of_row: Callable[[int], str], directory: Path) -> None:
    """Writes `labels.csv` into `directory`, if `table` has true labels."""
    import pyarrow as pa

    if table.column_names.count("label") != 1 or has_predictions(table.column_names):
        return
    kind = table.schema.field("label").type
    # A column of masks or of boxes may be large, and holds no classes.
    if pa.types.is_nested(kind) or "binary" in str(kind):
        return
    names = _class_names(table.schema)
    with (directory / "labels.csv").open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["file", "label"])
        for row, label in enumerate(table["label"].to_pylist()):
            writer.writerow([file_of_row(row), _to_text(label, names)])


def has_predictions(columns: list[str]) -> bool:
    """Returns whether the `label` of a table with these `columns` holds predictions.

    This is the rule of `has_predictions` in datasets/shards/columns.rs, which cannot see the
    columns of a table in memory.
    """
    if "error" not in columns:
        return False
    has_boxes = ("label", "confidence", "x0") in zip(columns, columns[1:], columns[2:])
    answers = columns[: columns.index("input_tokens")] if "input_tokens" in columns else []
    if has_boxes or "label" in answers:
        return True
    error = columns.index("error")
    before = columns[:error]
    if "file" in columns[error:]:
        return before[:2] == ["label", "confidence"]
    return ("file", "label", "confidence") in zip(before, before[1:], before[2:])


def _class_names(schema: pa.Schema) -> list[str]:
    try:
        return list(json.loads(schema.metadata[_HUB_KEY])["info"]["features"]["label"]["names"])
    except (KeyError, TypeError, ValueError):
        return []


def _to_text(label: object, names: list[str]) -> str:
    """Returns a label as `dlc` would read it from a Parquet file, or an empty text for none."""
    if isinstance(label, bool):
        return str(label).lower()
    # pandas turns a column of integers into floats if it has a null.
    if isinstance(label, float) and label.is_integer():
        label = int(label)
    if isinstance(label, int) and names:
        # Hugging Face gives unlabelled rows the class -1.
        label = names[label] if 0 <= label < len(names) else None
    text = "" if label is None else str(label).strip()
    # One label with a line break would make the whole file unusable.
    return "" if "\n" in text else text
