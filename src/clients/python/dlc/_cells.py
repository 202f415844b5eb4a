"""Interprets one cell of a column of images.

Whatever a cell holds, nothing here raises an exception. A cell that cannot be used becomes an
`Unusable`, which gives that cell an error row and leaves the rest of its batch alone.
"""

from __future__ import annotations

import io
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Callable, Dict, Iterator, Mapping, Union

from ._addresses import local_file
from ._errors import InvalidInputError
from ._pixels import encode_array, encode_pillow_image, encode_png, is_array, is_pillow_image

if TYPE_CHECKING:
    import pyarrow as pa

_REASON_CHARS_MAX = 500
_ARROW_TENSOR = "arrow.fixed_shape_tensor"
_DAFT_TYPE = "daft.super_extension"


@dataclass(frozen=True)
class Unusable:
    """Stands for a value that cannot be read as an image. It gets an error row with `reason`."""

    reason: str


# A path or an address, an encoded image, a Hugging Face struct (`bytes`, `path`), or a null.
Cell = Union[str, bytes, Dict[str, Any], None, Unusable]


def to_cell(value: Any) -> Cell:
    """Converts a Python object to a `Cell`. Pixels become an image struct with a PNG file."""
    return _attempt(_convert, value)


def from_arrow(column: pa.Array | pa.ChunkedArray) -> Iterator[Cell]:
    """Converts each value of a column, which may have the tensors of Arrow, Ray or Daft."""
    daft = sys.modules.get("daft")
    if daft and getattr(column.type, "extension_name", None) == _DAFT_TYPE:
        series = daft.Series.from_arrow(column)
        # Daft would unpickle a column of Python objects, which is unsafe for an untrusted table.
        if not series.datatype().is_python():
            return from_daft(series)
    return (_attempt(_convert_scalar, scalar) for scalar in column)


def from_daft(series: Any) -> Iterator[Cell]:
    """Converts each value of a `Series` of Daft."""
    kind = series.datatype()
    if kind.is_image() or kind.is_fixed_shape_image():
        return (_attempt(_convert_daft_image, pixels) for pixels in series.to_pylist())
    if kind.is_tensor() or kind.is_fixed_shape_tensor() or kind.is_python():
        return map(to_cell, series.to_pylist())
    return (_attempt(_convert_scalar, scalar) for scalar in series.to_arrow())


def locate(cell: Cell, column: str) -> bytes | Path | Unusable:
    """Returns the encoded image in a cell of `column`, or the regular file that the cell names."""
    if isinstance(cell, dict):
        cell = cell["path"] if cell["bytes"] is None else cell["bytes"]
    if cell is None:
        return Unusable(f"the column `{column}` is null")
    if not isinstance(cell, str):
        return cell
    try:
        return local_file(cell)
    except InvalidInputError as error:
        return _unusable(str(error))


def _attempt(convert: Callable[[Any], Cell], value: Any) -> Cell:
    """Returns `convert(value)`, or an `Unusable` if that raises an exception."""
    try:
        return convert(value)
    except InvalidInputError as error:
        return _unusable(str(error))
    except Exception as error:
        # A lazy or damaged object runs the code of its library, which may raise anything.
        return _unusable(f"the image cannot be read: {type(error).__name__}: {error}")


def _unusable(reason: str) -> Unusable:
    """Returns an `Unusable` whose reason is short and valid UTF-8, whatever path it quotes."""
    return Unusable(reason[:_REASON_CHARS_MAX].encode(errors="backslashreplace").decode())


def _convert(value: Any) -> Cell:
    import pyarrow as pa

    if isinstance(value, (str, os.PathLike)):
        return os.fsdecode(value)
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    if _is_null(value):
        return None
    if isinstance(value, pa.Scalar):
        return _convert_scalar(value)
    if isinstance(value, Mapping):
        return _convert_struct(value)
    if is_pillow_image(value):
        return _convert_pillow_image(value)
    if is_array(value):
        return {"bytes": encode_array(value), "path": None}
    raise InvalidInputError(
        f"the cell has the type {type(value).__name__}, but must be a path, the bytes of an image "
        "file, a Pillow image, or an array of pixels"
    )


def _is_null(value: Any) -> bool:
    """Returns whether `value` is `None`, or one of pandas' markers for a missing value."""
    if isinstance(value, float):
        return value != value
    return value is None or type(value).__name__ in ("NAType", "NaTType")


def _convert_scalar(scalar: pa.Scalar) -> Cell:
    # `as_py` would give a flat list. Ray's tensors become arrays by themselves.
    if scalar.is_valid and getattr(scalar.type, "extension_name", None) == _ARROW_TENSOR:
        permutation = scalar.type.permutation or []
        # pyarrow scrambles the pixels of such a tensor.
        if permutation != sorted(permutation):
            raise InvalidInputError("the tensor has permuted axes: pass it as an array")
        return _convert(scalar.to_numpy())
    return _convert(scalar.as_py())


def _convert_daft_image(pixels: Any) -> Cell:
    """Encodes an image of Daft, which always has its channels last, as a PNG cell."""
    return None if pixels is None else {"bytes": encode_png(pixels), "path": None}


def _convert_struct(struct: Mapping[str, Any]) -> Cell:
    if "bytes" not in struct and "path" not in struct:
        raise InvalidInputError("the struct has neither `bytes` nor `path`")
    content = struct.get("bytes")
    if not _is_null(content) and not isinstance(content, (bytes, bytearray, memoryview)):
        raise InvalidInputError(f"the `bytes` of the struct have the type {type(content).__name__}")
    path = struct.get("path")
    has_path = isinstance(path, (str, os.PathLike))
    if _is_null(content) and not _is_null(path) and not has_path:
        raise InvalidInputError(f"the `path` of the struct has the type {type(path).__name__}")
    return {
        **struct,
        "bytes": bytes(content) if isinstance(content, (bytes, bytearray, memoryview)) else None,
        "path": os.fsdecode(struct["path"]) if has_path else None,
    }


def _convert_pillow_image(image: Any) -> Cell:
    # Pillow decodes lazily, and an image that is not decoded yet still equals its file. `tile`
    # lists the undecoded data, `draft()` sets `decoderconfig`, and `tell()` is the frame number.
    is_unread = getattr(image, "tile", None) and not image.decoderconfig and image.tell() == 0
    if is_unread and image.filename and os.path.isfile(image.filename):
        return {"bytes": None, "path": os.path.abspath(os.fsdecode(image.filename))}
    if is_unread and isinstance(image.fp, io.BytesIO) and not image.fp.closed:
        return {"bytes": image.fp.getvalue(), "path": None}
    return {"bytes": encode_pillow_image(image), "path": None}
