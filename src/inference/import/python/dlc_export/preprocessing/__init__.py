"""Measures a preprocessing function by calling it on synthetic images. The function is opaque.

| module | finds or defines |
|---|---|
| `values` | the axes, the channels and the scale of the tensor, from solid colors |
| `steps`, `filters` | the family of geometries that nodes can reproduce |
| `guesses` | candidate geometries, from the function's results for gradients |
| `probes`, `search` | the exact roundings and filters, from noise of many sizes |
| `order` | whether the width or the height is resized first |
| `modes` | the treatment of transparency and palettes |
| `obstacles` | the reason why a function is outside of the family |
| `summary` | the result in words |

A *probe* is a synthetic image together with the function's tensor for it. A *level* is a pixel
value on the scale from 0 to 255. The package needs only NumPy and Pillow.
"""

import math

import numpy as np
from PIL import Image

from .. import Refusal
from . import obstacles, summary
from .guesses import SIDE_MAX
from .modes import Modes
from .order import with_measured_order
from .search import Search
from .steps import has_fixed_size, plan, tensor_size, to_manifest
from .values import Values, call, solid

# The maximum area (height times width) of an input tensor, as in src/data/image/input_spec.rs.
PIXELS_MAX = 2 << 20
# If a function does not limit the longer side, dlc accepts images up to this aspect ratio.
UNLIMITED_ASPECT = 8
# If a function does not resize at all, dlc accepts images up to the area of this height and width.
UNLIMITED_SIZE = (1024, 2048)
# A refusal prints the nearest settings only if the mean difference, in 8-bit levels, is within
# these limits for the median probe and for the worst probe. Unrelated probes differ by about 20.
NEAR_MEDIAN = 5
NEAR_WORST = 15
# The size of a tensor is near if no side differs by more pixels than this.
NEAR_PIXELS = 2


