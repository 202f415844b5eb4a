"""What the generators of all formats share."""

import bz2
import gzip
import io
import lzma
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path

import pyarrow as pa
from hypothesis import strategies as st
from numbered_images import png
from PIL import Image

DATA = Path("data")
IMAGES = [png(number) for number in range(251)]


class Refusal(Enum):
    """The only reasons for which dlc may leave records out, each with a pattern of its message."""

    RAGGED_RECORD = "fields"
    UNMATCHED_CAPTION = "matches no image"
    INCOMPATIBLE_TYPES = "type"
    BROTLI = "Brotli"
    XZ = "compressed with xz"
    BZIP2 = "compressed with bzip2"
    # Without records, nothing shows that the only line of a list is a header.
    NO_RECORDS = "no (inputs|images|rows|entries)|a header or an entry"


@dataclass
class Record:
    file: str
    # The number of the record's image, or `None` if the record has no image.
    number: int | None
    kept: dict


@dataclass
class Case:
    """A dataset below `DATA`, and what the format's own library reads from it."""

    extension: str
    records: list[Record]
    # The Arrow type of each kept column, if the format has types.
    kept: dict
    options: list[str] = field(default_factory=list)
    # The reason for which dlc may leave records out. Set only if the generator has caused it.
    refusal: Refusal | None = None


# One section of a shard cannot hold the largest count.
record_counts = st.sampled_from([*range(5, 40), *range(5), 150, 5300])
column_names = st.sampled_from(["id", "Caption", "a b", "a.b", "größe", "_1", "0", "min(x)"])
input_names = st.sampled_from(["image", "jpg", "URL", "content", "my photo"])
shard_names = st.lists(
    st.sampled_from(["0", "10", "9", "part-00000-c000.snappy", "a b", "été", "x%20[1]"]),
    min_size=1,
    max_size=3,
    unique=True,
)


COMPRESSORS = {
    "": bytes,
    # Two members, as `cat` and parallel compressors write them.
    ".gz": lambda content: gzip.compress(content[:20]) + gzip.compress(content[20:]),
    ".zst": lambda content: pa.compress(content, "zstd", asbytes=True),
}
UNSUPPORTED_COMPRESSORS = {
    Refusal.XZ: lambda content: lzma.compress(content, preset=0),
    Refusal.BZIP2: lambda content: bz2.compress(content, 1),
}


def compress(draw, content):
    """Compresses `content` in a random format, regardless of the file's name."""
    if not content:
        # An empty file with the name of a compressed one counts as truncated.
        return gzip.compress(content)
    return COMPRESSORS[draw(st.sampled_from(list(COMPRESSORS)))](content)


def add_unsupported_shard(draw, case, content):
    """Sometimes adds a shard whose compression cannot be read, and whose name does not say so."""
    if case.refusal or draw(st.integers(0, 15)) != 15:
        return
    case.refusal = draw(st.sampled_from(list(UNSUPPORTED_COMPRESSORS)))
    compressed = UNSUPPORTED_COMPRESSORS[case.refusal](content)
    (DATA / f"unsupported{case.extension}").write_bytes(compressed)
    case.records.append(Record("its records", None, {}))


def image_numbers(count):
    def count_from(first):
        return [(first + index) % len(IMAGES) for index in range(count)]

    return st.integers(0, len(IMAGES)).map(count_from)


def image_file(number):
    """Writes an image beside the dataset, and returns its absolute path."""
    stem = ["", "a b ", "é", "a,b;", 'a"', "#%20?", "_DSC"][number % 7]
    path = Path(f"photos/{stem}{number}.png").absolute()
    if not path.exists():
        path.write_bytes(IMAGES[number])
    return str(path)


def read_number(image):
    """Returns the number that an image's color encodes. `image` is its bytes or its path."""
    if not image:
        return None
    with Image.open(io.BytesIO(image) if isinstance(image, bytes) else DATA / image) as decoded:
        return decoded.getpixel((0, 0))[0]
