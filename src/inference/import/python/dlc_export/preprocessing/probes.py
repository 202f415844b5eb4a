"""Synthetic images (probes), on which candidate steps are compared with the user's function.

Each image is the sum of a signal along its rows and one along its columns. Resampling is linear and
separable, so its result follows from two one-dimensional signals. That makes trying a candidate
hundreds of times cheaper than resizing an image.

The function is a model's preprocessing. *Steps* are the resizes, crops and padding with which dlc
tries to reproduce it, and `fill` is the padding's color. A *placement* is what one step does along
one axis. A *level* is a pixel value from 0 to 255.
"""

from typing import NamedTuple

import numpy as np
from PIL import Image

from . import filters
from .steps import plan

# Libraries round at different stages. A difference counts as rounding if it is within one of these
# limits, each (mean, largest) in 8-bit levels. The second is for Pillow's box filter. Each of its
# two passes rounds halves up, which adds 0.25 on average and 0.5 at most. The mean of a small
# tensor scatters around the sum, and float16 adds up to 0.125.
ROUNDING_LIMITS = [(0.45, 4), (0.6, 1.13)]
# The penalty, in 8-bit levels, for candidate steps whose result has the wrong height or width.
WRONG_SIZE = 100


class Difference(NamedTuple):
    """The mean and the largest absolute difference between two tensors, in 8-bit levels."""

    mean: float
    largest: float

    @property
    def is_rounding(self):
        return any(
            self.mean <= mean and self.largest <= largest for mean, largest in ROUNDING_LIMITS
        )


def draw_signal(length, cell, channels, random):
    """Returns noise of shape [length, channels], with values from -44 to 44.

    The noise varies at three scales: one pixel, `cell` pixels, and a quarter of `length`. The
    coarse scales give a nearly right candidate a smaller error than a wrong one. The range leaves
    room for the overshoot of a filter, which would otherwise be clipped.
    """

    def octave(cell, amplitude):
        knots = random.uniform(-amplitude, amplitude, (channels, int(length / cell) + 2))
        positions = np.arange(length) / cell
        return np.transpose([np.interp(positions, range(len(row)), row) for row in knots])

    return np.round(octave(1, 16) + octave(max(cell, 1), 16) + octave(max(length / 4, 1), 12))


def with_margins(signals, level):
    """Returns the two signals of an image that fades into solid margins of pixel value `level`.

    Black margins (0) are on the left and right. Any others are at the top and bottom.
    """
    axis = 0 if level else 1
    signal = signals[axis]
    # The bars differ in width, because a central crop would hide the trimming of equal bars.
    distance = 0.5 - abs(np.linspace(-0.6, 0.4, len(signal)))[:, None]
    faded = np.round(level + (2 * signal - level) * np.clip(5 * distance - 0.8, 0, 1) ** 2)
    return [faded if index == axis else 0 * signals[index] for index in (0, 1)]


class Probe:
    """A synthetic test image for a preprocessing function.

    `values` is the `Values` object that wraps the function. `size` is the image's (height, width),
    and `side` is the approximate side of the function's result, in pixels. `level` is the mean
    pixel value, and `margin` is the pixel value of solid margins, if any.
    """

    def __init__(self, values, size, side, *, is_gray=False, level=128, contrast=1, margin=None):
        random = np.random.default_rng(size)
        signals = [
            draw_signal(length, min(size) / side, 1 if is_gray else 3, random) for length in size
        ]
        signals = [np.round(signal * contrast + level / 2) * np.ones(3) for signal in signals]
        if margin is not None:
            signals = with_margins(signals, margin)
        self.size = size
        self.values = values
        self.colors = [signal.astype(np.uint8) for signal in signals]
        # `mixing` converts RGB to the tensor's channels. An extra channel of ones tracks how much
        # of each resampled pixel comes from the image, and not from padding.
        self.signals = [np.c_[signal @ values.mixing.T, np.ones(len(signal))] for signal in signals]
        self.resampled = {}
        self.differences = {}

    def image(self):
        return Image.fromarray(self.colors[0][:, None] + self.colors[1])

    def observe(self):
        """Records the function's tensor for this image. Returns False if the function fails."""
        self.observed = self.values.levels(self.image())
        if self.observed is None:
            return False
        # The search looks at the rows and columns that vary most, which are not all padding.
        self.lines = [np.argsort(self.observed[..., 0].std(axis))[-2:] for axis in (1, 0)]
        return True

    def resample(self, axis, placements):
        if (axis, placements) not in self.resampled:
            signal = self.signals[axis]
            for placement in placements:
                signal = filters.apply(placement, signal)
            self.resampled[axis, placements] = signal.astype(np.float32)
        return self.resampled[axis, placements]

    def signals_after(self, steps, rows, columns):
        placements = plan(steps, self.size)
        return self.resample(0, placements[0])[rows, None], self.resample(1, placements[1])[
            None, columns
        ]

    def render(self, steps, rows=slice(None), columns=slice(None)):
        """Returns what `steps` make of the image, with black padding, and each pixel's weight.

        The weight is 1 within the image, and 0 in the padding.
        """
        down, across = self.signals_after(steps, rows, columns)
        image = down[..., :-1] * across[..., -1:] + down[..., -1:] * across[..., :-1]
        return image, down[..., -1:] * across[..., -1:]

    def errors(self, steps, fill, rows=slice(None), columns=slice(None)):
        image, weight = self.render(steps, rows, columns)
        expected = image + (1 - weight) * fill
        errors = abs(expected.clip(0, 255) - self.observed[rows][:, columns].clip(0, 255))
        # At the edge of white or black padding, Pillow also clips between its two passes. So errors
        # count much less where a pixel mixes image and padding.
        weights = (signal[..., -1:] for signal in self.signals_after(steps, rows, columns))
        down, across = (abs(weight - weight.round()) > 0.002 for weight in weights)
        return np.where(down | across, errors / 16, errors).ravel()

    def size_difference(self, placements):
        """Returns 0 if `placements` give the observed size, and otherwise a large `Difference`."""
        pairs = zip(placements, self.observed.shape)
        pixels = sum(abs(axis[-1].length - length) for axis, length in pairs)
        return pixels and Difference(WRONG_SIZE + pixels, WRONG_SIZE)

    def estimate(self, steps, fill):
        """Returns how `steps` differ from the preprocessing function on a few rows and columns."""
        placements = plan(steps, self.size)
        if placements not in self.differences:
            difference = self.size_difference(placements)
            if not difference:
                along_rows = self.errors(steps, fill, rows=self.lines[0])
                errors = np.r_[along_rows, self.errors(steps, fill, columns=self.lines[1])]
                difference = Difference(errors.mean(), errors.max())
            self.differences[placements] = difference
        return self.differences[placements]

    def compare(self, steps, fill):
        """Returns how `steps` differ from the preprocessing function on the whole tensor."""
        if difference := self.size_difference(plan(steps, self.size)):
            return difference
        errors = self.errors(steps, fill)
        return Difference(errors.mean(), errors.max())
