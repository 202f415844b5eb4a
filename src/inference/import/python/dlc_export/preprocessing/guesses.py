"""Estimates the scale and the padding of a function, and lists the steps that may explain them.

The function is a model's preprocessing, which is treated as a black box. A *step* is a resize
(`Scaling`) followed by a crop or padding (`Window`). `values.levels(image)` calls the function, and
converts its tensor back to *levels*, which are pixel values from 0 to 255. `side` is about the
length of that tensor's shorter side. search.py refines the guesses.
"""

import math
from dataclasses import replace
from functools import reduce
from itertools import product

import numpy as np
from PIL import Image

from .steps import Scaling, Step, Window
from .values import solid

SIDE_MAX = 4096
# Beyond this aspect ratio, a limit of the longer side is not looked for.
ASPECT_MAX = 12
# The ways to resize the shorter side unless the longer side would exceed a limit.
LIMITED_FORMULAS = ["exact", "twice", "detr"]
# The ways to bring a side to a multiple of a stride. The second is Mask2Former's, the third DPT's.
STRIDE_RULES = [
    {},
    {"multiple_rounding": "up"},
    {"multiple_rounding": "even", "rounding": "none", "formula": "scale"},
]


def measure_fill(values, side):
    """Returns the padding's value from 0 to 255 in each channel. Black if no padding shows."""
    # Try wide, tall and small images. Padding is what stays the same for black and for white.
    for aspects in [(0.7, 3.1), (3.1, 0.7), (0.2, 0.3), (1.9, 2.6), (1.3, 3.7), (2.1, 2.9)]:
        size = tuple(math.ceil(side * aspect) for aspect in aspects)
        black, white = (values.levels(solid(color, size)) for color in ("black", "white"))
        if black is None or white is None or black.shape != white.shape:
            continue
        is_padding = abs(white - black).max(2) < 0.1
        if is_padding.any():
            fill = np.median(black[is_padding], 0).astype(float)
            # Snap to whole levels, because half precision has errors of a twentieth of a level.
            # Adding 0.0 turns -0.0 into 0.0.
            return np.where(abs(fill - fill.round()) < 0.07, fill.round(), fill.round(3)) + 0.0
    return np.zeros(values.channels)


def measure_resized(values, size, axis):
    """Returns the length to which one axis of an image is resized, if it were not cropped.

    A black-to-white gradient of `size` (height, width) is preprocessed, and its slope in the tensor
    shows that length, to about a pixel. Returns the original length if the measurement fails.
    """
    ramp = np.round((np.arange(size[axis]) + 0.5) * (255 / size[axis])).astype(np.uint8)
    pixels = np.broadcast_to(ramp[:, None] if axis == 0 else ramp, size)
    images = [
        solid("black", size),
        solid("white", size),
        Image.fromarray(pixels.copy()).convert("RGB"),
    ]
    black, white, levels = (values.levels(image) for image in images)
    if any(tensor is None or tensor.shape != black.shape for tensor in (black, white, levels)):
        return size[axis]
    # Pixels of the image differ by 255 between white and black, and padding does not. Measure along
    # the line that has the most such pixels.
    response = (white - black)[..., 0].swapaxes(0, axis)
    line = (abs(response - 255) < 2).sum(0).argmax()
    positions = np.flatnonzero(abs(response[:, line] - 255) < 2)
    # A filter bends the ramp near an edge.
    positions = positions[2:-2] if len(positions) > 7 else positions
    if len(positions) < 2:
        return size[axis]
    slope = np.polyfit(positions, levels[..., 0].swapaxes(0, axis)[positions, line], 1)[0]
    return 255 / max(abs(slope), 255 / SIDE_MAX)


def whole(lengths, tensor):
    """Rounds an estimated size. Snaps it to the tensor's size or to a square if either is close."""
    if np.allclose(lengths, tensor, rtol=0, atol=0.8):
        return tensor
    if abs(lengths[0] - lengths[1]) < 1.5 + 0.01 * lengths[0]:
        lengths = [sum(lengths) / 2] * 2
    return tuple(min(max(round(length), 1), SIDE_MAX) for length in lengths)


def guesses(values, side, tensor_sizes):
    """Returns candidate sequences of resizes and crops, with default roundings and filters.

    `tensor_sizes` are the sizes that the preprocessing has given various images.
    """
    base = min(max(2 * side, 600), 1400)
    tensor = tensor_sizes[0]
    square = [measure_resized(values, (base, base), axis) for axis in (0, 1)]
    wide = [measure_resized(values, (base, 3 * base), axis) for axis in (0, 1)]
    tall = [measure_resized(values, (3 * base, base), axis) for axis in (0, 1)]
    limit = measure_resized(values, (400, ASPECT_MAX * 400), 1)
    stretch = Scaling(to=whole(square, tensor))
    scalings = [
        Scaling(cover=whole([wide[0], tall[1]], tensor)),
        Scaling(within=whole([tall[0], wide[1]], tensor)),
        None,
    ]
    # A very wide image has come out shorter than its aspect ratio implies, so its side is limited.
    if limit < 0.9 * ASPECT_MAX * np.mean(square):
        cover, within = ((min(round(side), SIDE_MAX),) * 2 for side in (np.mean(square), limit))
        # Each formula is a guess of its own. Rounding the size to a multiple of a stride hides
        # their differences, so the search could not find them by changing one setting at a time.
        scalings += [Scaling(cover=cover, within=within, formula=name) for name in LIMITED_FORMULAS]
    if len(set(tensor_sizes)) > 1:
        return variable_guesses([*scalings, Scaling(closest=scalings[0].cover)], tensor_sizes)
    window = Window("pixels", tensor)
    after = None if stretch.to == tensor else window
    # The fraction of each side of a square image that the tensor shows. Above 1 means padding.
    fractions = np.clip(np.divide(tensor, square), 0.01, 4)
    fit = Step(Scaling(cover=tensor, rounding="none"), replace(window, crop="none"))
    # The candidates for a crop or padding that precedes the resize.
    before = [Window("pixels", whole(fractions * base, tensor))]
    # A fraction near 1 would only imitate one of the other guesses.
    if abs((fraction := round(float(fractions.mean()), 3)) - 1) > 0.015:
        before += [Window(kind, fraction) for kind in ("shorter", "longer", "each")]
    plain = Step(Scaling(to=tensor))
    stretches = dict.fromkeys([plain, Step(stretch, after)])
    squares = [Step(None, Window(kind, 1.0)) for kind in ("shorter", "longer")]
    return [
        *((step,) for step in stretches),
        *((Step(scaling, window),) for scaling in scalings),
        (fit,),
        *product(squares, stretches),
        *((Step(None, first), plain) for first in before),
    ]


def variable_guesses(scalings, tensor_sizes):
    """Returns the candidates for a preprocessing whose output size depends on the image."""
    steps = [Step(scaling) for scaling in scalings]
    # The few sizes so far may have a common factor by chance.
    common = reduce(math.gcd, [side for size in tensor_sizes for side in size])
    strides = [common // factor for factor in (1, 2, 3) if common % factor == 0]
    for stride in (stride for stride in strides if stride > 1):
        steps += [Step(scaling, Window("multiple_of", stride)) for scaling in scalings]
        steps += [
            Step(replace(scaling, multiple_of=stride, **rule))
            for rule in STRIDE_RULES
            for scaling in scalings
            if scaling
        ]
    return [(step,) for step in steps]
