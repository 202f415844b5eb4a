"""Finds out why no settings reproduce a function, by experiments on synthetic images.

The experiments only explain a refusal, and never cause it. They compare the function's arrays with
each other, because the measured scale is meaningless if each image is normalized by itself.

The function is a model's preprocessing, and a *refusal* is the error that tells the user that dlc
cannot reproduce it. `values` knows the axes and the scale of the function's tensors. A *level* is a
pixel value from 0 to 255, and a *plane* is a channel. The thresholds are heuristics.
"""

import math
from contextlib import suppress

import numpy as np
from PIL import Image

from .values import call, solid

SIDE = 256
# A square, a wide and a tall image. The shorter side is no multiple of a usual stride.
SIZES = [(SIDE, SIDE), (139, SIDE), (SIDE, 139)]
RANDOMNESS_CALLS = 16
# The relative noise threshold. Smaller differences may come from rounding, or from a filter's tail.
TOLERANCE = 0.015
# No resampling filter spreads an edge over this many pixels of the tensor.
FILTER_WIDTH = 7
DEPENDS = "A pixel's value depends on the rest of the image"
REMOVE = "Remove that step, or move it into the model"
RANDOM = "the preprocessing is random: use the one for evaluation"


class Inconclusive(Exception):
    """The function gives an experiment no arrays that can be compared."""


def find(function, values=None):
    """Returns a message that names the step that dlc cannot reproduce, or None if none shows.

    Without `values`, only the experiments that need not know the tensor's axes run.
    """
    with suppress(Inconclusive):
        first, *repeats = observe(function, [texture(120, 40)] * RANDOMNESS_CALLS)
        if any(not np.array_equal(first, repeat) for repeat in repeats):
            return RANDOM
    # Each experiment assumes that the earlier experiments have found nothing.
    experiments = [(find_trimming, function), (find_statistics, function)]
    if values:
        for experiment in (find_curve, find_local_contrast, find_color_space, find_geometry):
            experiments.append((experiment, values))
    for experiment, subject in experiments:
        with suppress(Inconclusive):
            if obstacle := experiment(subject):
                return f"dlc cannot reproduce the preprocessing. {obstacle}"
    return None


def observe(function, images):
    """Returns the function's array for each image, which may be given as an array of levels."""
    arrays = []
    for image in images:
        if isinstance(image, np.ndarray):
            image = Image.fromarray(np.uint8(image.round())).convert("RGB")
        try:
            array = np.float32(call(function, image)[0])
        except Exception as error:
            raise Inconclusive from error
        if not np.isfinite(array).all() or (arrays and array.shape != arrays[0].shape):
            raise Inconclusive
        arrays.append(array)
    return arrays


def observe_planes(values, images):
    """Returns the function's array for each image, as [height, width, planes]."""
    arrays = observe(values.function, images)
    try:
        return [values.to_planes(array) for array in arrays]
    except ValueError as error:
        raise Inconclusive from error


def texture(level, amplitude):
    """Returns gray noise as [SIDE, SIDE, 3], which is coarse enough to survive a resize."""
    knots = np.random.default_rng(0).uniform(level - amplitude, level + amplitude, (24, 24))
    image = Image.fromarray(np.uint8(knots)).resize((SIDE, SIDE), Image.Resampling.BILINEAR)
    return np.float32(image.convert("RGB"))


def painted(pixels, region, color):
    pixels = pixels.copy()
    pixels[region] = color
    return pixels


def changed(before, after):
    """Returns which elements differ by more than rounding."""
    change = abs(after - before)
    return change > TOLERANCE * change.max()


def find_trimming(function):
    """Returns an explanation if the function crops to the content, or else None.

    The experiment moves an object on a plain background. Only such a crop hides the move.
    """
    content = texture(128, 60)[:128, :128]
    for level in (0, 255):
        background = np.full((SIDE, SIDE, 3), level, np.float32)
        images = [
            painted(background, np.s_[40:168, 48:176], content),
            painted(background, np.s_[80:208, 72:200], content),
            painted(background, np.s_[40:168, 48:176], content[::-1]),
        ]
        original, moved, other = observe(function, images)
        if abs(moved - original).mean() < 0.1 * abs(other - original).mean():
            return (
                f"{DEPENDS}: the function trims borders, or otherwise crops to the content. "
                "Use a fixed crop, or crop the files beforehand"
            )
    return None


