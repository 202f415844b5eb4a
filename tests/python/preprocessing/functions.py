"""A Hypothesis strategy for whole preprocessing functions, composed of `operations`."""

from dataclasses import dataclass

import numpy as np
import operations
from hypothesis import strategies as st
from operations import Operation, pick
from PIL import Image

STATISTICS = [
    ((0.485, 0.456, 0.406), (0.229, 0.224, 0.225)),
    ((0.5,) * 3, (0.5,) * 3),
    ((0,) * 3, (1,) * 3),
    ((0,) * 3, (1 / 255,) * 3),
    ((1,) * 3, (-1,) * 3),
]


@dataclass(eq=False)
class Function:
    """A generated preprocessing function, which maps a Pillow image to an array."""

    operations: list
    mean: tuple
    std: tuple
    is_bgr: bool
    # `chw`, `hwc`, `nchw`, `flat chw` or `flat hwc`.
    layout: str
    dtype: str
    is_in_family: bool

    def __call__(self, image):
        return self.normalize(to_levels(self.apply_operations(image)))

    def apply_operations(self, data):
        for operation in self.operations:
            data = operation.apply(convert(data, operation.takes))
        return data

    def normalize(self, values):
        """Turns levels of [height, width, channels] into the function's tensor."""
        if values.shape[2] == 3 and self.is_bgr:
            values = values[..., ::-1]
        channels = values.shape[2]
        if channels not in (1, 3):
            raise ValueError(f"it has {channels} channels")
        values = (values / 255 - self.mean[:channels]) / self.std[:channels]
        values = values.transpose(2, 0, 1) if self.layout.endswith("chw") else values
        values = values.ravel() if self.layout.startswith("flat") else values
        return (values[None] if self.layout == "nchw" else values).astype(self.dtype)

    def __str__(self):
        names = "; ".join(operation.name for operation in self.operations)
        return f"{names}; {self.mean} {self.std} bgr={self.is_bgr} {self.layout} {self.dtype}"


def to_levels(data):
    """Returns [height, width, channels] from 0 to 255."""
    if hasattr(data, "permute"):
        return data.permute(1, 2, 0).numpy() * (255.0 if data.is_floating_point() else 1.0)
    return np.atleast_3d(np.asarray(data, float))


def convert(data, kind):
    if kind == "tensor":
        from torchvision.transforms import functional

        return data if hasattr(data, "permute") else functional.to_tensor(data)
    if hasattr(data, "permute"):
        data = to_levels(data).round().clip(0, 255).astype(np.uint8).squeeze()
    if kind == "array":
        return np.asarray(data)
    return data if isinstance(data, Image.Image) else Image.fromarray(data)


@st.composite
def geometries(draw):
    """Returns some operations, and whether all their tensors have one size."""
    side = draw(st.integers(24, 128))
    other = pick(draw, [side, side, draw(st.integers(24, 128))])
    larger = max(side, other) + draw(st.integers(0, 32))
    stride = pick(draw, [8, 16, 32])
    square = operations.pads(lambda *size: (max(size),) * 2, "a square")
    strided = operations.pads(
        lambda *size: tuple(-(-n // stride) * stride for n in size), f"stride {stride}"
    )
    fixed = [
        [operations.stretches(side, other)],
        [operations.scalings(min, larger), operations.crops(side, other)],
        [operations.stretches(larger, larger), operations.crops(side, other)],
        [operations.scalings(max, side, may_skip=True), operations.fixed_pads(side)],
        [operations.scalings(max, larger), operations.crops(side, side)],
        [square, operations.stretches(side, other)],
        [square, operations.stretches(larger, larger), operations.crops(side, side)],
        [operations.relative_crops(), operations.stretches(side, other)],
        [operations.crops(2 * larger, 2 * larger), operations.stretches(side, other)],
        [operations.crops(side, other)],
        [operations.pillow_helpers(side, other)],
    ]
    variable = [
        [operations.scalings(max, 2 * side, may_skip=True), strided],
        [operations.scalings(max, 2 * side, may_skip=True)],
        [operations.scalings(min, side)],
    ]
    index = pick(draw, range(len(fixed + variable)))
    return [draw(strategy) for strategy in (fixed + variable)[index]], index < len(fixed)


@st.composite
def functions(draw):
    steps, has_fixed_size = draw(geometries())
    first = draw(operations.conversions())
    is_in_family = pick(draw, [True] * 6 + [False])
    if not is_in_family:
        name = pick(draw, operations.FOREIGN)
        steps.insert(0, Operation(name, "image", operations.FOREIGN[name]))
    if first.name == "any mode" and draw(st.booleans()):
        steps.append(Operation("then RGB", "image", lambda image: image.convert("RGB")))
    mean, std = pick(draw, STATISTICS)
    layout = pick(draw, ["chw", "chw", "hwc", "nchw"] + ["flat chw", "flat hwc"] * has_fixed_size)
    dtype = pick(draw, ["float32", "float32", "float64", "float16"])
    is_bgr = pick(draw, [False, False, True])
    return Function([first, *steps], mean, std, is_bgr, layout, dtype, is_in_family)
