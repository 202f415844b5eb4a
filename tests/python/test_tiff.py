"""TIFF files in random layouts, compared with the arrays that tifffile has written into them."""

import io
from pathlib import Path

import numpy as np
import onnx
import tifffile
from PIL import Image, ImageDraw, TiffImagePlugin

import dlc

SIDE = 40
TILE = 16
ORIENTATION = 0x112
NO_DATA = 42113
MANIFEST = f"""
name = "pixels"
architecture = "onnx"
weights = "pixels.onnx"
task = "raw"
input = {{ channels = 3, height = {SIDE}, width = {SIDE} }}
mean = [0.0, 0.0, 0.0]
std = [1.0, 1.0, 1.0]
outputs = [{{ name = "y" }}]
"""


def decode(files):
    graph = f"pixels (float[n, 3, {SIDE}, {SIDE}] x) => (float[n, m] y) {{ y = Flatten(x) }}"
    model = onnx.parser.parse_model('<ir_version: 8, opset_import: ["" : 17]>' + graph)
    onnx.save(model, "pixels.onnx")
    Path("pixels.toml").write_text(MANIFEST)
    return dlc.Predictor("pixels.onnx")(files).to_pylist()


def sparse_tiles(planes):
    """Yields the tiles of each plane, but `None` for the second one."""
    for plane in planes:
        for top in range(0, SIDE, TILE):
            for left in range(0, SIDE, TILE):
                yield (
                    plane[top : top + TILE, left : left + TILE]
                    if (top, left) != (0, TILE)
                    else None
                )


def write_random_tiff(path, random):
    """Writes a random TIFF. Returns its options, and its upright pixels as [3, height, width]."""

    def pick(*choices):
        return choices[random.integers(len(choices))]

    bits = pick(8, 8, 16)
    further = pick([], [], ["unassalpha"], ["unspecified"], ["unassalpha", "unspecified"])
    bands = random.integers(0, 2**bits, (3 + len(further), SIDE, SIDE), f"uint{bits}")
    is_rotated = pick(False, True)
    options = {
        **pick({}, {"compression": "zlib"}, {"compression": "zlib", "predictor": 2}),
        **pick({}, {"rowsperstrip": 7}, {"tile": (TILE, TILE)}, {"tile": (TILE, TILE)}),
        "planarconfig": pick("contig", "separate"),
        "bigtiff": pick(False, True),
        "byteorder": pick("<", ">"),
        "extrasamples": further or None,
        "extratags": [(ORIENTATION, "H", 1, 6 if is_rotated else 1), (NO_DATA, "s", 0, "99")],
    }
    is_planar = options["planarconfig"] == "separate"
    data = bands if is_planar else bands.transpose(1, 2, 0)
    if "tile" in options and "compression" in options and pick(False, True):
        bands[:, :TILE, TILE : 2 * TILE] = 99
        options.update(shape=data.shape, dtype=data.dtype)
        data = sparse_tiles(data if is_planar else [data])
    tifffile.imwrite(path, data, photometric="rgb", **options)
    return options, np.rot90(bands[:3] >> (bits - 8), -is_rotated, (1, 2))


def test_each_layout_gives_the_pixels_that_were_written():
    random = np.random.default_rng(0)
    files = [f"{number}.tif" for number in range(300)]
    cases = [write_random_tiff(file, random) for file in files]
    wrong = [
        (options, row["error"])
        for (options, pixels), row in zip(cases, decode(files))
        if row["error"] or not np.allclose(row["y"], pixels.ravel() / 255, atol=1e-4)
    ]
    assert not wrong, f"{len(wrong)} files are misread"


def test_floats_beyond_white_are_refused():
    for white in [1, 255]:
        tifffile.imwrite(f"{white}.tif", np.full((9, 9, 3), white, np.float32), photometric="rgb")
    usual, scaled = decode(["1.tif", "255.tif"])
    assert np.allclose(usual["y"], 1)
    assert "floats far above 1" in scaled["error"]


def encode_lzw(tile):
    """Returns the pixels of `tile` as libtiff compresses them."""
    file = io.BytesIO()
    Image.fromarray(tile).save(file, "TIFF", compression="tiff_lzw", strip_size=tile.nbytes)
    tags = Image.open(file).tag_v2
    [offset], [length] = tags[TiffImagePlugin.STRIPOFFSETS], tags[TiffImagePlugin.STRIPBYTECOUNTS]
    return file.getvalue()[offset : offset + length]


def test_drawings_in_tiles_with_lzw_are_complete():
    random = np.random.default_rng(0)
    for number in range(20):
        drawing = Image.new("RGB", (512, 256), "white")
        for x, y in random.integers(0, 400, (6, 2)).tolist():
            ImageDraw.Draw(drawing).ellipse([x, y, x + 90, y + 60], fill=(x % 256, y % 256, 0))
        drawing.crop((0, 0, 400 + number, 256)).save(f"{number}.png")
        tiles = map(encode_lzw, np.hsplit(np.asarray(drawing), 2))
        layout = {"shape": (256, 400 + number, 3), "dtype": "uint8", "tile": (256, 256)}
        # tifffile has no encoder of LZW, but takes encoded tiles.
        tifffile.imwrite(f"{number}.tif", tiles, photometric="rgb", compression="zlib", **layout)
        with tifffile.TiffFile(f"{number}.tif", mode="r+b") as file:
            file.pages[0].tags["Compression"].overwrite(tifffile.COMPRESSION.LZW)
    rows = [decode([f"{number}.{kind}" for number in range(20)]) for kind in ["tif", "png"]]
    assert [row | {"file": ""} for row in rows[0]] == [row | {"file": ""} for row in rows[1]]