def depends_on_far_pixels(function, color):
    """Returns whether the tensor's values depend on distant pixels of the image.

    Paints two opposite quadrants in turn. With a filter, only the center responds to both.
    """
    half = SIDE // 2
    quadrants = [np.s_[:half, :half], np.s_[half:, half:]]
    for pixels in (texture(120, 40), texture(30, 20)):
        images = [painted(pixels, quadrant, color) for quadrant in quadrants]
        original, first, second = observe(function, [pixels, *images])
        if original.size < 3 * FILTER_WIDTH**2:
            raise Inconclusive
        first = changed(original, first)
        second = changed(original, second)
        if (first & second).sum() > 0.6 * (first | second).sum():
            return True
    return False


def find_statistics(function):
    """Returns an explanation if the function uses statistics of the whole image, or else None."""
    if depends_on_far_pixels(function, 250) or depends_on_far_pixels(function, 5):
        with suppress(Inconclusive):
            if step := name_normalization(function):
                return (
                    f"{DEPENDS}: the function probably {step}. Divide by 255 or use other "
                    "constants instead, or move that step into the model"
                )
        return f"{DEPENDS}, as in histogram equalization or a change of contrast. {REMOVE}"
    if depends_on_far_pixels(function, (250, 60, 5)):
        return f"{DEPENDS}, as in an automatic white balance. {REMOVE}"
    return None


def bands(dark, middle, bright):
    """Returns three vertical bands, with slopes between them on which no filter overshoots."""
    row = np.interp(
        np.arange(SIDE) / SIDE, [0.32, 0.44, 0.56, 0.68], [dark, middle, middle, bright]
    )
    return np.tile(row.round(), (SIDE, 1))


def name_normalization(function):
    """Returns a phrase that describes the function's per-image normalization, or None if unknown.

    Tests whether the output is invariant to scaling and to shifting the pixel values.
    """
    pixels = bands(30, 55, 120)
    images = [pixels, 2 * pixels, pixels + 100, bands(30, 95, 120), pixels[:, ::-1]]
    original, *others = observe(function, images)
    scaled, shifted, other_middle, mirrored = (abs(other - original) for other in others)
    limit = TOLERANCE * mirrored.max()
    if other_middle.max() <= 10 * limit:
        # Only the order of the levels counts, as in histogram equalization.
        return None
    undoes_scale = scaled.mean() < limit
    undoes_shift = shifted.mean() < limit
    # The outer bands keep their values if only the darkest and the brightest pixel count.
    uses_extremes = np.quantile(other_middle[mirrored > mirrored.max() / 2], 0.6) < limit
    if undoes_scale and undoes_shift:
        if uses_extremes:
            return "stretches the contrast between the image's own minimum and maximum"
        return "standardizes the image with its own mean and standard deviation"
    if undoes_scale:
        if uses_extremes:
            return "divides by the image's maximum, which is its brightest pixel"
        return "divides by the image's own mean, standard deviation or norm"
    if undoes_shift:
        return f"subtracts the image's own {'minimum or maximum' if uses_extremes else 'mean'}"
    return None


def is_linear_in_gray(values):
    grays = observe_planes(values, [solid((level,) * 3, SIZES[0]) for level in range(0, 256, 17)])
    line = np.linspace(grays[0], grays[-1], len(grays))
    ranges = np.ptp(grays, axis=0)
    is_curved = abs(line - grays).max(0) > TOLERANCE / 2 * ranges.max()
    # A filter's overshoot is clipped along the edge of any padding, which does not count.
    return is_curved.sum() <= 0.3 * np.count_nonzero(ranges)


def find_curve(values):
    """Returns an explanation if the function maps pixel values nonlinearly, or else None."""
    if is_linear_in_gray(values):
        return None
    # If each pixel is mapped by itself, a texture stays between its darkest and brightest gray.
    for level in (60, 190):
        images = [texture(level, 10), texture(level - 12, 0), texture(level + 12, 0)]
        textured, *limits = observe_planes(values, images)
        is_between = (np.minimum(*limits) <= textured) & (textured <= np.maximum(*limits))
        if is_between.mean() < 0.99:
            return None
    return (
        "The function maps pixel values nonlinearly, as with a gamma, a threshold, clipping or "
        f"another color space, but dlc can only scale and shift them. {REMOVE}"
    )


