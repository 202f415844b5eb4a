"""Draws the mask or the depth of a row, like src/model/postprocess/maps/drawing.rs."""

from __future__ import annotations

from typing import Any

from ._pixels import import_pillow
from ._previews import open_image

# The colors for the classes of an image. In a mask, they go to the classes in order of decreasing
# area, and any further classes stay uncolored.
COLORS = ["#ffd43b", "#69db7c", "#74c0fc", "#ffa8a8", "#e599f7", "#66d9e8", "#ffc078"]
_CLASS_OPACITY = 0.65
_DEPTH_COLORS = {"black": "#140b34", "mid": "#cc4248", "white": "#fcfdbf"}
_CHECKER_SIDE = 12


def draw_map(image: Any, row: dict[str, Any]) -> Any:
    """Returns the RGB Pillow `image` with the mask or the depth map of `row`, if it has one."""
    png = row.get("depth" if "depth_min" in row else "mask")
    # The rows of another task may have a column of that name, copied from the inputs. The tasks
    # that produce a map have a column `width`, and no column `boxes`.
    if not isinstance(png, dict) or "width" not in row or "boxes" in row:
        return image
    pillow = import_pillow()
    values = open_image(bytes(memoryview(png["bytes"])), formats=["PNG"])
    if "areas" in row:
        return _color_classes(image, values.convert("I"))
    if "depth_min" in row:
        # Dividing by 257 maps 16-bit values to 8 bits.
        levels = values.convert("F").resize(image.size).point(lambda value: value / 257)
        return pillow.ImageOps.colorize(levels.convert("L"), **_DEPTH_COLORS)
    # The map is an alpha matte, so show the foreground on a checkerboard.
    return pillow.Image.composite(image, _checkerboard(image.size), values.resize(image.size))


def _color_classes(image: Any, classes: Any) -> Any:
    pillow = import_pillow()
    largest = sorted(classes.getcolors(1 << 16), key=lambda entry: (-entry[0], entry[1]))
    classes = classes.resize(image.size, pillow.Image.Resampling.NEAREST)
    for (_, index), color in zip(largest, COLORS):
        opacities = [0] * (1 << 16)
        opacities[index] = round(255 * _CLASS_OPACITY)
        image.paste(color, mask=classes.point(opacities, "L"))
    return image


def _checkerboard(size: tuple[int, int]) -> Any:
    pillow = import_pillow()
    board = pillow.Image.new("RGB", size, "white")
    for row, top in enumerate(range(0, size[1], _CHECKER_SIDE)):
        for left in range(_CHECKER_SIDE * (1 - row % 2), size[0], 2 * _CHECKER_SIDE):
            board.paste("#cccccc", (left, top, left + _CHECKER_SIDE, top + _CHECKER_SIDE))
    return board
