"""Finds how a preprocessing function's tensor encodes pixels: its axes, channels and scale."""

import warnings
from collections.abc import Mapping

import numpy as np
from PIL import Image

from .. import Refusal

# The height and width of the single-color test images.
SOLID_SIZE = (512, 512)
# Where the processors of transformers and of albumentations put the tensor.
TENSOR_KEYS = ("pixel_values", "image")
# The weights of red, green and blue in the usual grayscale conversions: ITU-R BT.601, BT.709, the
# mean, and each channel alone.
GRAYS = [(0.299, 0.587, 0.114), (0.2125, 0.7154, 0.0721), (1 / 3,) * 3, *np.eye(3).tolist()]


def to_array(tensor):
    """Converts a tensor of any library. Floats become float32, in which the model runs."""
    if hasattr(tensor, "detach"):
        tensor = tensor.detach().cpu()
        tensor = (tensor.float() if tensor.is_floating_point() else tensor).numpy()
    array = np.asarray(tensor)
    return np.array(array, np.float32 if array.dtype.kind == "f" else array.dtype, order="C")


def call(function, image):
    """Calls the preprocessing `function` on a copy of `image`.

    Returns its array without any batch axis, and its `pixel_mask`, or None if it returns none.
    """
    return run(function, image.copy())


def run(function, image):
    """Returns the function's array and mask like `call`, but lets the function change `image`."""
    with warnings.catch_warnings():
        # Synthetic images provoke divisions by zero, and Pillow's advice on palettes.
        warnings.simplefilter("ignore")
        result = function(image)
    mask = None
    if isinstance(result, Mapping):
        if "pixel_mask" in result:
            mask = to_array(result["pixel_mask"])
        result = next((result[key] for key in TENSOR_KEYS if key in result), result)
    if str(getattr(result, "dtype", "")).endswith("bfloat16"):
        raise Refusal(
            "the preprocessing rounds to bfloat16: return float32, in which dlc runs the model"
        )
    array = to_array(result)
    if array.ndim in (2, 4) and len(array) == 1:
        array = array[0]
    if array.dtype.kind not in "fiu" or not 1 <= array.ndim <= 3 or not array.size:
        found = f"a {type(result).__name__} of the shape {list(array.shape)}"
        raise Refusal(f"the preprocessing returns {found}, but must return one tensor or array")
    return array, mask


def solid(color, size=SOLID_SIZE):
    return Image.new("RGB", size[::-1], color)


