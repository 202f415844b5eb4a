"""`dlc.show` on untrusted rows and images."""

import gzip
import io
import os
import re
import tarfile
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

import dlc

POSTSCRIPT = b"%!PS-Adobe-3.0 EPSF-3.0\n%%BoundingBox: 0 0 16 16\n%%EndComments\n"
PHOTO = "photos/00.png"


def show(file, images=".", **columns):
    return dlc.show(pa.Table.from_pylist([{"file": file, "error": None, **columns}]), images).html


def pictures(html):
    return re.findall('base64,([^"]*)', html)


def encode(format, mode="L", size=(16, 16)):
    file = io.BytesIO()
    Image.new(mode, size).save(file, format)
    return file.getvalue()


def archive(*members):
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as shard:
        for name, content in members:
            member = tarfile.TarInfo(name)
            member.size = len(content)
            shard.addfile(member, io.BytesIO(content))
    return file.getvalue()


def galleries_of_original(content):
    Path("a.png").write_bytes(content)
    Path("a.tar").write_bytes(archive(("a.png", content)))
    pq.write_table(pa.table({"image": [content]}), "a.parquet")
    in_memory = show("000000000.jpg", [content])
    return [in_memory, *map(show, ["a.png", "a.tar/a.png", "a.parquet#0"])]


def test_only_the_formats_of_dlc_are_shown():
    for format in ["JPEG", "PNG", "WEBP", "TIFF"]:
        assert all("<img" in html for html in galleries_of_original(encode(format))), format
    bomb = encode("PNG", "1", (30_000, 30_000))
    for content in [POSTSCRIPT, encode("PCX"), bomb]:
        assert not any("<img" in html for html in galleries_of_original(content))


def test_a_forged_map_is_not_drawn():
    plain = pictures(show(PHOTO))
    for content in [POSTSCRIPT, encode("PNG")[:45], encode("PNG", "1", (30_000, 30_000))]:
        assert pictures(show(PHOTO, width=16, height=16, mask={"bytes": content})) == plain
    with pytest.raises(dlc.InvalidInputError, match="`mask`"):
        show(PHOTO, width=16, height=16, mask={"bytes": 1 << 40})


def test_the_name_of_an_archive_need_not_show_its_compression():
    content = archive(("a.png", encode("PNG")), ("b.png", Path(PHOTO).read_bytes()))
    for shard in [content, gzip.compress(content)]:
        Path("shard.tar").write_bytes(shard)
        assert pictures(show("shard.tar/b.png")) == pictures(show(PHOTO))


def test_a_row_cannot_lead_out_of_the_inputs():
    private = Path(PHOTO).rename("private.png").absolute()
    Path("private.tar").write_bytes(archive(("a.png", private.read_bytes())))
    pq.write_table(pa.table({"image": [{"bytes": None, "path": str(private)}]}), "photos/a.parquet")
    Path("photos/b.tar").write_bytes(archive())
    names = [str(private), private.as_uri(), "../private.png", "../private.tar/a.png"]
    for images in [None, "photos", "photos/*.png", ["photos/01.png"]]:
        for name in [*names, "a.parquet#0", "b.tar/../../private.png"]:
            assert "<img" not in show(name, images)
    for images in ["photos/a.parquet", [private]]:
        assert "<img" in show(str(private), images)


def test_a_pipe_is_not_opened():
    """Nothing writes to these pipes, so opening one would block."""
    for name, entry in [("a.png", "a.png"), ("a.tar", "a.tar/a.png"), ("a.parquet", "a.parquet#0")]:
        os.mkfifo(name)
        assert "no preview" in show(entry) and "no preview" in show(entry, [entry])


@pytest.mark.parametrize(
    "entry",
    [
        "https://me:SECRET@host/a.jpg?sig=SECRET",
        "https://SECRET@host/a b.jpg#SECRET",
        "//host/a.jpg?sig=SECRET",
        "host/a.jpg?SECRET",
        "host/a.jpg;id=SECRET&name=a.jpg",
        "http:/me:SECRET SECRET@host/a.jpg",
        "http://me:12/SECRET@host/a.jpg",
        "http://me:SECRET?SECRET@host/a.jpg",
        "me:SECRET@host",
    ],
)
def test_no_password_and_no_parameter_is_shown(entry):
    for html in [
        show(entry),
        show(entry, [entry]),
        show(entry, error=f"cannot read /lists/{entry}: it is missing"),
        show(PHOTO, url=entry, label="red", confidence=1.0, input_label=entry),
    ]:
        assert "SECRET" not in html


def test_ordinary_names_stay_readable():
    for name in ["part-0.parquet#12.3", "album #2/why?.png", "icon@2x.png"]:
        assert f">{name}<" in show(name)
