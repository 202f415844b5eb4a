"""Draws the images of the verification.

Like photographs, they have detail at every scale and sharp edges, so that a wrong crop or filter
changes the tensor. They are opaque, because dlc composites transparent pixels onto white.
"""

import numpy as np
from PIL import Image, ImageDraw

SHAPES_PER_IMAGE = 12


def write(directory, input_side):
    """Writes the images for a model whose input has this side in pixels. Returns their paths."""
    # dlc decodes a JPEG at a reduced scale if it is several times larger than the input.
    jpeg_width = min(427, input_side * 3 // 2 + 1)
    sizes = {
        "landscape.png": (640, 481),
        "portrait.jpg": (jpeg_width, jpeg_width * 3 // 2),
        "square.png": (500, 500),
        "panorama.png": (1103, 260),
        "small.png": (61, 90),
    }
    random = np.random.default_rng(0)
    for name, size in sizes.items():
        draw(size, random).save(directory / name, quality=90)
    return [directory / name for name in sizes]


def draw(size, random):
    shapes = Image.new("RGB", size, (128, 128, 128))
    canvas = ImageDraw.Draw(shapes)
    for index in range(SHAPES_PER_IMAGE):
        corner = random.uniform(-0.1, 0.8, 2) * size
        extent = random.uniform(0.1, 0.5, 2) * size
        color = tuple(random.integers(30, 226, 3).tolist())
        draw_shape = canvas.ellipse if index % 2 else canvas.rectangle
        draw_shape([*corner, *(corner + extent)], fill=color)
    pixels = np.asarray(shapes) + texture(size, random)
    return Image.fromarray(pixels.clip(0, 255).astype(np.uint8))


def texture(size, random):
    """Sums octaves of noise: [height, width, 3], around 0."""
    width, height = size
    total = np.zeros((height, width, 3))
    for cell in (2, 4, 8, 16, 32, 64, 128):
        noise = random.integers(0, 256, (height // cell + 2, width // cell + 2, 3), dtype=np.uint8)
        octave = Image.fromarray(noise).resize(size, Image.Resampling.BICUBIC)
        total += (np.asarray(octave) - 127.5) / 6
    return total
