"""The only place where this package lets Pillow decode a file. The file is untrusted."""

from __future__ import annotations

import io
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Iterator, Sequence

from ._errors import InvalidInputError
from ._pixels import PIXELS_MAX, import_pillow

# The most pixels that `dlc infer` accepts in one image without `--tile`.
UNTILED_PIXELS_MAX = 64 << 20
# Pillow's names for the formats that dlc reads. Some other formats make Pillow start programs, such
# as Ghostscript. HEIF needs a plugin. TGA is last, because it has no signature.
_FORMATS = ("JPEG", "PNG", "WEBP", "GIF", "BMP", "TIFF", "PPM", "AVIF", "HEIF", "TGA")


def open_image(
    file: Path | bytes,
    *,
    formats: Sequence[str] = _FORMATS,
    pixels_max: int = UNTILED_PIXELS_MAX,
    draft_side: int | None = None,
) -> Any:
    """Returns the decoded image.

    With `draft_side`, a JPEG may be decoded at a reduced scale that leaves both of its sides at
    least that many pixels long.

    Raises:
        InvalidInputError: The file has none of the `formats`, or more than `pixels_max` pixels.
    """
    pillow = import_pillow()
    pillow.Image.init()
    available = [name for name in formats if name in pillow.Image.OPEN]
    stream = io.BytesIO(file) if isinstance(file, bytes) else file.open("rb")
    with stream, _pixel_limit_of_dlc():
        try:
            image = pillow.Image.open(stream, formats=available)
        except pillow.UnidentifiedImageError:
            raise InvalidInputError(f"the image is none of {', '.join(available)}") from None
        width, height = image.size
        if draft_side:
            image.draft("RGB", (draft_side, draft_side))
        # PIXELS_MAX limits the original size, and `pixels_max` limits the size that is decoded.
        if width * height > PIXELS_MAX or image.width * image.height > pixels_max:
            raise InvalidInputError(f"the image is too large: it has {width} × {height} pixels")
        image.load()
        # Pillow reads the orientation of a TIFF from its file, which is about to be closed.
        image.getexif()
    return image


@contextmanager
def _pixel_limit_of_dlc() -> Iterator[None]:
    """Temporarily raises Pillow's pixel limit, which is a global variable, to dlc's limit."""
    module = import_pillow().Image
    own_limit = module.MAX_IMAGE_PIXELS
    module.MAX_IMAGE_PIXELS = PIXELS_MAX
    try:
        yield
    finally:
        module.MAX_IMAGE_PIXELS = own_limit
