"""Finds whether a preprocessing function resizes the width or the height of an image first.

Pillow and PyTorch resize 8-bit images in one pass per axis, and round after each pass. The order of
the passes therefore changes the result. The order is either "width-first", or "by-shape" as in
Pillow 13: the height comes first if it shrinks, and loses more than twice as many pixels as the
width. See `PassOrder` in src/data/image/steps.rs.

*Steps* are the resizes, crops and padding that reproduce the function. A *placement* is what one
step does along one axis. A *level* is a pixel value from 0 to 255.
"""

import math
from dataclasses import replace

import numpy as np
from PIL import Image

from . import filters
from .steps import plan

# The filters that round between their two passes.
TWO_PASS_FILTERS = (*filters.ANTIALIASING, "box")
# Images are tried until the results of the two orders have differed in this many pixels.
DIFFERING_PIXELS_MIN = 100
IMAGES_MAX = 30
# A resize that keeps the aspect ratio shows its order only if it shrinks an image that is more than
# twice as high as wide. These (height, width) are for resizes to large sizes.
TALL_SIZES = [(1301, 601), (2101, 1001), (3301, 1601)]
# The function must agree with "by-shape" in this share of the differing pixels. A function that
# resizes floats does not round between the passes, and agrees with each order in about half.
AGREEING_SHARE_MIN = 0.8


def with_measured_order(values, steps, fill, sizes):
    """Returns `steps` with the order of passes that the preprocessing function has.

    `values` is the `Values` object that calls the function. `fill` is the level of the padding in
    each channel. `sizes` has the (height, width) of the test images to choose from.
    """
    by_shape = tuple(
        step._replace(resize=step.resize and replace(step.resize, order="by-shape"))
        for step in steps
    )
    # For each pixel in which the two orders differ, whether the function agrees with "by-shape".
    agreements = []
    for size in choose_sizes(by_shape, sizes + TALL_SIZES):
        # The range leaves room for the overshoot of a filter.
        noise = np.random.default_rng(0).integers(64, 192, size, np.uint8)
        observed = values.levels(Image.fromarray(noise).convert("RGB"))
        expected = render(noise, by_shape, round(fill[0]))
        if observed is None or observed.shape[:2] != expected.shape:
            continue
        differs = expected != render(noise, steps, round(fill[0]))
        agreements.extend(observed[differs, 0].round() == expected[differs])
        if len(agreements) >= DIFFERING_PIXELS_MIN:
            return by_shape if np.mean(agreements) >= AGREEING_SHARE_MIN else steps
    # The order hardly matters for this function, so the default order will do.
    return steps


def choose_sizes(steps, sizes):
    """Returns some of the `sizes` of which `steps` resize the height first, the best size first."""
    ranked = []
    for size in sizes:
        for step, rows, columns in zip(steps, *plan(steps, size)):
            if is_height_first(step, rows, columns):
                # A box filter that enlarges only copies pixels, which hides the order. Among the
                # other images, a smaller image is faster.
                ranked.append((rows.enlarges, math.prod(size), size))
    return [size for *_, size in sorted(ranked)[:IMAGES_MAX]]


def is_height_first(step, rows, columns):
    """Returns whether `step` has two passes, of which the first resizes the height.

    `rows` and `columns` are the step's placements for one image. image/plan.rs has the same
    rule.
    """
    has_two_passes = rows.filter in TWO_PASS_FILTERS and columns.filter in TWO_PASS_FILTERS
    if not has_two_passes or step.resize.order == "width-first":
        return False
    # A crop whose offset is not rounded is Pillow's `ImageOps.fit`. It is part of the resize, so
    # Pillow compares the image's size with the size after the crop.
    crops_in_resize = step.window and step.window.crop == "none"
    lost_rows, lost_columns = (
        axis.source - (axis.length if crops_in_resize else axis.resized) for axis in (rows, columns)
    )
    return lost_rows > 0 and lost_rows > 2 * lost_columns


def render(image, steps, fill):
    """Applies `steps` to a gray image of [height, width] levels, and rounds after each pass."""
    for step, rows, columns in zip(steps, *plan(steps, image.shape)):
        if is_height_first(step, rows, columns):
            image = run_pass(image, rows, fill)
            image = run_pass(image.T, columns, fill).T
        else:
            image = run_pass(image.T, columns, fill).T
            image = run_pass(image, rows, fill)
    return image


def run_pass(image, placement, fill):
    """Resamples the first axis of `image`, pads it with the level `fill`, and rounds halves up."""
    # `filters.apply` pads with zeros.
    resampled = filters.apply(placement, image - float(fill)) + fill
    return np.floor(resampled + 0.5).clip(0, 255)
