"""Finds the column of images in a table, by the names and the types of its columns."""

from __future__ import annotations

from typing import TYPE_CHECKING, Iterable

from ._errors import InvalidInputError

if TYPE_CHECKING:
    import pyarrow as pa

# If a table also has text columns, which could hold paths, a binary column is taken for the images
# only if it has one of these names.
IMAGE_NAMES = {"image", "img", "bytes", "image_bytes", "content", "jpg", "jpeg", "png", "webp"}
PATH_NAMES = {"path", "file", "file_name", "filename", "image_path"}


def is_text(kind: pa.DataType) -> bool:
    """Returns whether `kind` is a string type, or a dictionary (categorical) type of strings."""
    plain = kind.value_type if str(kind).startswith("dictionary") else kind
    return str(plain) in ("string", "large_string", "string_view")


def _is_struct(kind: pa.DataType) -> bool:
    return str(kind).startswith("struct")


def has_images(kind: pa.DataType) -> bool:
    """Returns whether `kind` is a binary type, or Hugging Face's image struct.

    The struct's field `bytes` has the type null if all its values are null.
    """
    if _is_struct(kind):
        kinds = [field.type for field in kind if field.name == "bytes"]
        return any(has_images(inner) or str(inner) == "null" for inner in kinds)
    return str(kind) in ("binary", "large_binary", "binary_view")


def find_images(schema: pa.Schema, chosen: str | None) -> str | None:
    """Returns the column of encoded images, if any. `chosen` is the user's `column` option."""
    if chosen:
        return chosen if has_images(schema.field(chosen).type) else None
    images = [field for field in schema if has_images(field.type)]
    texts = [field for field in schema if is_text(field.type)]
    is_clear = not texts or all(
        _is_struct(field.type) or field.name.lower() in IMAGE_NAMES for field in images
    )
    if len(images) > 1 or not is_clear:
        names = [field.name for field in images + texts]
        raise InvalidInputError(f"the columns {names} could all have the images: choose a `column`")
    return images[0].name if images else None


def find_column(schema: pa.Schema, chosen: str | None) -> str:
    """Returns the column of images, or else the column of paths.

    Without a `chosen` or binary column, a well-known name takes precedence over a text type. A
    batch with only nulls may have lost the column's type, and must still get the same answer.
    """
    images = [field.name for field in schema if has_images(field.type)]
    named = [name for name in schema.names if name.lower() in IMAGE_NAMES]
    texts = [field.name for field in schema if is_text(field.type)]
    paths = [name for name in schema.names if name.lower() in PATH_NAMES]
    if chosen or images:
        return chosen or str(find_images(schema, None))
    candidates = named or paths or texts or schema.names
    if len(candidates) != 1:
        raise InvalidInputError(f"the table has the columns {schema.names}: choose a `column`")
    return str(candidates[0])


def find_images_in_memory(schema: pa.Schema, chosen: str | None) -> str | None:
    """Returns the column of images, or `None` if the inputs are a text column of paths or URLs."""
    if chosen:
        return None if is_text(schema.field(chosen).type) else chosen
    images = find_images(schema, None)
    if images or any(is_text(kind) for kind in schema.types):
        return images
    return find_column(schema, None)


def check_image_type(name: str, values: pa.Array | pa.ChunkedArray) -> None:
    """Refuses a column whose type shows that none of its cells can be an image or a path."""
    import pyarrow as pa

    kind = values.type
    is_number = pa.types.is_primitive(kind) or pa.types.is_decimal(kind)
    is_list = hasattr(kind, "value_field")
    # pandas gives a column of floats to a batch that has only nulls.
    if (is_number or is_list) and values.null_count < len(values):
        raise InvalidInputError(
            f"the column {name!r} has no paths or images, but the type {kind}: choose a `column`"
        )


def check_columns(available: list[str], wanted: Iterable[str]) -> None:
    for name in wanted:
        if available.count(name) != 1:
            amount = "several columns" if name in available else "no column"
            raise InvalidInputError(f"the table has {amount} {name!r}: its columns are {available}")
