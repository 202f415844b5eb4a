"""Draws the synthetic images on which an exported model is compared with the original.

Like photographs, they have detail at every scale and sharp edges, so that a wrong crop or filter
changes the tensor. They differ from the images from which the preprocessing was inferred.
"""

import numpy as np
from PIL import Image, ImageDraw

SHAPES_PER_IMAGE = 12
# The size of the cells of each layer of noise, in pixels.
OCTAVES = (2, 4, 8, 16, 32, 64, 128)


def write(directory, preprocessing):
    """Writes the test images, except those that `preprocessing` rejects. Returns their paths."""
    random = np.random.default_rng(0)
    # The first two have the same size, so that they can share a batch with any preprocessing.
    images = {
        "landscape.png": draw((640, 481), random),
        "dark.png": draw((640, 481), random).point(lambda level: level // 4),
        "portrait.jpg": draw((337, 505), random),
        "gray.jpg": draw((500, 500), random).convert("L"),
        "panorama.png": draw((1103, 260), random),
        "small.png": draw((61, 90), random),
        "transparent.png": cut_out(draw((415, 311), random)),
        "palette.png": draw((301, 402), random).quantize(method=Image.Quantize.FASTOCTREE),
        "large.jpg": draw((1803, 1153), random),
    }
    if not preprocessing.has_fixed_size:
        # An export keeps only one branch of code that depends on the shape of its input.
        # Extreme aspect ratios reveal a missing branch.
        images["tall.png"] = draw((101, 787), random)
        images["wide.png"] = draw((787, 101), random)
    paths = {
        directory / name: image for name, image in images.items() if preprocessing.takes(image)
    }
    for path, image in paths.items():
        image.save(path, quality=90, compress_level=1)
    return list(paths)


def cut_out(image):
    """Makes `image` transparent outside two ellipses. Transparent pixels keep their colors."""
    alpha = Image.new("L", image.size)
    canvas = ImageDraw.Draw(alpha)
    for corners, level in [((0.1, 0.1, 0.9, 0.9), 140), ((0.3, 0.2, 0.8, 0.7), 255)]:
        canvas.ellipse(list(np.multiply(corners, image.size * 2)), fill=level)
    image.putalpha(alpha)
    return image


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
    """Returns multi-scale noise of shape [height, width, 3], with values centered on 0."""
    width, height = size
    total = np.zeros((height, width, 3), np.int16)
    for cell in OCTAVES:
        noise = random.integers(0, 256, (height // cell + 2, width // cell + 2, 3), dtype=np.uint8)
        octave = Image.fromarray(noise).resize(size, Image.Resampling.BICUBIC)
        total += np.asarray(octave)
    # The division weakens the noise, so that the shapes below it stay visible.
    return (total - 128 * len(OCTAVES)) // 6
