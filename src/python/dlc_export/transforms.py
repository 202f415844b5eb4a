"""Translates a transform of torchvision or timm into the settings that dlc's importer reads."""

from . import Refusal

SUPPORTED = "Resize, CenterCrop, Grayscale, a conversion to a float tensor, and Normalize"
# They convert the type or the scale, which the verification checks.
CONVERSIONS = {
    "ConvertImageDtype",
    "MaybePILToTensor",
    "MaybeToTensor",
    "PILToTensor",
    "RGB",
    "ToDtype",
    "ToImage",
    "ToPureTensor",
    "ToTensor",
    # The graph shows the number of channels.
    "Grayscale",
}
# In the order in which dlc applies them.
ORDERED_STEPS = ["Resize", "CenterCrop", "Normalize"]
PILLOW_FILTERS = ["nearest", "lanczos", "bilinear", "bicubic", "box", "hamming"]


def describe(transform):
    """Returns the settings, or raises a `Refusal` that names the step at fault."""
    if name_of(transform) == "ImageClassification":
        # The preset of `weights.transforms()`.
        settings = resize_settings(transform.resize_size, transform.interpolation)
        return {**settings, **crop_settings(transform.crop_size), **color_settings(transform)}
    steps = {}
    for step in flatten(transform):
        name = name_of(step)
        if name in CONVERSIONS:
            continue
        if name not in ORDERED_STEPS:
            raise Refusal(f"dlc cannot reproduce the transform {name}: it supports {SUPPORTED}")
        if any(other in steps for other in ORDERED_STEPS[ORDERED_STEPS.index(name) :]):
            order = ", ".join(ORDERED_STEPS)
            raise Refusal(f"dlc cannot reproduce {name} at this place: the order is {order}")
        steps[name] = step
    return combine(steps.get("Resize"), steps.get("CenterCrop"), steps.get("Normalize"))


def combine(resize, crop, normalize):
    if resize is None:
        raise Refusal("the transform has no Resize, so the size of the input is unknown: add one")
    if resize.max_size is not None:
        raise Refusal("dlc cannot reproduce Resize with `max_size`: remove it")
    settings = resize_settings(resize.size, resize.interpolation)
    if crop is not None:
        settings.update(crop_settings(crop.size))
    elif "shortest_edge" in settings["size"]:
        raise Refusal("Resize keeps the aspect ratio: give it two sides, or add a CenterCrop")
    colors = color_settings(normalize) if normalize is not None else {"mean": 0.0, "std": 1.0}
    return {**settings, **colors}


def name_of(step):
    """Returns the bare name only for the libraries' own classes, which a user's cannot pass for."""
    kind = step if hasattr(step, "__qualname__") else type(step)
    is_known = kind.__module__.partition(".")[0] in ("torchvision", "timm")
    return kind.__name__ if is_known else f"{kind.__module__}.{kind.__qualname__}"


def flatten(transform):
    if name_of(transform) == "Compose":
        return [step for child in transform.transforms for step in flatten(child)]
    return [transform]


def sides(size):
    return [size] if isinstance(size, int) else list(size)


def resize_settings(size, interpolation):
    name = getattr(interpolation, "value", interpolation)
    name = PILLOW_FILTERS[name] if isinstance(name, int) else name
    if name not in PILLOW_FILTERS:
        raise Refusal(f"dlc cannot reproduce Resize with the interpolation {name}")
    size = sides(size)
    size = {"shortest_edge": size[0]} if len(size) == 1 else {"height": size[0], "width": size[1]}
    return {"size": size, "interpolation": name}


def crop_settings(size):
    size = sides(size)
    return {"crop_size": [size[0], size[-1]]}


def color_settings(step):
    return {"mean": [float(it) for it in step.mean], "std": [float(it) for it in step.std]}