class Values:
    """How a preprocessing function's tensors encode pixels. A *plane* is one of their channels."""

    def __init__(self, function):
        self.function = function
        black, white, *primaries = (
            call(function, solid(color))[0] for color in ("black", "white", "red", "lime", "blue")
        )
        self.is_flat = black.ndim == 1
        self.lacks_channel_axis = black.ndim == 2
        self.is_channels_last = black.ndim == 3 and len(black) not in (1, 3)
        if self.is_flat:
            self.measure_flat_shape(black, white)
        self.channels = self.to_planes(black).shape[2]
        if self.channels not in (1, 3):
            raise Refusal(
                f"the preprocessing returns the shape {list(black.shape)}, but must return one or "
                "three channels, which come first or last"
            )
        self.measure_colors([self.to_planes(array) for array in (black, white, *primaries)])

    def measure_flat_shape(self, black, white):
        """Finds the height, the width and the channels of a tensor that is flattened.

        Gray noise is the same in all channels, and vertical stripes are the same in all rows.
        """
        span = np.where(white == black, np.nan, white.astype(float) - black)
        noise = np.random.default_rng(0).integers(0, 256, SOLID_SIZE, np.uint8)
        noise, stripes = (
            (call(self.function, Image.fromarray(pixels).convert("RGB"))[0] - black.astype(float))
            / span
            for pixels in (noise, np.tile(noise[0], (len(noise), 1)))
        )

        def agree(first, second):
            # NaN marks values that do not depend on the image, such as padding.
            differences = abs(first - second)[~np.isnan(first - second)]
            is_most = differences.size > (~np.isnan(first)).sum() / 2
            return bool(is_most and differences.max() < 0.01)

        has_thirds = len(black) % 3 == 0
        self.is_channels_last = has_thirds and agree(noise[::3], noise[2::3])
        has_planes = has_thirds and agree(*np.split(noise, 3)[::2])
        channels = 3 if self.is_channels_last or has_planes else 1
        plane = stripes[::3] if self.is_channels_last else stripes[: len(stripes) // channels]
        # The width is the smallest shift after which the stripes repeat.
        widths = (width for width in range(2, len(plane)) if len(plane) % width == 0)
        width = next((width for width in widths if agree(plane[:-width], plane[width:])), None)
        if not width:
            raise Refusal("the preprocessing returns a vector that is not a flattened image")
        size = (len(plane) // width, width)
        self.flat_shape = (*size, channels) if self.is_channels_last else (channels, *size)

    def measure_colors(self, solids):
        """Sets each plane's value for `black`, its `span` from black to white, and the `mixing`.

        `solids` has the planes of a black, a white, a red, a green and a blue image.
        """
        black = solids[0]
        if any(planes.shape != black.shape for planes in solids):
            # The size depends on the content. Equal tensors lead to `assume_colors` below.
            solids = [black] * len(solids)
        span = np.nan_to_num(abs(solids[1] - black), posinf=0).min(2)
        # Padding is the same for black and white. So is the whole tensor, if each image is
        # normalized by its own statistics.
        is_content = span > span.max() / 2
        if not is_content.any():
            self.assume_colors()
            return
        black, white, *primaries = (np.median(planes[is_content], 0) for planes in solids)
        self.black = black
        self.span = white - black
        mixing = np.nan_to_num(np.transpose([(color - black) / self.span for color in primaries]))
        self.set_mixing(mixing)

    def assume_colors(self):
        """Guesses the range of values from a gradient, if black and white give the same tensor."""
        ramp = Image.linear_gradient("L").convert("RGB")
        planes = np.nan_to_num(self.to_planes(call(self.function, ramp)[0]))
        self.black = planes.min((0, 1))
        self.span = np.maximum(planes.max((0, 1)) - self.black, 1e-6)
        self.set_mixing(np.eye(3) if self.channels == 3 else np.array(GRAYS[:1]))

    def set_mixing(self, measured):
        """Chooses RGB, BGR or the kind of gray that is closest to `measured`.

        `measured` is [planes, 3]: the weights of red, green and blue in each plane.
        """
        options = [(False, gray) for gray in GRAYS]
        if self.channels == 3:
            options = [(False, None), (True, None), *options]

        def matrix(option):
            is_bgr, gray = option
            return np.array([gray] * self.channels) if gray else np.eye(3)[:: -1 if is_bgr else 1]

        best = min(options, key=lambda option: abs(matrix(option) - measured).sum())
        self.is_bgr, self.gray = best
        self.mixing = matrix(best)

    def to_planes(self, array):
        """Rearranges an array of the function to float32 [height, width, planes]."""
        array = array.reshape(self.flat_shape) if self.is_flat else array
        if self.lacks_channel_axis:
            return array[..., None].astype(np.float32)
        return (array if self.is_channels_last else array.transpose(1, 2, 0)).astype(np.float32)

    def levels(self, image):
        """Returns the function's tensor as [height, width, planes] from 0 to 255.

        Returns None if the function fails on this image, or gives it another kind of tensor.
        """
        try:
            return self.to_levels(call(self.function, image)[0])
        except Exception:
            return None

    def to_levels(self, array):
        planes = self.to_planes(array)
        if planes.ndim != 3 or planes.shape[2] != self.channels:
            return None
        levels = (planes - self.black) * (255 / self.span)
        return np.nan_to_num(levels, nan=0, posinf=255, neginf=0).astype(np.float32)

    def to_rgb(self, planes):
        """Returns the red, green and blue of a color that is given per plane."""
        return list(planes) * 3 if self.channels == 1 else list(planes)[:: -1 if self.is_bgr else 1]

    def statistics(self):
        """Returns the normalization's `mean` and `std`, rounded to be equal on all machines."""
        # Adding 0.0 turns -0.0 into 0.0.
        mean = [round(float(value), 6) + 0.0 for value in -self.black / self.span]
        return mean, [float(f"{1 / value:.6g}") for value in self.span]
