"""Finds what a function does with images that are not RGB. See src/image/modes.rs."""

from dataclasses import replace

import numpy as np
from PIL import Image

from .. import Refusal
from .probes import Probe

# Dividing by an alpha of one half doubles the rounding errors.
MEAN_DIFFERENCE_MAX = 1.5
NAMES = {"RGBA": "transparent", "LA": "transparent gray", "P": "palette", "L": "gray"}


def in_mode(image, mode, alpha):
    """Returns `image` with a uniform alpha. Except for RGBA, it must be gray."""
    if mode == "P":
        # The indices differ from the levels, so that a function cannot take one for the other.
        indexed = Image.fromarray(255 - np.asarray(image)[..., 0])
        indexed.putpalette([255 - index for index in range(256) for _ in "RGB"])
        if alpha < 255:
            indexed.info["transparency"] = bytes([alpha] * 256)
        return indexed
    converted = image.convert(mode)
    if mode != "L":
        converted.putalpha(alpha)
    return converted


def with_nearest(steps):
    nearest = {"filter": "nearest", "enlarging_filter": "nearest"}
    return tuple(
        step._replace(resize=step.resize and replace(step.resize, **nearest)) for step in steps
    )


class Modes:
    """The treatment of each mode, for a function whose `steps` and `fill` are known."""

    def __init__(self, values, steps, fill, side):
        self.values = values
        self.steps = steps
        self.fill = fill
        # The value of `input.modes`.
        self.treatments = {}
        # The modes that the function's caller must convert to RGB.
        self.converted = []
        # Those among them on which the function runs, with a result that dlc cannot reproduce.
        self.unmatched = []
        size = (round(1.7 * side) + 1, round(2.3 * side) + 2)
        for mode in NAMES:
            self.measure(mode, Probe(values, size, side, is_gray=mode != "RGBA"))

    def measure(self, mode, probe):
        alphas = [255] if mode == "L" else [255, 128, 0]
        observed = {
            alpha: self.values.levels(in_mode(probe.image(), mode, alpha)) for alpha in alphas
        }
        image, weight = probe.render(self.steps)
        if any(levels is None or levels.shape != image.shape for levels in observed.values()):
            self.converted.append(mode)
            return
        blending = abs(weight[..., 0] - 1)
        is_content = blending < blending.min() + 0.001
        background = np.median(observed[alphas[-1]][is_content], 0).round().clip(0, 255)

        def difference(treatment):
            expected = (self.render(probe, mode, alpha, treatment, background) for alpha in alphas)
            return max(
                abs(ours - theirs).mean() for ours, theirs in zip(expected, observed.values())
            )

        treatments = ["convert"] if mode == "L" else ["convert", "resize-first", "background"]
        best = min(treatments, key=difference)
        if difference(best) > MEAN_DIFFERENCE_MAX:
            self.reject(mode, best, difference(best))
        elif best == "background":
            color = [int(level) for level in self.values.to_rgb(background)]
            self.treatments[mode.lower()] = {"background": color}
        elif best != "convert":
            self.treatments[mode.lower()] = best

    def render(self, probe, mode, alpha, treatment, background):
        is_nearest = treatment == "resize-first" and mode == "P"
        image, weight = probe.render(with_nearest(self.steps) if is_nearest else self.steps)
        if treatment == "background":
            image = image * (alpha / 255) + weight * background * (1 - alpha / 255)
        elif treatment == "resize-first" and mode != "P" and alpha == 0:
            image = 0
        return image + (1 - weight) * self.fill

    def reject(self, mode, nearest, difference):
        """Only transparency is ever treated on purpose. The rest is code that expects RGB."""
        if mode == "RGBA":
            raise Refusal(
                "dlc cannot reproduce what the preprocessing does with transparency: the nearest "
                f"treatment, {nearest}, differs by {difference:.1f} of 255 levels. Begin it with "
                '`image.convert("RGB")`, or composite the image onto one color'
            )
        self.converted.append(mode)
        self.unmatched.append(NAMES[mode])
