"""Draws the boxes of a row, with their masks, keypoints or corners. The rows are untrusted."""

from __future__ import annotations

from typing import Any, Iterator

from ._maps import COLORS
from ._pixels import import_pillow

# The step between the hues of successive classes, in degrees. It spreads any number of hues evenly.
_GOLDEN_ANGLE = 137.508
# From 0 to 255.
_MASK_OPACITY = 128
_KEYPOINT_RADIUS = 4
# A less confident keypoint is probably hidden, and is not drawn.
_KEYPOINT_CONFIDENCE_MIN = 0.5


class ClassColors(dict[str, str]):
    """Gives each label a CSS color of its own, in the sequence of `class_color` in dlc-model."""

    def __missing__(self, label: str) -> str:
        index = len(self)
        if index < len(COLORS):
            self[label] = COLORS[index]
        else:
            self[label] = f"hsl({index * _GOLDEN_ANGLE % 360:.1f}, 100%, {70 + index % 2 * 12}%)"
        return self[label]


def group_by_class(row: dict[str, Any]) -> dict[str, list[dict[str, Any]]]:
    """Returns the boxes of each label, the most confident label first."""
    groups: dict[str, list[dict[str, Any]]] = {}
    for box in row.get("boxes") or []:
        # With `each_box`, `crop` has the result of a second model for this box.
        crop = box.get("crop") or {}
        if crop.get("label") is not None:
            box = {**box, **crop, "label": f"{box['label']}: {crop['label']}"}
        groups.setdefault(box["label"], []).append(box)
    return groups


def draw_boxes(image: Any, row: dict[str, Any], colors: ClassColors) -> None:
    """Draws on a Pillow `image` of any size. There are no captions, which would hide objects."""
    draw = import_pillow().ImageDraw.Draw(image)
    classes = [(colors[label], boxes) for label, boxes in group_by_class(row).items()]
    for color, boxes in reversed(classes):
        scale = max(image.size) / max(row["width"], row["height"])
        for box in boxes:
            if box.get("mask"):
                image.paste(color, mask=_scaled_mask(box["mask"], row, image.size))
            if box.get("corners"):
                draw.polygon([value * scale for value in box["corners"]], outline=color, width=3)
            else:
                _draw_frame(draw, [value * scale for value in box["box"]], color, image.size)
            for point in box.get("keypoints") or []:
                if point["confidence"] >= _KEYPOINT_CONFIDENCE_MIN:
                    _draw_dot(draw, point["x"] * scale, point["y"] * scale, color)


def _draw_frame(draw: Any, bounds: list[float], color: str, size: tuple[int, int]) -> None:
    """Draws the outline of a box just outside its bounds, so that it hides no small object."""
    left, top, right, bottom = bounds
    for margin, outline, width in [(4, "black", 1), (3, color, 3)]:
        start = (max(0, left - margin), max(0, top - margin))
        end = (min(size[0] - 1, right + margin), min(size[1] - 1, bottom + margin))
        draw.rectangle([start, end], outline=outline, width=width)


def _draw_dot(draw: Any, x: float, y: float, color: str) -> None:
    radius = _KEYPOINT_RADIUS
    draw.ellipse([x - radius, y - radius, x + radius, y + radius], color, "black")


def _scaled_mask(counts: str, row: dict[str, Any], size: tuple[int, int]) -> Any:
    """Returns the opacities of a mask at `size`, without decoding the mask at its own size."""
    pillow = import_pillow()
    opacities = pillow.Image.new("L", size)
    draw = pillow.ImageDraw.Draw(opacities)
    height = row["height"]
    # The mask's pixels are numbered in column-major order. For each output column, this is the
    # index of the first pixel of the nearest mask column.
    column_starts = [int((x + 0.5) * row["width"] / size[0]) * height for x in range(size[0])]
    first = 0
    for start, end in _foreground_runs(counts):
        while first < size[0] and column_starts[first] + height <= start:
            first += 1
        for x in range(first, size[0]):
            if column_starts[x] >= end:
                break
            top = max(start - column_starts[x], 0) * size[1] // height
            bottom = min(end - column_starts[x], height) * size[1] // height
            draw.line([x, top, x, max(top, bottom - 1)], _MASK_OPACITY)
    return opacities


def _foreground_runs(counts: str) -> Iterator[tuple[int, int]]:
    """Yields the start and the end of each run of foreground pixels in a mask.

    src/model/postprocess/detection/run_length.rs describes the encoding.
    """
    lengths: list[int] = []
    start = 0
    for number in _varints(counts):
        # From the fourth run on, COCO stores the difference from the run two places earlier.
        length = number + lengths[-2] if len(lengths) > 2 else number
        if length < 0:
            raise ValueError("a mask has a run of a negative length")
        if len(lengths) % 2:
            yield start, start + length
        lengths.append(length)
        start += length


def _varints(text: str) -> Iterator[int]:
    """Decodes COCO's integers: 5 bits per character, 0x20 to continue, and 0x10 as the sign."""
    number = 0
    bits = 0
    for character in text:
        digit = ord(character) - ord("0")
        number |= (digit & 0x1F) << bits
        bits += 5
        if bits > 64:
            raise ValueError("a mask has a run that is too long")
        if not digit & 0x20:
            yield number - (1 << bits) if digit & 0x10 else number
            number = 0
            bits = 0
