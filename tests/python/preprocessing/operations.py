"""Hypothesis strategies for single steps of preprocessing, written as their libraries' users do.

This file shares no code with dlc. A step has the name of the data that it takes: a Pillow `image`,
an `array` of [height, width, channels] bytes, or a `tensor` of PyTorch.
"""

import math
from importlib.util import find_spec
from typing import Callable, NamedTuple

import cv2
import numpy as np
from hypothesis import strategies as st
from PIL import Image, ImageEnhance, ImageFilter, ImageOps

HAS_TORCH = bool(find_spec("torchvision"))
HAS_ALBUMENTATIONS = bool(find_spec("albumentations"))
if HAS_TORCH:
    from torchvision import transforms
    from torchvision.transforms import InterpolationMode, v2
if HAS_ALBUMENTATIONS:
    import albumentations

PILLOW_FILTERS = ["BILINEAR", "BICUBIC", "LANCZOS", "NEAREST", "BOX", "HAMMING"]
OPENCV_FILTERS = ["INTER_LINEAR", "INTER_CUBIC", "INTER_AREA", "INTER_LANCZOS4", "INTER_NEAREST"]
ROUNDINGS = {"int": int, "round": round, "ceil": math.ceil, "half up": lambda x: int(x + 0.5)}
# Each gives the new length of `side`, if a side of `reference` pixels becomes `target`.
FORMULAS = {
    "side * scale": lambda side, target, reference: side * (target / reference),
    "side * target / reference": lambda side, target, reference: side * target / reference,
    "side / ratio": lambda side, target, reference: side / (reference / target),
    "aspect * target": lambda side, target, reference: side / reference * target,
}
COLORS = [(0, 0, 0), (255, 255, 255), (114, 114, 114), (128, 128, 128), (122, 116, 104)]
# Each gives the first pixel of a center crop of `s` pixels, on a side of `w` pixels.
CROP_STARTS = {
    "(w - s) // 2": lambda w, s: (w - s) // 2,
    "round((w - s) / 2)": lambda w, s: round((w - s) / 2),
    "(w - s + 1) // 2": lambda w, s: (w - s + 1) // 2,
    "int(w / 2 - s / 2)": lambda w, s: int(w / 2 - s / 2),
    "w // 2 - s // 2": lambda w, s: w // 2 - s // 2,
    "round(w / 2) - s // 2": lambda w, s: round(w / 2) - s // 2,
    "round(w / 2) - round(s / 2)": lambda w, s: round(w / 2) - round(s / 2),
    "(w + 1) // 2 - s // 2": lambda w, s: (w + 1) // 2 - s // 2,
    "(w - 1) // 2 - s // 2": lambda w, s: (w - 1) // 2 - s // 2,
    "(w - 1) // 2 - (s - 1) // 2": lambda w, s: (w - 1) // 2 - (s - 1) // 2,
}
# Each gives both edges of such a crop, which need not be `s` pixels apart.
CROP_EDGES = {
    "center - half : center + half": lambda w, s: (w // 2 - s // 2, w // 2 + s // 2),
    "(w - s) // 2 : (w + s) // 2": lambda w, s: ((w - s) // 2, (w + s) // 2),
    "(w - s) / 2 : (w + s) / 2": lambda w, s: ((w - s) / 2, (w + s) / 2),
}


class Operation(NamedTuple):
    name: str
    takes: str
    apply: Callable


def pick(draw, choices):
    return draw(st.sampled_from(list(choices)))


def from_albumentations(name, **settings):
    step = getattr(albumentations, name)(**settings)
    return Operation(f"A.{name}({settings})", "array", lambda array: step(image=array)["image"])


def from_torchvision(draw, name, *arguments, **settings):
    takes = pick(draw, ["image", "tensor"])
    step = getattr(pick(draw, [transforms, v2]), name)(*arguments, **settings)
    return Operation(f"{type(step).__module__}.{step} on a {takes}", takes, step)


def libraries(draw):
    names = ["Pillow", "OpenCV"] + ["torchvision"] * HAS_TORCH
    return pick(draw, names + ["albumentations"] * HAS_ALBUMENTATIONS)


def resizer(draw, library, compute_size, title):
    """Draws a resize. `compute_size` maps a width and a height to the new size."""
    if library == "Pillow":
        name = pick(draw, PILLOW_FILTERS)
        method = Image.Resampling[name]
        return Operation(
            f"{title}, {name}",
            "image",
            lambda image: image.resize(compute_size(*image.size), method),
        )
    shrinking = pick(draw, OPENCV_FILTERS)
    enlarging = pick(draw, [shrinking, shrinking, "INTER_LINEAR", "INTER_LANCZOS4"])

    def resize(array):
        height, width = array.shape[:2]
        size = compute_size(width, height)
        name = enlarging if size[0] > width or size[1] > height else shrinking
        return cv2.resize(array, size, interpolation=getattr(cv2, name))

    return Operation(f"{title}, {shrinking} or {enlarging}", "array", resize)


def torchvision_resize(draw, size, **settings):
    mode = InterpolationMode[pick(draw, ["BILINEAR", "BICUBIC", "NEAREST", "NEAREST_EXACT"])]
    return from_torchvision(draw, "Resize", size, mode, antialias=draw(st.booleans()), **settings)


@st.composite
def stretches(draw, height, width):
    library = libraries(draw)
    if library == "torchvision":
        return torchvision_resize(draw, (height, width))
    if library == "albumentations":
        method = getattr(cv2, pick(draw, OPENCV_FILTERS))
        return from_albumentations("Resize", height=height, width=width, interpolation=method)
    return resizer(draw, library, lambda *_: (width, height), f"stretch to {width}x{height}")


@st.composite
def scalings(draw, choose_side, target, may_skip=False):
    """Draws a resize of the shorter or longer side to `target`. `choose_side` is `min` or `max`."""
    library = libraries(draw)
    if library == "torchvision" and choose_side is min:
        return torchvision_resize(draw, target)
    if library == "torchvision":
        return torchvision_resize(draw, target - 1, max_size=target)
    if library == "albumentations":
        name = "SmallestMaxSize" if choose_side is min else "LongestMaxSize"
        return from_albumentations(
            name, max_size=target, interpolation=getattr(cv2, pick(draw, OPENCV_FILTERS))
        )
    formula = pick(draw, FORMULAS)
    rounding = pick(draw, ROUNDINGS)
    only_shrinks = may_skip and pick(draw, [False, False, True])

    # Some code sets the chosen side to `target`, and computes only the other side. `exact` is then
    # the axis that counts as chosen in a square image.
    exact = pick(draw, [None, None, 0, 1])

    def compute_size(*size):
        reference = choose_side(size)
        if only_shrinks and reference <= target:
            return size
        scaled = [ROUNDINGS[rounding](FORMULAS[formula](side, target, reference)) for side in size]
        if exact is not None:
            scaled[exact if size[exact] == reference else 1 - exact] = target
        return tuple(scaled)

    title = (
        f"{choose_side.__name__} side to {target}, {rounding}({formula}), {only_shrinks=}, {exact=}"
    )
    return resizer(draw, library, compute_size, title)


def crop_edges(formula, side, length):
    if formula in CROP_EDGES:
        return CROP_EDGES[formula](side, length)
    start = CROP_STARTS[formula](side, length)
    return start, start + length


def crop_center(image, formula, width, height):
    """Crops the center of `image` by `formula`, a key of `CROP_STARTS` or of `CROP_EDGES`."""
    left, right = crop_edges(formula, image.width, width)
    top, bottom = crop_edges(formula, image.height, height)
    return image.crop((left, top, right, bottom))


@st.composite
def crops(draw, height, width):
    """A fixed crop. Only torchvision's and Pillow's pad a smaller image."""
    library = libraries(draw)
    if library == "torchvision":
        return from_torchvision(draw, "CenterCrop", (height, width))
    if library == "albumentations":
        return from_albumentations("CenterCrop", height=height, width=width, pad_if_needed=True)
    share = pick(draw, [0.5, 0.5, 0.5, 0.0, 1.0])
    if share == 0.5:
        formula = pick(draw, CROP_STARTS)
        title = f"crop {width}x{height} at {formula}"
        return Operation(title, "image", lambda image: crop_center(image, formula, width, height))

    def crop(image):
        left = math.floor((image.width - width) * share)
        top = math.floor((image.height - height) * share)
        return image.crop((left, top, left + width, top + height))

    return Operation(f"crop {width}x{height} at {share}", "image", crop)


@st.composite
def relative_crops(draw):
    kind = pick(draw, ["shorter", "shorter", "each"])
    fraction = pick(draw, [0.875, 0.8, 0.9] + [1, 1, 1] * (kind == "shorter"))
    has_float_box = pick(draw, [False, False, True])
    formula = "floats" if has_float_box else pick(draw, [*CROP_STARTS, *CROP_EDGES])

    def crop(image):
        width, height = (
            fraction * (min(image.size) if kind == "shorter" else side) for side in image.size
        )
        if not has_float_box:
            return crop_center(image, formula, int(width), int(height))
        left, top = (image.width - width) / 2, (image.height - height) / 2
        return image.crop((left, top, left + width, top + height))

    return Operation(f"crop {fraction} of {kind} side at {formula}", "image", crop)


@st.composite
def pads(draw, compute_size, title):
    """Draws a padding step. `compute_size` maps a width and a height to the padded size."""
    color = pick(draw, COLORS)
    place = pick(draw, ["floor", "floor", "ceil", "start", "end"])
    before = {
        "floor": lambda margin: margin // 2,
        "ceil": lambda margin: margin - margin // 2,
        "start": lambda margin: 0,
        "end": lambda margin: margin,
    }[place]

    def paste(image):
        canvas = Image.new("RGB", compute_size(*image.size), color)
        canvas.paste(
            image, (before(canvas.width - image.width), before(canvas.height - image.height))
        )
        return canvas.convert("L") if image.mode == "L" and len(set(color)) == 1 else canvas

    def add_border(array):
        width, height = compute_size(*array.shape[1::-1])
        columns, rows = max(width - array.shape[1], 0), max(height - array.shape[0], 0)
        top, left = before(rows), before(columns)
        return cv2.copyMakeBorder(
            array, top, rows - top, left, columns - left, cv2.BORDER_CONSTANT, value=color
        )

    takes, apply = pick(draw, [("image", paste), ("array", add_border)])
    return Operation(f"pad an {takes} to {title} with {color}, {place}", takes, apply)


@st.composite
def fixed_pads(draw, side):
    if libraries(draw) == "albumentations":
        position = pick(draw, ["center", "top_left", "bottom_right", "top_right"])
        fill = pick(draw, [0, 114, 255])
        return from_albumentations(
            "PadIfNeeded", min_height=side, min_width=side, position=position, fill=fill
        )
    return draw(pads(lambda *_: (side, side), f"{side}x{side}"))


@st.composite
def pillow_helpers(draw, height, width):
    method = Image.Resampling[pick(draw, PILLOW_FILTERS)]
    centering = pick(draw, [(0.5, 0.5), (0.5, 0.5), (0, 0), (0.5, 0)])
    name = pick(draw, ["fit", "pad"])
    settings = {"centering": centering, **({"color": pick(draw, COLORS)} if name == "pad" else {})}
    helper = getattr(ImageOps, name)
    title = f"ImageOps.{name}({width}x{height}, {method.name}, {settings})"
    return Operation(
        title, "image", lambda image: helper(image, (width, height), method, **settings)
    )


@st.composite
def conversions(draw):
    """Draws a function's first step, which converts an image of any Pillow mode."""
    color = pick(draw, COLORS)

    def composite(image):
        background = Image.new("RGBA", image.size, color)
        return Image.alpha_composite(background, image.convert("RGBA")).convert("RGB")

    def composite_rgba(image):
        return composite(image) if image.mode == "RGBA" else image.convert("RGB")

    def composite_unless_rgb(image):
        return image if image.mode == "RGB" else composite(image)

    options = {
        "RGB": lambda image: image.convert("RGB"),
        "any mode": lambda image: image,
        f"composite on {color}": composite,
        f"composite RGBA on {color}": composite_rgba,
        f"composite all but RGB on {color}": composite_unless_rgb,
        "gray": lambda image: image.convert("L"),
        "gray in RGB": lambda image: image.convert("L").convert("RGB"),
    }
    name = pick(draw, ["RGB", "any mode", *options])
    return Operation(name, "image", options[name])


def blank_corner(image):
    image.paste(0, (0, 0, image.width // 8, image.height // 12))
    return image


def flip_sometimes(image, random=np.random.default_rng(0)):  # noqa: B008
    return ImageOps.mirror(image) if random.random() < 0.2 else image


# Operations that dlc's settings cannot reproduce, though some settings come close.
FOREIGN = {
    "equalize": ImageOps.equalize,
    "autocontrast": ImageOps.autocontrast,
    "blur": lambda image: image.filter(ImageFilter.GaussianBlur(0.6)),
    "sharpen": lambda image: ImageEnhance.Sharpness(image).enhance(1.3),
    "saturate": lambda image: ImageEnhance.Color(image).enhance(1.1),
    "gamma": lambda image: image.point(lambda level: round(255 * (level / 255) ** 0.97)),
    "mirror": ImageOps.mirror,
    "random flip": flip_sometimes,
    "turn portraits": lambda image: (
        image.rotate(90, expand=True) if image.height > image.width else image
    ),
    "trim a border": lambda image: ImageOps.crop(image, 2),
    "trim black margins": lambda image: image.crop(image.convert("RGB").getbbox()),
    "blank a corner": lambda image: blank_corner(image.copy()),
    "brighten the dark": lambda image: (
        image.point(lambda level: 2 * level) if np.mean(image) < 40 else image
    ),
    "halve the large": lambda image: image.reduce(2) if min(image.size) > 1000 else image,
    "resize twice": lambda image: image.resize((200, 200)),
}
