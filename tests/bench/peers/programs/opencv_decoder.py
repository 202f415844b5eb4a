"""OpenCV, which does not antialias, and so gives the model other pixels than it was trained on."""

import cv2
import numpy

from sizes import CROP, SHORTER_SIDE

cv2.setNumThreads(0)


def photograph(file):
    """Returns [channels, height, width]."""
    if isinstance(file, str):
        image = cv2.imread(file, cv2.IMREAD_COLOR_RGB)
    else:
        image = cv2.imdecode(numpy.asarray(file.getbuffer()), cv2.IMREAD_COLOR_RGB)
    height, width, _ = image.shape
    side = min(height, width) * CROP // SHORTER_SIDE
    top = (height - side) // 2
    left = (width - side) // 2
    square = image[top : top + side, left : left + side]
    return cv2.split(cv2.resize(square, (CROP, CROP), interpolation=cv2.INTER_CUBIC))
