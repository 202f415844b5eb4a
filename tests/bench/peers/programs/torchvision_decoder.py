"""torchvision, which antialiases with vector instructions. It returns [channels, height, width]."""

import torch
from torchvision.io import decode_jpeg, read_file
from torchvision.transforms.v2.functional import InterpolationMode, center_crop, resize

from sizes import CROP, SHORTER_SIDE

torch.set_num_threads(1)


def read(file):
    if isinstance(file, str):
        return read_file(file)
    return torch.frombuffer(file.getbuffer(), dtype=torch.uint8)


def photograph(file):
    image = decode_jpeg(read(file), mode="RGB")
    return center_crop(resize(image, [SHORTER_SIDE], InterpolationMode.BICUBIC), [CROP]).numpy()
