"""The resizes and crops that dlc can reproduce. src/data/image/steps.rs documents each setting.

Both files must have the same arithmetic, which tests/python/preprocessing checks. All sizes are
(height, width) in pixels.
"""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass
from functools import lru_cache
from typing import NamedTuple

ROUNDINGS = {
    "down": math.floor,
    "even": round,
    "half-up": lambda pixels: math.floor(pixels + 0.5),
    "up": math.ceil,
    "below": lambda pixels: math.ceil(pixels) - 1,
    "none": float,
}


@dataclass(frozen=True)
class Scaling:
    """How the size of an image changes."""

    # The target size. `to` stretches the image. The others keep its aspect ratio: the image just
    # covers `cover`, just fits `within`, or matches the side of `closest` that needs less scaling.
    to: tuple | None = None
    cover: tuple | None = None
    within: tuple | None = None
    closest: tuple | None = None
    only_shrinks: bool = False
    # Libraries order the arithmetic differently, which can change the result by a pixel.
    formula: str = "exact"
    # If set, the side that determines the scale gets exactly its target length. The value, "height"
    # or "width", says which side that is in a square image.
    exact_side: str | None = None
    rounding: str = "down"
    multiple_of: int | None = None
    multiple_rounding: str = "down"
    filter: str = "bilinear"
    enlarging_filter: str = "bilinear"
    # Which axis is resized first: "width-first" or "by-shape". See order.py.
    order: str = "width-first"

    def apply(self, size):
        if self.to:
            scaled = self.to
        elif self.formula == "detr":
            scaled = detr_size(size, self.cover[0], self.within[0])
        elif self.formula == "twice":
            covering = self.keep_aspect_ratio(size, self.cover, None, self.only_shrinks)
            scaled = self.keep_aspect_ratio(covering, None, self.within, True)
        else:
            scaled = self.keep_aspect_ratio(size, self.cover, self.within, self.only_shrinks)
        if self.multiple_of:
            counts = (ROUNDINGS[self.multiple_rounding](side / self.multiple_of) for side in scaled)
            return [max(count, 1) * self.multiple_of for count in counts]
        return [max(side, 1) for side in scaled]

    def keep_aspect_ratio(self, size, cover, within, only_shrinks):
        def factors(targets):
            return sorted((targets[axis] / size[axis], axis, targets[axis]) for axis in (0, 1))

        # Covering needs the larger of the two axes' scale factors, and fitting needs the smaller.
        candidates = (factors(cover)[1:] if cover else []) + (factors(within)[:1] if within else [])
        if self.closest:
            candidates = [
                min(factors(self.closest), key=lambda entry: (abs(1 - entry[0]), entry[1]))
            ]
        factor, reference_axis, target = min(candidates, key=lambda candidate: candidate[0])
        if only_shrinks and factor >= 1:
            return size
        reference = size[reference_axis]

        if self.exact_side and size[0] == size[1]:
            reference_axis = ["height", "width"].index(self.exact_side)

        def scale(axis):
            if self.exact_side and axis == reference_axis:
                return target
            if self.formula == "scale":
                return size[axis] * (target / reference)
            if self.formula == "ratio":
                return size[axis] / (reference / target)
            if self.formula == "width-over-height" and axis < reference_axis:
                return target / (reference / size[axis])
            if self.formula in ("aspect", "width-over-height"):
                return size[axis] / reference * target
            return size[axis] * target / reference

        return [ROUNDINGS[self.rounding](scale(axis)) for axis in (0, 1)]


def detr_size(size, exact, limit):
    """Scales the shorter side to `exact`, or less if the longer side would exceed `limit`."""
    shorter, longer = sorted(size)
    if longer / shorter * exact > limit:
        exact = limit * shorter / longer
    new_longer = longer if round(exact) == shorter else int(exact * longer / shorter)
    return [new_longer, round(exact)] if size[1] < size[0] else [round(exact), new_longer]


