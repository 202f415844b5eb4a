"""Turns the images that people hold in Python into encoded files."""

from __future__ import annotations

import io
import os
import sys
from typing import Any

from ._errors import InvalidInputError

_PNG_MODES = {"1", "L", "LA", "P", "RGB", "RGBA", "I;16"}
_TIFF_MODES = {"CMYK", "I;16B"}
# Their values have no known range.
_UNSCALED_MODES = {"F", "I"}
# Two are more often a batch of gray images than one with alpha.
_CHANNEL_COUNTS = (1, 3, 4)


def to_cell(value: Any) -> Any:
    """Returns what Arrow can hold: a path as text, and pixels as the hub's struct."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, (bytearray, memoryview)):
        return bytes(value)
    if is_pillow_image(value):
        return _from_pillow(value)
    if getattr(value, "ndim", 0) >= 2:
        return _from_pillow(_array_to_pillow(value))
    return value


def to_data(value: Any) -> Any:
    """Like `to_cell`, but an array stays a nested list of numbers."""
    return value.tolist() if getattr(value, "ndim", 0) >= 2 else to_cell(value)


def content_of(cell: Any) -> Any:
    """Returns the bytes or else the path in the hub's struct, and any other cell as it is."""
    if not isinstance(cell, dict) or "bytes" not in cell:
        return cell
    return cell.get("path") if cell.get("bytes") is None else cell["bytes"]


def is_pillow_image(value: Any) -> bool:
    module = sys.modules.get("PIL.Image")
    return module is not None and isinstance(value, module.Image)


def is_one_image(value: Any) -> bool:
    """Tells a single image from a sequence of them."""
    if getattr(value, "ndim", 0) == 3:
        return value.shape[_channel_axis(value)] in _CHANNEL_COUNTS
    if getattr(value, "ndim", 0) == 2:
        return not hasattr(value, "columns")
    return isinstance(value, bytes) or is_pillow_image(value)


def import_pillow() -> Any:
    """Returns the package `PIL`, which is an optional dependency."""
    try:
        import PIL.Image
        import PIL.ImageDraw
        import PIL.ImageOps
    except ImportError as error:
        raise InvalidInputError("this needs Pillow: run `pip install pillow`") from error
    return PIL


def _from_pillow(image: Any) -> dict[str, Any]:
    """Encodes it without loss. Like a file, it is turned upright if it has an EXIF orientation."""
    # Pillow reads lazily, and an image that has no pixels yet cannot have been changed.
    is_unread = getattr(image, "tile", None) and not image.decoderconfig and image.tell() == 0
    if is_unread and image.filename and os.path.isfile(image.filename):
        return {"bytes": None, "path": os.path.abspath(os.fsdecode(image.filename))}
    if is_unread and isinstance(image.fp, io.BytesIO) and not image.fp.closed:
        return {"bytes": image.fp.getvalue(), "path": None}
    if image.mode in _UNSCALED_MODES:
        raise InvalidInputError(f"an image has the mode {image.mode}: scale it to 8 or 16 bits")
    file = io.BytesIO()
    try:
        image = import_pillow().ImageOps.exif_transpose(image)
        if image.mode in _TIFF_MODES:
            image.save(file, "TIFF", compression="raw")
        else:
            image = image if image.mode in _PNG_MODES else image.convert("RGB")
            image.save(file, "PNG", compress_level=1)
    except (OSError, SystemError, ValueError):
        # It has no pixels, which is a SystemError in Pillow 11, or its source is damaged or closed.
        # It gets an error row.
        return {"bytes": b"", "path": None}
    return {"bytes": file.getvalue(), "path": None}


def _channel_axis(array: Any) -> int:
    """Tensors of torch have their channels first."""
    return 0 if hasattr(array, "permute") else 2


def _array_to_pillow(array: Any) -> Any:
    import numpy

    pixels = numpy.asarray(array.cpu() if hasattr(array, "cpu") else array)
    is_image = pixels.ndim == 2 or pixels.ndim == 3 and pixels.shape[_channel_axis(array)] <= 4
    if pixels.dtype != numpy.uint8 or not is_image or not pixels.size:
        raise InvalidInputError(
            f"an array has the shape {pixels.shape} and the type {pixels.dtype}, but an image is "
            "uint8 RGB or gray pixels of [height, width, channels], or with torch of [channels, "
            "height, width]. Do not preprocess them, because the model does that"
        )
    if pixels.ndim == 3:
        pixels = numpy.moveaxis(pixels, _channel_axis(array), 2)
        pixels = pixels[:, :, 0] if pixels.shape[2] == 1 else pixels
    return import_pillow().Image.fromarray(numpy.ascontiguousarray(pixels))
