"""A refusal names what keeps dlc from reproducing a function, and never another cause."""

import re

import cv2
import numpy as np
import pytest
from PIL import Image, ImageEnhance, ImageFilter, ImageOps

from dlc_export import Refusal
from dlc_export.preprocessing import Preprocessing, obstacles
from dlc_export.preprocessing.values import Values

REST = "depends on the rest of the image.*"


def shrink(image, side=64):
    return np.float32(image.resize((side, side), Image.Resampling.LANCZOS))


def before(step):
    return lambda image: shrink(step(image))


def after(step):
    return lambda image: step(shrink(image))


def standardize(pixels):
    return (pixels - pixels.mean()) / pixels.std()


def clahe(image):
    return Image.fromarray(cv2.createCLAHE(2.0).apply(np.asarray(image.convert("L"))))


def padded(mode):
    def function(image):
        margins = [((max(image.size) - side) // 2,) * 2 for side in image.size[::-1]]
        return shrink(Image.fromarray(np.pad(image, [*margins, (0, 0)], mode)))

    return function


def pad_with_mean_color(image):
    color = tuple(np.uint8(np.mean(image, (0, 1))).tolist())
    return np.float32(ImageOps.pad(image, (64, 64), color=color))


def trim_white(image):
    rows, columns = np.nonzero(np.asarray(image.convert("L")) < 250)
    return image.crop((columns.min(), rows.min(), columns.max() + 1, rows.max() + 1))


OBSTACLES = {
    "maximum": (after(lambda x: x / max(x.max(), 1e-6) - [0.4, 0.5, 0.6]), REST + "brightest"),
    "min-max": (after(lambda x: (x - x.min()) / np.ptp(x)), REST + "minimum and maximum"),
    "autocontrast": (before(ImageOps.autocontrast), REST + "minimum and maximum"),
    "standardize": (after(standardize), REST + "standard deviation"),
    "center": (after(lambda x: x - x.mean((0, 1))), REST + "subtracts the image's own mean"),
    "unit norm": (after(lambda x: x / np.linalg.norm(x)), REST + "or norm"),
    "equalize": (before(ImageOps.equalize), REST + "histogram equalization"),
    "contrast": (before(lambda x: ImageEnhance.Contrast(x).enhance(1.3)), REST + "contrast"),
    "clahe": (before(clahe), REST + "CLAHE"),
    "gray world": (after(lambda x: x * x.mean() / x.mean((0, 1))), REST + "white balance"),
    "mean padding": (pad_with_mean_color, REST + "padding"),
    "edge padding": (padded("edge"), REST + "padding"),
    "reflection": (padded("reflect"), REST + "padding"),
    "trim": (before(lambda x: x.crop(x.getbbox())), REST + "trims"),
    "gamma": (after(lambda x: x**0.8), "gamma"),
    "threshold": (after(lambda x: np.float32(x > 127)), "threshold"),
    "hsv": (before(lambda x: x.convert("HSV")), "color space"),
    "ycbcr": (before(lambda x: x.convert("YCbCr")), "color space"),
    "mirror": (before(ImageOps.mirror), "flips"),
    "turn": (before(lambda x: x.rotate(90, expand=True)), "rotates"),
}
OTHERS = {
    "tiny": lambda image: shrink(image, 4),
    "small": lambda image: shrink(image, 8),
    "inverted": after(lambda x: 255 - x[..., ::-1]),
    "constant padding": padded("constant"),
    "frame": before(lambda x: ImageOps.expand(x, 20)),
    "blur": after(lambda x: cv2.GaussianBlur(x, (0, 0), 3)),
    "median": after(lambda x: cv2.medianBlur(x, 5)),
    "sharpen": before(lambda x: x.filter(ImageFilter.SHARPEN)),
    "edges": before(lambda x: x.filter(ImageFilter.FIND_EDGES)),
    "roll": after(lambda x: np.roll(x, 30, 0)),
}


@pytest.mark.parametrize("name", OBSTACLES)
def test_an_obstacle_is_named(name):
    function, cause = OBSTACLES[name]
    assert re.search(cause, str(obstacles.find(function, Values(function))))


@pytest.mark.parametrize("name", OTHERS)
def test_no_obstacle_is_invented(name):
    assert obstacles.find(OTHERS[name], Values(OTHERS[name])) is None


@pytest.mark.parametrize(
    "function, cause",
    [
        (before(trim_white), "trims"),
        (after(lambda x: standardize(x).ravel()), "standard deviation"),
    ],
)
def test_a_failure_on_solid_colors_does_not_hide_the_obstacle(function, cause):
    with pytest.raises(Refusal, match=REST + cause):
        Preprocessing(function)


@pytest.mark.parametrize(
    "function, is_near",
    [
        (OBSTACLES["maximum"][0], False),
        (OTHERS["edges"], False),
        (OTHERS["roll"], False),
        (lambda image: shrink(image.filter(ImageFilter.GaussianBlur(1)), 32), True),
    ],
)
def test_only_near_settings_are_printed(function, is_near):
    with pytest.raises(Refusal) as refusal:
        Preprocessing(function)
    assert ("nearest settings" in str(refusal.value)) == is_near
