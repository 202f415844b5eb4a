"""Encodes arrays and Pillow images without loss, so that they get the same results as files."""

from __future__ import annotations

import io
import struct
import sys
import zlib
from contextlib import suppress
from typing import Any

from ._errors import InvalidInputError

# The largest image that `dlc infer` accepts, even with `--tile`: its area and its longer side in
# pixels. See bin/docs/reference/inputs.md.
PIXELS_MAX = 400 << 20
_SIDE_MAX = 65_535

_PNG_MODES = {"1", "L", "LA", "P", "RGB", "RGBA", "I;16"}
_TIFF_MODES = {"CMYK", "I;16B"}
# Pillow cannot save these modes as PNG, and would clip their values in a conversion.
_OTHER_16_BIT_MODES = {"I;16L", "I;16N"}
# The values of these modes have no known range.
_UNSCALED_MODES = {"F", "I"}
# For each number of channels: gray, gray with alpha, RGB, and RGB with alpha.
_PNG_COLOR_TYPES = {1: 0, 2: 4, 3: 2, 4: 6}
_LAYOUTS = (
    "an image has uint8 or uint16 pixels in [height, width] or [height, width, channels], or with "
    "torch in [channels, height, width]"
)


def import_pillow() -> Any:
    """Returns the package `PIL`, which is an optional dependency."""
    try:
        import PIL.Image
        import PIL.ImageDraw
        import PIL.ImageOps
    except ImportError as error:
        raise InvalidInputError("this needs Pillow: run `pip install pillow`") from error
    return PIL


def is_pillow_image(value: Any) -> bool:
    module = sys.modules.get("PIL.Image")
    return module is not None and isinstance(value, module.Image)


def is_array(value: Any) -> bool:
    """Recognizes an array or a tensor with at least two dimensions."""
    return hasattr(value, "dtype") and getattr(value, "ndim", 0) >= 2


def sample_bits(array: Any) -> int | None:
    """Returns 8 for uint8, 16 for uint16 in either byte order, and `None` for any other type."""
    name = str(getattr(array.dtype, "name", array.dtype))
    return {"uint8": 8, "uint16": 16}.get(name.rpartition(".")[2])


def check_sample_type(array: Any) -> None:
    if sample_bits(array) is None:
        raise InvalidInputError(
            f"the array has the type {array.dtype}, but {_LAYOUTS}. Do not preprocess it, because "
            "the model does that"
        )


def is_one_image(array: Any) -> bool:
    """Tells one image from a stack of images, for an array that is passed instead of a list.

    Raises:
        InvalidInputError: The array could be either.
    """
    if array.ndim != 3:
        return bool(array.ndim == 2)
    first, _, last = array.shape
    # torch puts the channels first. A first axis of 2 is more likely two gray images than one gray
    # image with alpha.
    if _is_tensor(array) and first in (3, 4):
        return True
    if _is_tensor(array) and last in (3, 4):
        raise InvalidInputError(
            f"a tensor of {list(array.shape)} could be one color image or several gray images: "
            "pass `tensor.permute(2, 0, 1)` for one image, or `list(tensor)` for several"
        )
    return first == 1 or last in (1, 3, 4)


def encode_array(array: Any) -> bytes:
    """Returns a PNG file with the pixels of an array or a tensor.

    Raises:
        InvalidInputError: The array is no image, or could be two different images.
    """
    import numpy

    check_sample_type(array)
    pixels = numpy.asarray(array.cpu() if hasattr(array, "cpu") else array)
    if pixels.ndim == 2:
        return encode_png(pixels[:, :, None])
    return encode_png(numpy.moveaxis(pixels, _channel_axis(array), 2))


def _is_tensor(array: Any) -> bool:
    return hasattr(array, "permute")


def _channel_axis(array: Any) -> int:
    """Returns the axis of an image's channels: normally the first in torch, the last in NumPy.

    A gray image may have its channel on either axis. Ray, for example, gives a gray image among
    color images the shape [1, height, width].
    """
    shape = list(array.shape)
    usual, other = (0, 2) if _is_tensor(array) else (2, 0)
    has_usual_layout = len(shape) == 3 and shape[usual] in _PNG_COLOR_TYPES
    has_other_layout = len(shape) == 3 and shape[other] == 1
    if not has_usual_layout and not has_other_layout:
        raise InvalidInputError(f"the array has the shape {shape}, but {_LAYOUTS}")
    if has_usual_layout and has_other_layout and shape != [1, 1, 1]:
        raise InvalidInputError(
            f"the array has the shape {shape}, so its channels could be first or last: pass a "
            "Pillow image, or the bytes of a file"
        )
    return usual if has_usual_layout else other


def encode_png(pixels: Any) -> bytes:
    """Encodes an array of [height, width, channels] as a PNG file.

    This does not use Pillow, which is optional and does not support 16-bit color.
    """
    import numpy

    check_sample_type(pixels)
    height, width, channels = pixels.shape
    _check_size(width, height)
    samples = numpy.ascontiguousarray(pixels, pixels.dtype.newbyteorder(">"))
    lines = samples.reshape(height, -1).view(numpy.uint8)
    # Each line begins with the number of its filter, and 0 means none.
    filtered = numpy.pad(lines, [(0, 0), (1, 0)])
    color_type = _PNG_COLOR_TYPES[channels]
    header = struct.pack(">IIBBBBB", width, height, sample_bits(pixels), color_type, 0, 0, 0)
    chunks = [
        _png_chunk(b"IHDR", header),
        _png_chunk(b"IDAT", zlib.compress(filtered.tobytes(), 1)),
        _png_chunk(b"IEND", b""),
    ]
    return b"".join([b"\x89PNG\r\n\x1a\n", *chunks])


def _png_chunk(kind: bytes, data: bytes) -> bytes:
    checksum = zlib.crc32(data, zlib.crc32(kind))
    return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", checksum)


def _check_size(width: int, height: int) -> None:
    if width == 0 or height == 0:
        raise InvalidInputError(f"the image is empty: it has {width} × {height} pixels")
    if max(width, height) > _SIDE_MAX or width * height > PIXELS_MAX:
        raise InvalidInputError(f"the image is too large: it has {width} × {height} pixels")


def encode_pillow_image(image: Any) -> bytes:
    """Returns a PNG or TIFF file. Like a file, the image is turned upright by its EXIF tag."""
    pillow = import_pillow()
    if image.mode in _UNSCALED_MODES:
        raise InvalidInputError(f"the image has the mode {image.mode}: scale it to 8 or 16 bits")
    _check_size(*image.size)
    # Like a file, an image with a damaged EXIF block counts as upright.
    with suppress(SyntaxError):
        image = pillow.ImageOps.exif_transpose(image)
    if image.mode in _OTHER_16_BIT_MODES:
        # "I;16" and "I;16L" are little-endian, as is the native "I;16N" on all supported machines.
        image = pillow.Image.frombytes("I;16", image.size, image.tobytes())
    file = io.BytesIO()
    if image.mode in _TIFF_MODES:
        image.save(file, "TIFF", compression="raw")
    else:
        image = image if image.mode in _PNG_MODES else image.convert("RGB")
        image.save(file, "PNG", compress_level=1)
    return file.getvalue()