@dataclass(frozen=True)
class Window:
    """A rectangle to which an image is cropped, or padded where the rectangle exceeds it."""

    # `kind` says what `value` is: a size ("pixels"), a fraction of the image's sides ("shorter",
    # "longer" or "each"), or a stride to which each side is rounded up ("multiple_of").
    kind: str
    value: tuple | float
    rounding: str = "down"
    position: tuple = (0.5, 0.5)
    # How the margin is rounded when cropping, and when padding.
    crop: str = "down"
    pad: str = "down"
    # If set, the window is placed around the image's center, which is rounded in this way.
    center: str | None = None
    # How the bottom and right edges are computed. See `WindowEnd` in src/data/image/steps.rs.
    end: str = "length"

    def exact_length(self, size, axis):
        if self.kind == "pixels":
            return self.value[axis]
        if self.kind == "multiple_of":
            return math.ceil(size[axis] / self.value) * self.value
        sides = {"shorter": min(size), "longer": max(size), "each": size[axis]}
        return self.value * sides[self.kind]

    def apply(self, size, axis):
        """Returns the window's start on `axis`, which is negative if it pads, and its length."""
        length = max(ROUNDINGS[self.rounding](self.exact_length(size, axis)), 1)
        if self.center:
            return self.around_center(size[axis], math.floor(length), axis)
        margin = abs(size[axis] - length) * self.position[axis]
        if length > size[axis]:
            return -math.floor(ROUNDINGS[self.pad](margin)), math.floor(length)
        start = ROUNDINGS[self.crop](margin)
        if self.rounding == "none" or self.end == "rounded":
            return start, max(round(ROUNDINGS[self.crop](margin + length) - start), 1)
        return start, length

    def around_center(self, side, length, axis):
        center = ROUNDINGS[self.center](side * self.position[axis])
        half = ROUNDINGS[self.crop](length * self.position[axis])
        start = min(math.floor(center - half), math.floor(side) - 1)
        if self.end == "symmetric":
            length = 2 * half
        elif self.end == "clipped":
            length = min(length, side - start)
        return start, max(math.floor(length), 1)


class Step(NamedTuple):
    """Resizes an image, and then crops or pads it. Either part may be absent."""

    resize: Scaling | None = None
    window: Window | None = None


class Placement(NamedTuple):
    """What one resize with its crop or padding does along one axis. See src/data/image/plan.rs.

    `source` pixels are resized to `resized`, and `length` pixels from `offset` on are kept.
    """

    source: int
    resized: float
    offset: float
    length: int
    # The resampling filter, or None if the pixels are copied without resampling.
    filter: str | None
    # Whether any side of the image grows.
    enlarges: bool

    def content(self):
        """Returns the pixels of the result that show the image."""
        start = min(int(max(-self.offset, 0)), self.length - 1)
        remaining = round(self.resized - max(self.offset, 0))
        return slice(start, start + min(max(remaining, 1), self.length - start))


@lru_cache(maxsize=1 << 12)
def plan(steps, size):
    """Returns what each step does to an image of `size`, vertically and horizontally."""
    rows = []
    columns = []
    for scaling, window in steps:
        resized = scaling.apply(size) if scaling else size
        enlarges = resized[0] > size[0] or resized[1] > size[1]
        name = scaling and (scaling.enlarging_filter if enlarges else scaling.filter)
        for axis, placements in enumerate([rows, columns]):
            offset, length = window.apply(resized, axis) if window else (0, resized[axis])
            used = name if resized[axis] != size[axis] or offset % 1 else None
            placements.append(
                Placement(size[axis], resized[axis], offset, int(length), used, enlarges)
            )
        size = (rows[-1].length, columns[-1].length)
    return tuple(rows), tuple(columns)


def tensor_size(steps, size):
    return tuple(placements[-1].length for placements in plan(steps, size))


def has_fixed_size(steps):
    scaling, window = steps[-1]
    return window.kind == "pixels" if window else bool(scaling and scaling.to)


def to_manifest(steps, fill):
    """Returns the value of `input.steps`. `fill` is the red, green and blue of the padding."""
    tables = []
    for scaling, window in steps:
        table = {"resize": scaling and asdict(scaling), "window": window and asdict(window)}
        if scaling and scaling.enlarging_filter == scaling.filter:
            del table["resize"]["enlarging_filter"]
        if scaling and scaling.order == "width-first":
            del table["resize"]["order"]
        if window:
            size = {table["window"].pop("kind"): table["window"].pop("value")}
            table["window"].update(size=size, fill=fill)
            if not window.center:
                del table["window"]["center"]
            if window.end == "length":
                del table["window"]["end"]
        tables.append(table)
    return tables
