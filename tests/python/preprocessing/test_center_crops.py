"""The usual ways of rounding a center crop get settings that select the same pixels.

Each case takes seconds, so there is one per setting. The differential test has all combinations.
"""

import numpy as np
import pytest
from operations import crop_center, crop_edges

from dlc_export.preprocessing import Preprocessing
from dlc_export.preprocessing.steps import Window

SIZES = [(height, width) for height in range(90, 110) for width in range(90, 110)]


def assert_same_edges(window, formula, size, length):
    for axis in (0, 1):
        start, end = map(round, crop_edges(formula, size[axis], length))
        assert window.apply(size, axis) == (start, end - start), (window, size)


def measure_crop_after_resize(formula, length):
    def function(image):
        size = [side * 38 // min(image.size) for side in image.size]
        return np.float32(crop_center(image.convert("RGB").resize(size), formula, length, length))

    [step] = Preprocessing(function).steps
    return step.window


@pytest.mark.parametrize(
    "formula, length", [("round(w / 2) - s // 2", 33), ("(w - 1) // 2 - s // 2", 32)]
)
def test_each_rounding_after_a_resize(formula, length):
    window = measure_crop_after_resize(formula, length)
    for size in SIZES:
        assert_same_edges(window, formula, size, length)


@pytest.mark.parametrize(
    "formula, fraction",
    [
        ("w // 2 - s // 2", 1),
        ("center - half : center + half", 1),
        ("(w - s) / 2 : (w + s) / 2", 0.875),
    ],
)
def test_each_rounding_before_a_resize(formula, fraction):
    def function(image):
        length = int(fraction * min(image.size))
        square = crop_center(image.convert("RGB"), formula, length, length)
        return np.float32(square.resize((32, 32)))

    window = Preprocessing(function).steps[0].window
    for size in SIZES:
        assert_same_edges(window, formula, size, int(fraction * min(size)))


def test_a_slice_ends_at_the_edge_of_the_image():
    def function(image):
        length = min(image.size)
        left, top = ((side + 1) // 2 - length // 2 for side in image.size)
        box = (left, top, min(left + length, image.width), min(top + length, image.height))
        return np.float32(image.convert("RGB").crop(box).resize((32, 32)))

    assert Preprocessing(function).steps[0].window.apply((99, 120), 0) == (1, 98)


def test_a_rounded_margin_is_preferred_to_an_equivalent_rounded_center():
    assert measure_crop_after_resize("w // 2 - s // 2", 32) == Window("pixels", (32, 32))