class Preprocessing:
    """A function from a Pillow image to a tensor, and the settings that reproduce it.

    Raises:
        Refusal: The function is random, or has a step that nodes cannot reproduce.
    """

    def __init__(self, function):
        try:
            self.values = Values(function)
        except Exception as error:
            # A function that adapts to the content often fails on solid colors.
            if obstacle := obstacles.find(function):
                raise Refusal(obstacle) from error
            if isinstance(error, Refusal):
                raise
            reason = f"{type(error).__name__}: {error}"
            raise Refusal(
                f"the preprocessing fails on an RGB image of Pillow ({reason}): if it takes "
                "something else, wrap it: `lambda image: transform(image=numpy.asarray(image))`"
            ) from error
        # The tensor's shorter side sets the sizes of the synthetic images.
        side = min(min(self.values.levels(solid("gray")).shape[:2]), SIDE_MAX // 4)
        search = Search(self.values, side)
        if not search.probes:
            raise Refusal("the preprocessing fails on most sizes of images: give it a resize")
        self.steps, difference, probe = search.run()
        plans = [plan(self.steps, size) for size in search.tried]
        self.pads = any(
            placement.length > placement.resized
            or placement.content() != slice(0, placement.length)
            for rows, columns in plans
            for placement in rows + columns
        )
        self.fill = [float(level) for level in self.values.to_rgb(search.fill)]
        self.summary = summary.describe(self.steps, self.fill if self.pads else None, self.values)
        self.check(search, difference, probe)
        self.steps = with_measured_order(self.values, self.steps, search.fill, search.sizes)
        self.has_fixed_size = has_fixed_size(self.steps)
        self.size = self.largest_size(search.sizes)
        self.modes = Modes(self.values, self.steps, search.fill, side)
        self.summary += ", " + summary.describe_modes(self.modes)
        overshoots = self.overshoots(side)
        if overshoots:
            self.summary += ", and sharp edges clipped at black and white, which Python exceeds"
        # The user must learn of any difference from Python, which only the full summary names.
        self.brief = self.summary
        if not overshoots and not self.modes.unmatched:
            self.brief = summary.describe_briefly(self.steps, self.fill if self.pads else None)

    def check(self, search, difference, probe):
        """Raises `Refusal` if the function is random, or differs by more than rounding."""
        for _ in range(obstacles.RANDOMNESS_CALLS):
            if not np.array_equal(self.values.levels(probe.image()), probe.observed):
                raise Refusal(obstacles.RANDOM)
        if difference.is_rounding:
            return
        if obstacle := obstacles.find(self.values.function, self.values):
            raise Refusal(obstacle)
        advice = (
            "or move it into the model if it follows the resize. A resize needs a size in pixels "
            "instead of a factor such as `fx`, and no `align_corners`"
        )
        if not self.is_near(search):
            raise Refusal(
                "dlc cannot reproduce the preprocessing with a resize, a crop, constant padding "
                f"and a fixed normalization. Remove any other step, {advice}"
            )
        ours = summary.pixels(tensor_size(self.steps, probe.size))
        theirs = summary.pixels(probe.observed.shape)
        mean, largest = difference
        amount = f"differs by {mean:.2f} of 255 levels, and by up to {largest:.0f},"
        if ours != theirs:
            amount = f"gives {ours} pixels instead of {theirs}"
        raise Refusal(
            f"dlc cannot reproduce the preprocessing. The nearest settings are: {self.summary}. "
            f"That {amount} for an image of {summary.pixels(probe.size)}. Remove the step that "
            f"these settings lack, {advice}"
        )

    def is_near(self, search):
        """Returns whether the best steps found are near enough to be worth naming in the error."""
        means = []
        for probe in search.probes:
            excess = np.subtract(tensor_size(self.steps, probe.size), probe.observed.shape[:2])
            if abs(excess).max() > NEAR_PIXELS:
                return False
            if not excess.any():
                means.append(probe.compare(self.steps, search.fill).mean)
        return bool(means) and np.median(means) <= NEAR_MEDIAN and max(means) <= NEAR_WORST

    def overshoots(self, side):
        """Returns whether the function gives sharp edges values beyond black or white.

        A cubic filter on floats can do that. Nodes resize 8-bit pixels, and so clip such values.
        """
        stripes = np.uint8(np.arange(2 * side + 7) // 9 % 2 * 255)
        levels = self.values.levels(
            Image.fromarray(np.tile(stripes, (len(stripes), 1))).convert("RGB")
        )
        # Black and white are 127.5 from the middle. Allow for rounding, and for the padding.
        return levels is not None and abs(levels - 127.5).max() > max(
            130, *abs(np.array(self.fill) - 127)
        )

    def largest_size(self, sizes):
        """Returns the largest tensor's (height, width), shorter side first if the size varies."""
        scaling = self.steps[-1].resize
        if not self.has_fixed_size and not scaling:
            return UNLIMITED_SIZE
        size = tensor_size(self.steps, (1, 1))
        if not self.has_fixed_size:
            extremes = [(SIDE_MAX, SIDE_MAX), (SIDE_MAX, SIDE_MAX * UNLIMITED_ASPECT)]
            sizes = [size for size in sizes if max(size) <= UNLIMITED_ASPECT * min(size)] + extremes
            tensors = np.sort([tensor_size(self.steps, size) for size in sizes])
            size = tuple(tensors.max(0).tolist())
            if not scaling.within:
                # The resize does not bound the longer side. Cap it at dlc's limits, and round it
                # down to the common divisor of all sides, which the model may require.
                stride = math.gcd(*tensors.ravel().tolist())
                longest = min(size[1], SIDE_MAX, PIXELS_MAX // size[0]) // stride * stride
                size = (size[0], max(longest, size[0]))
        if size[0] * size[1] > PIXELS_MAX or max(size) > SIDE_MAX:
            raise Refusal(
                f"the preprocessing makes tensors of {summary.pixels(size)} pixels, but the limit "
                f"is 2 megapixels and {SIDE_MAX} per side: choose a smaller size"
            )
        return size

    def takes(self, image):
        """Returns whether both the function and dlc have a tensor for an image of this size."""
        fits = math.prod(tensor_size(self.steps, image.size[::-1])) <= math.prod(self.size)
        return fits and self.values.levels(self.convert(image)) is not None

    def __call__(self, image):
        """Returns the function's own array without a batch axis, and its pixel mask or None."""
        return call(self.values.function, self.convert(image))

    def convert(self, image):
        """Converts an image to RGB if the function cannot take its mode, as a loader would."""
        return image.convert("RGB") if image.mode in self.modes.converted else image

    def to_description(self):
        """Returns the preprocessing's fields of description.json."""
        mean, std = self.values.statistics()
        settings = {
            "channels": self.values.channels,
            "height": self.size[0],
            "width": self.size[1],
            "bgr": self.values.is_bgr,
            "gray": self.values.gray,
            "modes": self.modes.treatments,
            "steps": to_manifest(self.steps, self.fill),
        }
        words = {"summary": self.summary, "brief": self.brief}
        return {"input": settings, "mean": mean, "std": std, **words}
