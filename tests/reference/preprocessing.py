"""Preprocesses images with torchvision, as the reference for tests/preprocessing.rs.

Usage: preprocessing.py OUTPUT_DIR IMAGE...

For image N, counted from 0, the script writes these files. Tensors are f32 in native byte order.

    N.png       the pixels as decoded by Pillow, with the EXIF orientation applied
    N.colour    3 x 224 x 224: bilinear resize to 256, then a center crop
    N.bicubic   3 x 224 x 224: bicubic resize to 235, then a center crop
    N.squeezed  3 x 224 x 224: resized without preserving the aspect ratio
    N.grey      28 x 28: grayscale

The means and standard deviations match the manifests in the test.
"""

import sys

from PIL import Image, ImageOps
from torchvision import transforms

COLOR = transforms.Compose(
    [
        transforms.Resize(256),
        transforms.CenterCrop(224),
        transforms.ToTensor(),
        transforms.Normalize([0.485, 0.456, 0.406], [0.229, 0.224, 0.225]),
    ]
)
NORMALIZE = COLOR.transforms[-2:]
BICUBIC = transforms.Compose(
    [
        transforms.Resize(235, transforms.InterpolationMode.BICUBIC),
        transforms.CenterCrop(224),
        *NORMALIZE,
    ]
)
SQUEEZED = transforms.Compose([transforms.Resize((224, 224)), *NORMALIZE])
GRAY = transforms.Compose(
    [
        transforms.Grayscale(),
        transforms.Resize(28),
        transforms.CenterCrop(28),
        transforms.ToTensor(),
        transforms.Normalize([0.1307], [0.3081]),
    ]
)

output = sys.argv[1]
for index, path in enumerate(sys.argv[2:]):
    # torchvision's own loader ignores the EXIF orientation.
    image = ImageOps.exif_transpose(Image.open(path)).convert("RGB")
    # RGBA, because our JPEG decoder also produces four bytes per pixel.
    image.convert("RGBA").save(f"{output}/{index}.png", compress_level=1)
    COLOR(image).numpy().tofile(f"{output}/{index}.colour")
    BICUBIC(image).numpy().tofile(f"{output}/{index}.bicubic")
    SQUEEZED(image).numpy().tofile(f"{output}/{index}.squeezed")
    GRAY(image).numpy().tofile(f"{output}/{index}.grey")
