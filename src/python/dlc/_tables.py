"""Converts lists, data frames and datasets to Arrow, and finds their column of images."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Any, Callable, Collection, Iterable, Mapping

from ._errors import InvalidInputError
from ._images import is_one_image, to_cell, to_data

if TYPE_CHECKING:
    import pyarrow as pa

# Beside text, which could be paths, a binary column is chosen only if it has one of these names.
_IMAGE_NAMES = {"image", "img", "bytes", "image_bytes", "content", "jpg", "jpeg", "png", "webp"}
_PATH_NAMES = {"path", "file", "file_name", "filename", "image_path"}
_KINDS = "a path, or a list or a table of paths or images"
_STREAMED_ROWS = 256


def to_table(
    inputs: Any, *, column: str | None = None, keep: Collection[str] = (), limit: int | None = None
) -> pa.Table:
    """Returns a table with one row for each of the first `limit` inputs.

    A list becomes the one `column`. Of a frame or a dictionary, a column that Arrow cannot hold is
    left out, unless it is that column, one to `keep`, or named like one of images.
    """
    import pyarrow as pa

    if hasattr(inputs, "collect"):
        raise InvalidInputError("the table is lazy: pass the result of its `collect()`")
    try:
        if hasattr(inputs, "with_format"):
            return _from_hub_dataset(inputs, limit)
        if has_named_columns(inputs):
            return _from_columns(inputs, column, keep, limit)
        if hasattr(inputs, "schema"):
            return pa.table(inputs).slice(0, limit)
        values = [inputs] if is_one_image(inputs) else inputs
        return pa.table({column or "image": _to_array(values, to_cell, limit)})
    except InvalidInputError:
        raise
    except (TypeError, ValueError, pa.ArrowException) as error:
        raise InvalidInputError(f"the inputs must be {_KINDS}: {error}") from error


def has_named_columns(inputs: Any) -> bool:
    """Recognizes a data frame of pandas, and a mapping such as the batch of `Dataset.map`."""
    return _is_frame(inputs) or isinstance(inputs, Mapping)


def _is_frame(inputs: Any) -> bool:
    return hasattr(inputs, "iloc") and hasattr(inputs, "columns")


def _to_array(values: Iterable[Any], convert: Callable[[Any], Any], limit: int | None) -> pa.Array:
    import pyarrow as pa

    if isinstance(values, (pa.Array, pa.ChunkedArray)):
        return values.slice(0, limit)
    if getattr(values, "ndim", 0) == 1 and str(getattr(values, "dtype", "object")) != "object":
        return pa.array(values, from_pandas=True).slice(0, limit)
    cells = [convert(value) for value in islice(values, limit)]
    # Arrow would take a path among encoded images for one more of them.
    if {str, bytes} <= set(map(type, cells)):
        raise InvalidInputError(
            "the inputs mix bytes and str: use only paths, or only the bytes of image files"
        )
    return pa.array(cells, from_pandas=True)


def _from_columns(
    inputs: Any, column: str | None, keep: Collection[str], limit: int | None
) -> pa.Table:
    """Includes the named index of a frame."""
    import pyarrow as pa

    if _is_frame(inputs) and all(it not in [None, *inputs.columns] for it in inputs.index.names):
        inputs = inputs.reset_index()
    columns = {}
    for key, values in inputs.items():
        name = str(key)
        must_have_images = name == column if column else name.lower() in _IMAGE_NAMES
        # An array in any other column may be a mask, or the true boxes.
        convert = to_cell if must_have_images else to_data if column else _to_cell_or_data
        try:
            columns[name] = _to_array(values, convert, limit)
        except (TypeError, ValueError, pa.ArrowException) as error:
            if must_have_images or name in keep:
                raise InvalidInputError(f"cannot use the column {name!r}: {error}") from error
    return pa.table(columns)


def _to_cell_or_data(value: Any) -> Any:
    is_pixels = str(getattr(value, "dtype", "")).endswith("uint8") and is_one_image(value)
    return to_cell(value) if is_pixels else to_data(value)


def _from_hub_dataset(dataset: Any, limit: int | None) -> pa.Table:
    """Reads the rows of the library `datasets` in their current order, without decoding them."""
    import pyarrow as pa

    if isinstance(dataset, dict):
        raise InvalidInputError(f"the dataset has the splits {list(dataset)}: pass one of them")
    if getattr(dataset, "format", {}).get("type") == "custom":
        raise InvalidInputError(
            "the dataset has a transform, but the model does its own preprocessing: pass "
            "`dataset.with_format(None)`, or a list of the transformed images"
        )
    if hasattr(dataset, "num_rows"):
        return dataset.with_format("arrow")[:limit]
    stream = dataset if limit is None else dataset.take(limit)
    tables = list(stream.with_format("arrow").iter(_STREAMED_ROWS))
    return pa.concat_tables(tables, promote_options="permissive") if tables else pa.table({})


def is_text(kind: pa.DataType) -> bool:
    """Includes the dictionaries of categorical columns."""
    plain = kind.value_type if str(kind).startswith("dictionary") else kind
    return str(plain) in ("string", "large_string", "string_view")


def _is_struct(kind: pa.DataType) -> bool:
    return str(kind).startswith("struct")


def has_images(kind: pa.DataType) -> bool:
    """Recognizes binary data, and the hub's struct. Its `bytes` have no type if all are null."""
    if _is_struct(kind):
        kinds = [field.type for field in kind if field.name == "bytes"]
        return any(has_images(it) or str(it) == "null" for it in kinds)
    return str(kind) in ("binary", "large_binary", "binary_view")


def find_images(schema: pa.Schema, chosen: str | None) -> str | None:
    """Returns the column of encoded images, if there is one."""
    if chosen:
        return chosen if has_images(schema.field(chosen).type) else None
    images = [field for field in schema if has_images(field.type)]
    texts = [field for field in schema if is_text(field.type)]
    is_clear = not texts or all(
        _is_struct(field.type) or field.name.lower() in _IMAGE_NAMES for field in images
    )
    if len(images) > 1 or not is_clear:
        names = [field.name for field in images + texts]
        raise InvalidInputError(f"the columns {names} could all have the images: choose a `column`")
    return images[0].name if images else None


def find_column(schema: pa.Schema, chosen: str | None) -> str:
    """Returns the column of images, or else that of paths.

    Names decide before types do, because a batch with only nulls must get the same answer.
    """
    images = [field.name for field in schema if has_images(field.type)]
    named = [name for name in schema.names if name.lower() in _IMAGE_NAMES]
    texts = [field.name for field in schema if is_text(field.type)]
    paths = [name for name in schema.names if name.lower() in _PATH_NAMES]
    if chosen or images:
        return chosen or str(find_images(schema, None))
    candidates = named or paths or texts or schema.names
    if len(candidates) != 1:
        raise InvalidInputError(f"the table has the columns {schema.names}: choose a `column`")
    return str(candidates[0])


def check_columns(available: list[str], wanted: Iterable[str]) -> None:
    for name in wanted:
        if available.count(name) != 1:
            amount = "several columns" if name in available else "no column"
            raise InvalidInputError(f"the table has {amount} {name!r}: its columns are {available}")
