"""Finds what a function does with images that are not RGB. See src/data/image/modes.rs.

The function is a model's preprocessing, whose resizes and crops (`steps`) and padding color
(`fill`) are already known. A *probe* is a synthetic image with the function's tensor for it, and
*levels* are pixel values from 0 to 255. Each mode of Pillow gets a *treatment*: `convert` to RGB
first, `resize-first` and convert afterwards, or composite onto a `background`.
"""

import io
from dataclasses import replace
from itertools import product

import numpy as np
from PIL import Image, ImageCms, features

from .. import Refusal
from .probes import Probe
from .values import run, solid

# The tolerated mean difference from the function, on the scale from 0 to 255. Dividing by an alpha
# of one half doubles the rounding errors.
MEAN_DIFFERENCE_MAX = 1.5
NAMES = {"RGBA": "transparent", "LA": "transparent gray", "P": "palette", "L": "gray"}
# (height, width) of the test images, in multiples of the tensor's shorter side. Each kind of
# padding shows at one of these sizes.
PROBE_SIZES = [(1.7, 2.3), (2.9, 1.3), (0.6, 0.7)]
# A 16-bit pixel that is nearly black by its high byte, but white by its low byte or if clipped.
SIXTEEN_BIT_VALUE = 0x08FF
# A transparent color that no function would choose as its background.
KEY_COLOR = (77, 77, 77)


