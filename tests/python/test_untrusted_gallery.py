"""`dlc.show` on untrusted rows and images."""

import gzip
import io
import os
import tarfile
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import EpsImagePlugin, Image

import dlc

POSTSCRIPT = b"%!PS-Adobe-3.0 EPSF-3.0\n%%BoundingBox: 0 0 16 16\n%%EndComments\n"
PHOTO = "photos/00.png"


def show(file, images=None, **columns):
    return dlc.show(pa.Table.from_pylist([{"file": file, "error": None, **columns}]), images).html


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


def galleries_of_map(content):
    png = {"bytes": content}
    tasks = [{"mask": png}, {"mask": png, "areas": []}, {"depth": png, "depth_min": 0}]
    return [show(PHOTO, width=16, height=16, **columns) for columns in tasks]


def test_only_the_formats_of_dlc_are_opened(monkeypatch):
    started = []
    monkeypatch.setattr(EpsImagePlugin, "Ghostscript", lambda *_, **__: started.append(True))
    for format in ["JPEG", "PNG", "WEBP", "GIF", "BMP", "TIFF", "PPM", "TGA"]:
        assert all("<img" in html for html in galleries_of_original(encode(format))), format
    assert all("<img" in html for html in galleries_of_map(encode("PNG")))
    for content in [POSTSCRIPT, encode("PCX"), encode("ICO")]:
        assert all("no preview" in html for html in galleries_of_original(content))
    for content in [POSTSCRIPT, encode("TIFF"), encode("PNG")[:45], None, 1 << 40]:
        assert all("no preview" in html for html in galleries_of_map(content))
    assert not started


def test_a_bomb_is_refused_before_it_is_decoded():
    bomb = encode("PNG", "1", (8_200, 8_200))
    assert all("too large" in html for html in galleries_of_original(bomb) + galleries_of_map(bomb))
    for kind in [tarfile.REGTYPE, tarfile.GNUTYPE_LONGNAME]:
        member = tarfile.TarInfo("a.png")
        member.type, member.size = kind, 1 << 28
        Path("bomb.tar").write_bytes(member.tobuf())
        os.truncate("bomb.tar", 512 + member.size)
        assert "exceeds 64 MiB" in show("bomb.tar/a.png")
    member.type = tarfile.REGTYPE
    zeros = pa.compress(bytes(1 << 20), "zstd", asbytes=True)
    Path("bomb.tar").write_bytes(pa.compress(member.tobuf(), "zstd", asbytes=True) + zeros * 200)
    assert "expands" in show("bomb.tar/b.png")


def test_a_member_is_shown_only_if_its_name_is_unique():
    black, red = encode("PNG"), Path(PHOTO).read_bytes()
    content = archive(("a.png", black), ("b.png", red)) + archive(("./a.png", red))
    # The name of an archive need not show its compression.
    for shard in [content, gzip.compress(content), content[:2_100] + b"damage"]:
        Path("shard.tar").write_bytes(shard)
        assert "<img" in show("shard.tar/b.png")
    Path("shard.tar").write_bytes(content)
    assert "2 members" in show("shard.tar/a.png")


def test_a_row_cannot_lead_out_of_the_inputs():
    private = Path(PHOTO).rename("private.png").absolute()
    Path("private.tar").write_bytes(archive(("a.png", private.read_bytes())))
    pq.write_table(pa.table({"image": [{"bytes": None, "path": str(private)}]}), "photos/a.parquet")
    names = [str(private), private.as_uri(), "../private.png", "../private.tar/a.png"]
    for images in ["photos", "photos/*.png", ["photos/01.png"]]:
        for name in [*names, "a.parquet#0"]:
            assert "no preview" in show(name, images)
    for images in [None, "photos/a.parquet", [private]]:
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
