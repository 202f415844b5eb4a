"""Converts lists and data frames to Arrow, and finds their column of encoded images."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ._errors import InvalidInputError

if TYPE_CHECKING:
    import pyarrow as pa

# Beside text, which could be paths, a binary column is chosen only if it has one of these names.
_IMAGE_NAMES = {"image", "img", "bytes", "image_bytes", "content", "jpg", "jpeg", "png", "webp"}
_KINDS = "a path, or a list or a table of paths or encoded images"


def to_table(inputs: Any) -> pa.Table:
    """Returns a table with one row per input."""
    import pyarrow as pa

    if hasattr(inputs, "collect"):
        raise InvalidInputError("the table is lazy: pass the result of its `collect()`")
    try:
        if hasattr(inputs, "iloc") and hasattr(inputs, "columns"):
            return _from_pandas(inputs)
        if hasattr(inputs, "schema") or isinstance(inputs, dict):
            return pa.table(inputs)
        if isinstance(inputs, (pa.Array, pa.ChunkedArray)):
            return pa.table({"image": inputs})
        return pa.table({"image": _from_list([_plain(value) for value in inputs])})
    except InvalidInputError:
        raise
    except (TypeError, ValueError) as error:
        raise InvalidInputError(f"the inputs must be {_KINDS}: {error}") from error


def _plain(value: Any) -> Any:
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def _from_list(values: list[Any]) -> pa.Array:
    import pyarrow as pa

    kinds = (str, bytes, dict)
    # pandas marks a missing value as NaN, which differs from itself.
    present = [it for it in values if not (it is None or isinstance(it, float) and it != it)]
    if not any(all(isinstance(it, kind) for it in present) for kind in kinds):
        found = " and ".join(sorted({type(value).__name__ for value in present}))
        raise InvalidInputError(
            f"the inputs must be {_KINDS}, but are a list of {found}: use only paths, or only the "
            "bytes of image files"
        )
    return pa.array(values, from_pandas=True)


def _from_pandas(frame: Any) -> pa.Table:
    """Includes a named index, and leaves out the columns that Arrow cannot hold."""
    import pyarrow as pa

    if all(name is not None and name not in frame.columns for name in frame.index.names):
        frame = frame.reset_index()
    columns = {}
    for name, values in frame.items():
        with suppress(pa.ArrowException):
            values = values.map(_plain) if values.dtype == object else values
            columns[str(name)] = pa.array(values, from_pandas=True)
    return pa.table(columns)


def is_text(kind: pa.DataType) -> bool:
    """Includes the dictionaries of categorical columns."""
    plain = kind.value_type if str(kind).startswith("dictionary") else kind
    return str(plain) in ("string", "large_string", "string_view")


def _has_images(kind: pa.DataType) -> bool:
    if str(kind).startswith("struct"):
        return any(field.name == "bytes" and _has_images(field.type) for field in kind)
    return str(kind) in ("binary", "large_binary", "binary_view")


def find_images(table: pa.Table, chosen: str | None) -> str | None:
    """Returns the column of encoded images: binary, or the hub's struct with `bytes`."""
    if chosen:
        return chosen if _has_images(table[chosen].type) else None
    images: list[str] = [field.name for field in table.schema if _has_images(field.type)]
    texts = [field.name for field in table.schema if is_text(field.type)]
    if len(images) > 1 or (images and texts and images[0].lower() not in _IMAGE_NAMES):
        names = images + texts
        raise InvalidInputError(f"the columns {names} could all have the images: choose a `column`")
    return images[0] if images else None