def in_mode(image, mode, alpha):
    """Converts `image` to `mode` with a uniform `alpha`. It must be gray unless `mode` is RGBA."""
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
    """How a preprocessing function treats each image mode of Pillow, such as RGBA or a palette."""

    def __init__(self, values, steps, fill, side):
        self.values = values
        self.steps = steps
        self.fill = fill
        # The value of `input.modes` in the model's description.
        self.treatments = {}
        # The modes that the function's caller must convert to RGB.
        self.converted = []
        # The modes on which the function runs, but with a result that dlc cannot reproduce.
        self.unmatched = []
        # An image that is smaller than a crop before the resize would be lost in the padding.
        first = steps[0].window if not steps[0].resize else None
        extent = max(side, *first.value) if first and first.kind == "pixels" else side
        sizes = [
            (round(down * extent) + 1, round(across * extent) + 2) for down, across in PROBE_SIZES
        ]
        for mode in NAMES:
            probes = (Probe(values, size, side, is_gray=mode != "RGBA") for size in sizes)
            self.measure(mode, [probe for probe in probes if probe.observe()])
        for mode in ("RGB", "L", "P"):
            self.measure_color_key(solid(KEY_COLOR, sizes[0]).convert(mode, dither=0))
        self.measure_bilevel(sizes[0])
        self.check_sixteen_bits(sizes[0])
        self.check_color_profile(solid("red", sizes[0]))
        self.check_jpeg_file(Probe(values, (4 * side + 1, 5 * side), side).image())

    def measure(self, mode, probes):
        """Finds and records how the function treats images of the Pillow `mode`."""
        cases = list(product(probes, [255] if mode == "L" else [255, 128, 0]))
        observed = {}
        for probe, alpha in cases:
            levels = self.values.levels(in_mode(probe.image(), mode, alpha))
            if levels is not None and levels.shape == probe.observed.shape:
                observed[probe, alpha] = levels.clip(0, 255)
        if not observed:
            self.converted.append(mode)
            return
        # Estimate the background color from the most transparent image.
        probe, alpha = min(observed, key=lambda case: case[1])
        content = self.regions(probe)[0]
        background = np.median(observed[probe, alpha][content], 0).round()

        def difference(treatment):
            return max(
                abs(self.render(probe, mode, alpha, treatment, background) - levels)[region].mean()
                for (probe, alpha), levels in observed.items()
                for region in self.regions(probe)
            )

        # A function that fails on some images of a mode gets all of them converted.
        has_choice = len(observed) == len(cases) and mode != "L"
        treatments = ["convert", "resize-first", "background"] if has_choice else ["convert"]
        best = min(treatments, key=difference)
        error = difference(best)
        if best == "resize-first" and mode != "P":
            # Nodes pad with opaque pixels. Transparent padding before a resize changes only the
            # edge of the image, which `regions` leaves out, but it does so even at full alpha.
            for probe in probes:
                error = max(error, abs(observed[probe, 255] - probe.observed.clip(0, 255)).max())
        if error > MEAN_DIFFERENCE_MAX:
            self.reject(mode, best, error)
        elif len(observed) < len(cases):
            self.converted.append(mode)
        elif best == "background":
            self.treatments[mode.lower()] = self.background(background)
        elif best != "convert":
            self.treatments[mode.lower()] = best

    def measure_color_key(self, image):
        """Records how the function treats an image in which one color is marked transparent.

        Unlike an alpha channel, one transparent color survives `convert("RGB")`.
        """
        opaque = self.values.levels(image)
        image.info["transparency"] = image.getpixel((0, 0))
        keyed = self.values.levels(image)
        if keyed is None or opaque is None or keyed.shape != opaque.shape:
            return
        changed = keyed[(keyed != opaque).any(2)]
        if not changed.size or image.mode in self.converted:
            return
        treatment = self.background(np.median(changed, 0).round().clip(0, 255))
        if np.array_equal(keyed, self.values.levels(image.convert("RGBA"))):
            treatment = self.treatments.get("rgba", treatment)
        if image.mode.lower() not in self.treatments:
            self.treatments[f"{image.mode.lower()}_key"] = treatment

    def background(self, levels):
        return {"background": [int(level) for level in self.values.to_rgb(levels)]}

    def measure_bilevel(self, size):
        """Records how the function treats a 1-bit image.

        Pillow resizes such an image with the nearest pixel, which leaves no gray.
        """
        image = Image.fromarray(np.random.default_rng(0).random(size) < 0.5)
        levels = self.values.levels(image)
        converted = self.values.levels(image.convert("RGB"))
        if levels is None or converted is None or levels.shape != converted.shape:
            return
        changed = levels[abs(levels - converted) > MEAN_DIFFERENCE_MAX]
        if not changed.size:
            # Black or white may be transparent, as in a gray image.
            if isinstance(self.treatments.get("l_key"), dict):
                self.treatments["bilevel"] = self.treatments["l_key"]
        elif set(changed.round()) == {0, 255}:
            self.treatments["bilevel"] = "resize-first"
        else:
            self.unmatched.append("1-bit")

    def regions(self, probe):
        """Returns separate masks of content and padding, so that neither dilutes an error."""
        weight = probe.render(self.steps)[1][..., 0]
        # The weight is 1 in the image and 0 in the padding. Pixels that mix both are left out.
        blending = abs(weight - 1)
        masks = [blending < blending.min() + 0.001, weight == 0]
        return [mask for mask in masks if mask.any()]

    def render(self, probe, mode, alpha, treatment, background):
        """Returns the pixel values that the function would produce if it applied `treatment`."""
        is_nearest = treatment == "resize-first" and mode == "P"
        image, weight = probe.render(with_nearest(self.steps) if is_nearest else self.steps)
        if treatment == "background":
            image = image * (alpha / 255) + weight * background * (1 - alpha / 255)
        elif treatment == "resize-first" and mode != "P" and alpha == 0:
            # Pillow resizes with premultiplied alpha, which turns transparent pixels black.
            image = 0
        return np.clip(image + (1 - weight) * self.fill, 0, 255)

    def check_sixteen_bits(self, size):
        """Raises `Refusal` if the function scales a 16-bit image differently from dlc.

        Code that is not meant for such an image fails on it, or makes it white.
        """
        levels = self.values.levels(Image.fromarray(np.full(size, SIXTEEN_BIT_VALUE, np.uint16)))
        black, white = (self.values.levels(solid(color, size)) for color in ("black", "white"))
        if levels is None or black is None or levels.shape != black.shape:
            return
        content = levels[(black < 1) & (white > 254)]
        level = np.median(content) if content.size else 255
        if level < 250 and abs(level - SIXTEEN_BIT_VALUE / 257) > MEAN_DIFFERENCE_MAX:
            raise Refusal(
                "the preprocessing scales 16-bit images in its own way, but dlc keeps their high "
                "bytes: convert those files to 8 bits, and remove that step"
            )

    def check_color_profile(self, image):
        """Raises `Refusal` if the function applies ICC profiles.

        The test profile swaps red and blue.
        """
        if not features.check("littlecms2"):
            return
        plain = self.values.levels(image)
        profile = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
        parts = (part.replace(b"bXYZ", b"rXYZ") for part in profile.split(b"rXYZ"))
        image.info["icc_profile"] = b"bXYZ".join(parts)
        if not np.array_equal(self.values.levels(image), plain):
            raise Refusal(
                "the preprocessing applies an image's color profile, but dlc ignores profiles: "
                "convert those files to sRGB, and remove that step"
            )

    def check_jpeg_file(self, image):
        """Raises `Refusal` if a JPEG file and its decoded pixels give different tensors."""
        file = io.BytesIO()
        image.save(file, "JPEG")
        of_pixels = self.values.levels(Image.open(file).copy())
        try:
            of_file = self.values.to_levels(run(self.values.function, Image.open(file))[0])
        except Exception:
            return
        if not np.array_equal(of_file, of_pixels):
            raise Refusal(
                "the preprocessing gives a JPEG file another tensor than its pixels, as after "
                "`image.draft`: remove that step. dlc decodes large files at a reduced size itself"
            )

    def reject(self, mode, nearest, difference):
        """Handles a mode whose treatment dlc cannot reproduce.

        RGBA raises `Refusal`, because a function may treat transparency on purpose. Other modes are
        converted to RGB, because a difference there comes from code that expects RGB.
        """
        if mode == "RGBA":
            raise Refusal(
                "dlc cannot reproduce what the preprocessing does with transparency: the nearest "
                f"treatment, {nearest}, differs by {difference:.1f} of 255 levels. Begin it with "
                '`image.convert("RGB")`, or composite the image onto one color'
            )
        self.converted.append(mode)
        self.unmatched.append(NAMES[mode])