def find_local_contrast(values):
    """Returns an explanation if the function adapts the contrast locally, or else None.

    Looks for a wide band that responds to both sides of the image, and not as a blur does.
    """
    pixels = texture(120, 40)
    # This column lies within a tile of the usual grids of CLAHE.
    edge = SIDE * 9 // 16
    sides = [np.s_[:, :edge], np.s_[:, edge:]]
    images = [painted(pixels, side, pixels[side] + 60) for side in sides]
    original, left, right = observe_planes(values, [pixels, *images])
    band = changed(original, left) & changed(original, right)
    width = (band.mean((0, 2)) > 0.5).sum()
    if width < max(FILTER_WIDTH, band.shape[1] / 16):
        return None
    # A blur brightens the whole band, whereas a brighter neighborhood makes CLAHE darken a pixel.
    is_opposite = (left - original) * (right - original) < 0
    if is_opposite[band].mean() < 0.5:
        return None
    return (
        f"{DEPENDS}: the function adapts the contrast to each region, as in CLAHE (adaptive "
        f"histogram equalization) or the subtraction of a local mean. {REMOVE}"
    )


def find_color_space(values):
    """Returns an explanation if the function mixes the channels in an unsupported way, or None."""
    colors = [(200, 90, 40), (60, 180, 110), (100, 50, 210)]
    images = [solid(color, SIZES[0]) for color in ("black", "white", *colors)]
    black, white, *tensors = observe_planes(values, images)
    span = white - black
    if not span.any() or not is_linear_in_gray(values):
        return None
    for color, tensor in zip(colors, tensors):
        expected = black + span * (values.mixing @ color) / 255
        if (abs(tensor - expected) > TOLERANCE * abs(span).max()).mean() > 0.2:
            return (
                "The function mixes the channels, as with another color space or a change of "
                f"saturation, but dlc can only produce RGB, BGR or a usual gray. {REMOVE}"
            )
    return None


def trace_ramp(values, size, axis):
    """Runs the function on a gradient from black to white along `axis`, to see where pixels move.

    Returns the tensor's center lines along and across `axis`, without constant padding. Each value,
    from 0 to 1, is the position along `axis` in the image from which that pixel comes.
    """
    ramp = np.indices(size)[axis] * (255 / (size[axis] - 1))
    tensors = observe_planes(values, [solid("black", size), solid("white", size), ramp])
    black, white, tensor = (planes[..., 0].swapaxes(0, axis) for planes in tensors)
    span = white - black
    lines = []
    for line in (np.s_[:, span.shape[1] // 2], np.s_[len(span) // 2]):
        is_content = abs(span[line]) > 0.8 * abs(span).max()
        if is_content.sum() < 4:
            raise Inconclusive
        lines.append((tensor - black)[line][is_content] / span[line][is_content])
    return lines


def rises(line):
    largest_drop = (np.maximum.accumulate(line) - line).max()
    return largest_drop < TOLERANCE and line[-1] - line[0] > 3 * TOLERANCE


def has_flat_end(line):
    length = max(math.ceil(len(line) / 10), 3)
    return min(np.ptp(line[:length]), np.ptp(line[-length:])) < 0.005 * np.ptp(line)


def find_geometry(values):
    """Returns an explanation if the function rotates, flips or pads with content, or else None."""
    if not is_linear_in_gray(values):
        return None
    for axis in (0, 1):
        is_plain = []
        for size in SIZES:
            along, across = trace_ramp(values, size, axis)
            if rises(across) or rises(across[::-1]):
                return f"The function rotates the image, or swaps its rows and columns. {REMOVE}"
            if rises(along[::-1]):
                return f"The function flips the image, or turns it upside down. {REMOVE}"
            if np.ptp(along) > 0.5:
                is_plain.append(rises(along) and not has_flat_end(along))
        # Padding interrupts the ramp only at some aspect ratios.
        if any(is_plain) and not all(is_plain):
            return (
                f"{DEPENDS}: the padding comes from the image, such as its mean color, its "
                "repeated edge or its reflection. Pad with a constant color instead"
            )
    return None
