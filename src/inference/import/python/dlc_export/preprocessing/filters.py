"""Resamples one-dimensional signals as Pillow, OpenCV and PyTorch do.

The filters are written out here because the user's Python has only some of those libraries.

image/taps.rs has the same weights. A *placement* describes one axis of an image: its `source`
pixels are resized to `resized` pixels, of which `length` pixels from `offset` on are kept. A
negative offset pads. The *content* is the part of the result that is not padding.
"""

import numpy as np

NEAREST = ("nearest", "opencv-nearest", "torch-nearest", "torch-nearest-exact")


def triangle(x):
    return np.maximum(1 - x, 0)


def hamming(x):
    return np.where(x < 1, np.sinc(x) * (0.54 + 0.46 * np.cos(np.pi * x)), 0)


def cubic(slope):
    def kernel(x):
        inner = ((slope + 2) * x - (slope + 3)) * x * x + 1
        return np.where(x < 1, inner, np.where(x < 2, (((x - 5) * x + 8) * x - 4) * slope, 0))

    return kernel


def lanczos(lobes):
    return lambda x: np.where(x < lobes, np.sinc(x) * np.sinc(x / lobes), 0)


# The radius and the kernel of Pillow's filters, which widen when an image shrinks.
ANTIALIASING = {
    "bilinear": (1, triangle),
    "bicubic": (2, cubic(-0.5)),
    "lanczos": (3, lanczos(3)),
    "hamming": (1, hamming),
}
# The radius and the kernel of OpenCV's filters, which keep their width, and so do not antialias.
INTERPOLATING = {"linear": (1, triangle), "cubic": (2, cubic(-0.75)), "lanczos4": (4, lanczos(4))}
# The filters that are tried to reproduce the user's resizing. In a tie, the earlier one is chosen.
FILTERS = (*ANTIALIASING, *INTERPOLATING, *NEAREST, "area", "box")


def apply(placement, signal):
    """Resamples a signal of [source, channels] to [length, channels], and pads it with zeros."""
    indices, weights = taps(placement)
    weights = weights / np.maximum(weights.sum(1, keepdims=True), 1e-9)
    values = signal[indices.clip(0, placement.source - 1).astype(int)]
    result = np.zeros((placement.length, signal.shape[1]))
    result[placement.content()] = (weights[:, None] @ values)[:, 0]
    return result


def taps(placement):
    """Returns the indices and weights of the source pixels that make up each pixel of the result.

    Both arrays have one row per pixel that is not padding. The caller must clip the indices to the
    source, and normalize the weights.
    """
    content = placement.content()
    positions = max(placement.offset, 0) + np.arange(content.stop - content.start)[:, None]
    scale = placement.source / placement.resized
    centers = (positions + 0.5) * scale
    if placement.filter is None:
        return positions, np.ones(positions.shape)
    if placement.filter in NEAREST:
        return np.floor(nearest(placement, positions)), np.ones(positions.shape)
    if placement.filter == "area":
        return area(placement, positions)
    if placement.filter in INTERPOLATING:
        radius, kernel = INTERPOLATING[placement.filter]
        indices = np.floor(centers - 0.5) + np.arange(1 - radius, radius + 1)
        return indices, kernel(abs(indices + 0.5 - centers))
    # The default is for "box", which weights all pixels within its radius equally.
    radius, kernel = ANTIALIASING.get(placement.filter, (0.5, None))
    width = max(scale, 1)
    first = np.floor(centers - radius * width + 0.5)
    end = np.minimum(np.floor(centers + radius * width + 0.5), placement.source)
    indices = first + np.arange(int(2 * radius * width) + 2)
    distances = (indices - centers + 0.5) * (1 / width)
    weights = kernel(abs(distances)) if kernel else (distances > -0.5) & (distances <= 0.5)
    return indices, weights * ((indices >= 0) & (indices < end))


def nearest(placement, positions):
    """Returns the source coordinates of the resized `positions`, before they are rounded down."""
    if placement.filter == "nearest":
        # Pillow adds up the steps, and with them their rounding errors.
        steps = np.full(int(positions[-1, 0]) + 1, placement.source / placement.resized)
        # The first step ends at the first pixel's center, shifted by the offset's fractional part.
        steps[0] *= positions[0, 0] % 1 + 0.5
        return np.cumsum(steps)[positions.astype(int)]
    if placement.filter == "opencv-nearest":
        return positions * (1 / (placement.resized / placement.source))
    shift = np.float32(0.5 if placement.filter == "torch-nearest-exact" else 0)
    scale = np.float32(placement.source) / np.float32(placement.resized)
    return (positions.astype(np.float32) + shift) * scale


def area(placement, positions):
    """Returns indices and weights for OpenCV's `INTER_AREA`, which interpolates if it enlarges."""
    inverse = placement.resized / placement.source
    if placement.enlarges:
        first = np.floor(positions * (1 / inverse))
        share = np.maximum(positions + 1 - (first + 1) * inverse, 0).astype(np.float32) % 1
        return first + np.arange(2), np.hstack([1 - share, share])
    start = positions / inverse
    indices = np.floor(start) + np.arange(int(1 / inverse) + 2)
    overlaps = np.minimum(start + 1 / inverse, indices + 1) - np.maximum(start, indices)
    return indices, np.maximum(overlaps, 0)
