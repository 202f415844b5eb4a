"""`--metadata`, compared with Pillow and `hashlib`."""

import ctypes.util
import hashlib
import itertools
import json
from datetime import datetime, timedelta
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from conftest import command
from PIL import Image, ImageOps
from PIL.ExifTags import GPS, IFD, Base
from PIL.TiffImagePlugin import IFDRational

import dlc

TIME_FORMAT = "%Y:%m:%d %H:%M:%S"
EXTENSIONS = ["jpg", "mpo", "png", "webp", "animated.webp", "tif", "gif", "bmp", "ppm", "tga"]


def make_exif(time="2020:02:29 23:59:58", latitude=(1, 2, 3), longitude=(4, 5, 6), sides="NE"):
    exif = Image.Exif()
    # This is the time of the last edit, which must not count.
    exif[Base.DateTime] = "2001:01:01 01:01:01"
    exif[IFD.Exif] = {Base.DateTimeOriginal: time}
    exif[IFD.GPSInfo] = {
        GPS.GPSLatitudeRef: sides[0],
        GPS.GPSLatitude: tuple(map(IFDRational, latitude)),
        GPS.GPSLongitudeRef: sides[1],
        GPS.GPSLongitude: tuple(map(IFDRational, longitude)),
    }
    return exif


def write_files(extension):
    """Writes an image for each orientation in each hemisphere."""
    random = np.random.default_rng(0)
    for orientation, sides in itertools.product(range(1, 9), ["NE", "NW", "SE", "SW"]):
        time = datetime(1900, 1, 1) + timedelta(seconds=int(random.integers(2**32)))
        angles = [random.integers(0, [limit, 60, 60]).tolist() for limit in [90, 180]]
        angles[0][2] += 0.125
        exif = make_exif(time.strftime(TIME_FORMAT), *angles, sides)
        exif[Base.Orientation] = orientation
        exif.endian = random.choice(["<", ">"])
        image = Image.new("RGB", tuple(2 * random.integers(32, 150, 2)), "teal")
        frames = {}
        if extension in ["mpo", "animated.webp"]:
            frames = {"save_all": True, "append_images": [ImageOps.invert(image)]}
        image.save(f"photos/{orientation}{sides}.{extension}", exif=exif.tobytes(), **frames)


def describe_with_pillow(path):
    with open(path, "rb") as file, Image.open(file) as image:
        time = image.getexif().get_ifd(IFD.Exif).get(Base.DateTimeOriginal)
        position = image.getexif().get_ifd(IFD.GPSInfo)
        width, height = ImageOps.exif_transpose(image).size

    def degrees(angle, side):
        if not position:
            return None
        value = sum(float(part) / 60**place for place, part in enumerate(position[angle]))
        return pytest.approx(-value if position[side] in "SW" else value, abs=1e-12)

    return {
        "width": width,
        "height": height,
        "format": image.format,
        "bytes": path.stat().st_size,
        "sha256": hashlib.sha256(path.read_bytes()).hexdigest(),
        "taken_at": time and datetime.strptime(time, TIME_FORMAT),
        "latitude": degrees(GPS.GPSLatitude, GPS.GPSLatitudeRef),
        "longitude": degrees(GPS.GPSLongitude, GPS.GPSLongitudeRef),
    }


def check_like_pillow(extensions, formats_with_exif):
    for extension in extensions:
        write_files(extension)
    paths = sorted(Path("photos").iterdir())
    table = dlc.infer("colors.onnx", paths, metadata=True)
    found = table["metadata"].to_pylist()
    for path, metadata in zip(paths, found, strict=True):
        assert metadata == describe_with_pillow(path), path
    assert {it["format"] for it in found if it["taken_at"] and it["latitude"]} == formats_with_exif
    assert table["metadata"].type["taken_at"].type == pa.timestamp("us")


def test_the_metadata_is_that_of_pillow():
    check_like_pillow(EXTENSIONS, {"JPEG", "MPO", "PNG", "WEBP", "TIFF"})


@pytest.mark.skipif(not ctypes.util.find_library("heif"), reason="libheif is not installed")
def test_the_metadata_of_avif_is_that_of_pillow():
    check_like_pillow(["avif"], {"AVIF"})


@pytest.mark.parametrize("extension", ["jpg", "png", "webp"])
def test_damaged_exif_gives_nulls_and_no_error(extension):
    intact = make_exif().tobytes()
    void = make_exif(latitude=(0, 0, 0), longitude=(0, 0, 0))
    void[IFD.GPSInfo][GPS.GPSStatus] = "V"
    # Each case says whether the time and the position remain.
    cases = {
        "intact": (intact, True, True),
        "garbage": (b"Exif\0\0" + bytes(range(200)), False, False),
        "cut": (intact[:30], False, False),
        "zeros": (make_exif(time="0000:00:00 00:00:00"), False, True),
        "no-leap-year": (make_exif(time="2021:02:29 00:00:00"), False, True),
        "twelve-hours": (make_exif(time="2020:02:29 11:59:58 PM"), False, True),
        "void": (void, True, False),
        "too-many-minutes": (make_exif(latitude=(1, 999, 0)), True, False),
        "no-fix": (make_exif(latitude=[IFDRational(0, 0)] * 3), True, False),
        "beyond-the-pole": (make_exif(latitude=(90, 0, 1)), True, False),
        "no-side": (make_exif(sides=["", "E"]), True, False),
    }
    Path("cases").mkdir()
    for name, (exif, *_) in cases.items():
        Image.new("RGB", (16, 16)).save(f"cases/{name}.{extension}", exif=exif)
    command("infer", "colors.onnx", "./cases", "--metadata", "--out", "rows.jsonl")
    rows = map(json.loads, Path("rows.jsonl").read_text().splitlines())
    found = {Path(row["file"]).stem: row["metadata"] for row in rows}
    for name, (_, has_time, has_position) in cases.items():
        assert found[name]["taken_at"] == ("2020-02-29T23:59:58" if has_time else None), name
        for angle in ["latitude", "longitude"]:
            assert (found[name][angle] is not None) == has_position, name
