"""Pillow, which is quick to import. It returns [channels, height, width]."""

import numpy
from PIL import Image

from sizes import CROP, SHORTER_SIDE


def photograph(file):
    """Resizes the shorter side and crops the center, in a single step."""
    image = Image.open(file)
    width, height = (side * SHORTER_SIDE // min(image.size) for side in image.size)
    left = round((width - CROP) / 2)
    top = round((height - CROP) / 2)
    scales = [image.width / width, image.height / height] * 2
    box = numpy.multiply([left, top, left + CROP, top + CROP], scales)
    crop = image.convert("RGB").resize((CROP, CROP), Image.BICUBIC, tuple(box))
    return numpy.asarray(crop).transpose(2, 0, 1)
