"""Each format in each of its modes, through functions that depend on Pillow's mode."""

from pathlib import Path

import numpy as np
import pytest
from differential import MEAN_DIFFERENCE_MAX, ORIENTATION, write_identity
from PIL import Image, ImageOps, PngImagePlugin

import dlc

# Pillow also writes a bilevel TGA, which that format does not have. A TIFF in the mode P or
# LA gets an error row.
MODES = {
    "bmp": ["1", "L", "P", "RGB"],
    "gif": ["1", "L", "P"],
    "jpg": ["L", "RGB"],
    "png": ["1", "L", "LA", "P", "RGB", "RGBA"],
    "pnm": ["1", "L", "RGB"],
    "tga": ["L", "LA", "P", "RGB", "RGBA"],
    "tif": ["1", "L", "RGB", "RGBA"],
    "webp": ["RGB", "RGBA"],
}


def on_white(image):
    return Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))


CONVERSIONS = {
    "none, as in CLIP": lambda image: image,
    "after RGB, as in transformers": lambda image: on_white(image.convert("RGB")),
    "unless RGB": lambda image: image if image.mode == "RGB" else on_white(image),
    "by mode": lambda image: on_white(image) if image.mode in ("RGBA", "LA", "P") else image,
}


def with_xmp(text, orientation=None):
    """Returns options for Pillow's `save` that embed `text` as XMP in each format."""
    chunks = PngImagePlugin.PngInfo()
    chunks.add_itxt("XML:com.adobe.xmp", text, zip=text.startswith("<"))
    options = {"xmp": text.encode(), "pnginfo": chunks, "tiffinfo": {700: text.encode()}}
    if orientation:
        options["exif"] = Image.Exif()
        options["exif"][ORIENTATION] = options["tiffinfo"][ORIENTATION] = orientation
    return options


def write_files(directory):
    directory.mkdir()
    pixels = np.random.default_rng(0).integers(0, 256, (41, 41, 4), np.uint8)
    pixels[:20, :10] = 77
    for extension, modes in MODES.items():
        for mode in modes:
            image = Image.fromarray(pixels if "A" in mode else pixels[..., :3]).convert(mode)
            variants = {
                "plain": {},
                "attribute": with_xmp('tiff:Orientation="6"'),
                "element": with_xmp("<tiff:Orientation>3</tiff:Orientation>"),
                "overruled": with_xmp('tiff:Orientation="6"', orientation=1),
                "key": {} if "A" in mode else {"transparency": image.getpixel((0, 0))},
            }
            for name, options in variants.items():
                path = directory / f"{mode}-{name}.{extension}"
                image.save(path, lossless=True, optimize=False, **options)


@pytest.mark.parametrize("conversion", CONVERSIONS)
def test_each_file_gives_pillows_tensor(conversion):
    def function(image):
        return np.float32(CONVERSIONS[conversion](image).resize((8, 8)).convert("RGB"))

    write_files(Path("files"))
    write_identity("identity.onnx", 4)
    rows = dlc.infer(dlc.Model.from_onnx("identity.onnx", function), "files", full_decode=True)
    assert len(rows) == len(list(Path("files").iterdir()))
    wrong = []
    for row in rows.to_pylist():
        expected = function(ImageOps.exif_transpose(Image.open(f"files/{row['file']}"))).ravel()
        if row["error"] or abs(row["y"] - expected).mean() > MEAN_DIFFERENCE_MAX:
            wrong.append(row["file"])
    assert not wrong, " ".join(wrong)
