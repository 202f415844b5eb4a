"""Describes in words how a model's preprocessing resizes, crops and normalizes images.

A `scaling` is a resize, and a `window` is the rectangle to which an image is cropped or padded.
"""

SIDES = {"shorter": "the shorter side", "longer": "the longer side", "each": "each side"}
# The names of a window's extreme positions, on the vertical and then on the horizontal axis.
POSITIONS = [{0.0: "top", 1.0: "bottom"}, {0.0: "left", 1.0: "right"}]


def pixels(size):
    """Formats a `(height, width)` pair as WIDTHxHEIGHT."""
    return f"{size[1]}x{size[0]}"


def numbers(values):
    texts = [f"{value:.4g}" for value in values]
    return texts[0] if len(set(texts)) == 1 else f"({', '.join(texts)})"


def is_square(size):
    return bool(size) and size[0] == size[1]


def describe_scaling(scaling, is_brief=False):
    goals = {"to": "to", "cover": "to cover", "within": "to fit", "closest": "towards"}
    sizes = {goal: getattr(scaling, name) for name, goal in goals.items()}
    if scaling.cover == scaling.within:
        del sizes["to cover"]
    sizes = {goal: size for goal, size in sizes.items() if size}
    text = " and ".join(f"{goal} {pixels(size)}" for goal, size in sizes.items())
    if is_brief and list(sizes) == ["to cover"] and is_square(scaling.cover):
        text = f"to {scaling.cover[0]} pixels"
    details = [scaling.filter]
    if scaling.enlarging_filter != scaling.filter:
        details.append(f"{scaling.enlarging_filter} to enlarge")
    if scaling.multiple_of:
        details.append(f"in multiples of {scaling.multiple_of}")
    return f"{'shrunk' if scaling.only_shrinks else 'resized'} {text} ({', '.join(details)})"


def describe_window(window, fill, is_brief=False):
    if window.kind == "pixels":
        size = pixels(window.value)
    elif window.kind == "multiple_of":
        size = f"a multiple of {window.value}"
    else:
        size = f"{window.value:.4g} times {SIDES[window.kind]}"
    edges = [names[share] for names, share in zip(POSITIONS, window.position) if share in names]
    position = " ".join(edges) or "centered"
    if fill is None:
        if is_brief and not edges and window.kind == "pixels" and is_square(window.value):
            return f"cropped to {window.value[0]}"
        return f"cropped to {size} ({position})"
    return f"padded or cropped to {size} ({position}, on {numbers(fill)})"


def describe(steps, fill, values):
    """Returns a phrase that describes the resize, crop, padding, channels and value range.

    `fill` is the red, green and blue of the padding, or None if there is never any.
    """
    parts = []
    for scaling, window in steps:
        parts += [describe_scaling(scaling)] if scaling else []
        parts += [describe_window(window, fill)] if window else []
    colors = "gray" if values.gray else "BGR" if values.is_bgr else "RGB"
    extremes = f"{numbers(values.black)} to {numbers(values.black + values.span)}"
    return f"images {', '.join(parts) or 'at their own size'}, {colors} from {extremes}"


def describe_briefly(steps, fill):
    """Returns the short description of the resize and crop that a model's first job prints."""
    parts = []
    for scaling, window in steps:
        parts += [describe_scaling(scaling, is_brief=True)] if scaling else []
        parts += [describe_window(window, fill, is_brief=True)] if window else []
    return f"images are {', and '.join(parts) or 'used at their own size'}"


def describe_modes(modes):
    """Describes how transparency is treated, and which Pillow image modes differ from Python."""
    treatment = modes.treatments.get("rgba", "convert")
    if isinstance(treatment, dict):
        text = f"transparency composited onto {numbers(treatment['background'])}"
    else:
        text = "transparency dropped" + ("" if treatment == "convert" else " after the resize")
    if modes.unmatched:
        text += f", {' and '.join(modes.unmatched)} images converted to RGB first, unlike in Python"
    return text
