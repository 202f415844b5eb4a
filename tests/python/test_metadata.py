"""`--metadata`, compared with Pillow and `hashlib`."""

import ctypes.util
import hashlib
import itertools
import json
import struct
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
        # Pillow would write the block again, which it cannot do with every type that it reads.
        image.info.pop("exif", None)
        ImageOps.exif_transpose(image, in_place=True)
        width, height = image.size

    def to_text(value):
        return (value.decode() if isinstance(value, bytes) else value).rstrip("\0")

    def degrees(angle, side):
        if not position:
            return None
        parts = position[angle] if isinstance(position[angle], tuple | bytes) else [position[angle]]
        value = sum(float(part) / 60**place for place, part in enumerate(parts))
        return pytest.approx(-value if to_text(position[side]) in "SW" else value, abs=1e-12)

    return {
        "width": width,
        "height": height,
        "format": image.format,
        "bytes": path.stat().st_size,
        "sha256": hashlib.sha256(path.read_bytes()).hexdigest(),
        "taken_at": time and datetime.strptime(to_text(time), TIME_FORMAT),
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
    # The latitude becomes three signed fractions, of which the first is -1.
    negative = intact.replace(b"\0\2\0\5\0\0\0\3", b"\0\2\0\x0a\0\0\0\3")
    negative = negative.replace(struct.pack(">3l", 1, 1, 2), struct.pack(">3l", -1, 1, 2))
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
        "negative": (negative, True, False),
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


BYTE, ASCII, SHORT, LONG, RATIONAL, UNDEFINED, SIGNED_RATIONAL = 1, 2, 3, 4, 5, 7, 10
# The format of one value in `struct`, for each TIFF type that Pillow reads.
INTEGER_FORMATS = {SHORT: "H", LONG: "L", 6: "b", 8: "h", 9: "l", 13: "L", 16: "Q"}
NUMBER_FORMATS = {**INTEGER_FORMATS, BYTE: "B", RATIONAL: "2L", SIGNED_RATIONAL: "2l"}
NUMBER_FORMATS |= {11: "f", 12: "d"}
FORMATS = {**NUMBER_FORMATS, ASCII: "B", UNDEFINED: "B"}


def pack_directory(entries, offset, order):
    """Returns a directory that begins at `offset`, followed by its long values. Each of `entries`
    is a tag, a type and values."""
    table = struct.pack(f"{order}H", len(entries))
    overflow = b""
    for tag, kind, values in entries:
        data = b""
        for value in values:
            scale = {RATIONAL: 8, SIGNED_RATIONAL: -8 if value % 2 else 8}.get(kind)
            parts = [int(value * scale), scale] if scale else [value]
            data += struct.pack(order + FORMATS[kind], *parts)
        if len(data) > 4:
            position = offset + 6 + 12 * len(entries) + len(overflow)
            overflow += data
            data = struct.pack(f"{order}L", position)
        table += struct.pack(f"{order}HHL4s", tag, kind, len(values), data)
    return table + bytes(4) + overflow


def make_exif_of_any_types(random):
    def pick(options):
        return list(options)[random.integers(len(options))]

    def text(tag, value):
        return tag, pick([ASCII, BYTE, UNDEFINED]), value.encode() + bytes(pick([0, 1, 3]))

    def angle(tag):
        kind = pick(NUMBER_FORMATS)
        parts = random.integers(0, 60, pick([1, 2, 3, 3])).tolist()
        if kind in [RATIONAL, SIGNED_RATIONAL, 11, 12]:
            parts[-1] += 0.125
        return tag, kind, parts

    order = pick("<>")
    # A signed byte can point to these offsets.
    exif_offset, gps_offset, first_offset = 8, 64, 200
    exif = [text(Base.DateTimeOriginal, f"{random.integers(1900, 2100)}:02:28 23:59:58")]
    # The orientation counts only in the first directory.
    exif.append((Base.Orientation, SHORT, [6]))
    gps = [text(GPS.GPSLatitudeRef, pick("NS")), angle(GPS.GPSLatitude)]
    gps += [text(GPS.GPSLongitudeRef, pick("EW")), angle(GPS.GPSLongitude)]
    first = [(Base.Orientation, pick(FORMATS), [pick([1, 5, 6, 7, 8, 9]), 1][: pick([0, 1, 1, 2])])]
    for tag, offset in [(IFD.Exif, exif_offset), (IFD.GPSInfo, gps_offset)]:
        first.append((tag, pick(INTEGER_FORMATS), [offset] * pick([1, 1, 2])))
    block = (b"II" if order == "<" else b"MM") + struct.pack(f"{order}HL", 42, first_offset)
    for entries, offset in [(exif, exif_offset), (gps, gps_offset), (first, first_offset)]:
        assert len(block) <= offset
        block = block.ljust(offset, b"\0") + pack_directory(entries, offset, order)
    return b"Exif\0\0" + block


@pytest.mark.filterwarnings("ignore:Metadata Warning")
def test_each_entry_may_have_any_type_that_pillow_reads():
    random = np.random.default_rng(0)
    Path("cases").mkdir()
    paths = [Path(f"cases/{number}.{['jpg', 'png', 'webp'][number % 3]}") for number in range(300)]
    for path in paths:
        Image.new("RGB", (16, 8)).save(path, exif=make_exif_of_any_types(random))
    found = dlc.infer("colors.onnx", paths, metadata=True)["metadata"].to_pylist()
    for path, metadata in zip(paths, found, strict=True):
        assert metadata == describe_with_pillow(path), path
        assert metadata["taken_at"] and metadata["latitude"] is not None
    assert 50 < sum(metadata["width"] == 8 for metadata in found) < 250


def test_the_metadata_of_big_tiff_is_that_of_pillow():
    exif = make_exif()
    exif[Base.Orientation] = 6
    path = Path("big.tif")
    Image.new("RGB", (16, 8)).save(path, exif=exif.tobytes(), big_tiff=True)
    [metadata] = dlc.infer("colors.onnx", [path], metadata=True)["metadata"].to_pylist()
    assert metadata == describe_with_pillow(path)
    assert metadata["taken_at"] and metadata["latitude"] and metadata["width"] == 8
