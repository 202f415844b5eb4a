"""WebDataset shards, written and read back by `tarfile`."""

import io
import random
import tarfile

import cases
import pyarrow as pa
import random_columns
from cases import DATA, IMAGES, Case, Record, Refusal
from hypothesis import strategies as st

# The long stems exceed the name field of a tar header.
stems = st.sampled_from(
    ["{}", "a/{}", "é {}", "v1.2/{}", "_DSC{}", "x" * 120 + "{}", "d/" * 60 + "{}"]
)


def draw_members(draw, has_dots):
    count = draw(cases.record_counts)
    numbers = draw(cases.image_numbers(count))
    patterns = draw(random_columns.sequences(stems, count))
    captions = draw(random_columns.sequences(random_columns.texts | st.none(), count))
    extension = draw(st.sampled_from([".png", ".PNG", ".jpg"]))
    is_image_first = draw(st.booleans())
    # Padding ends a section after a few samples.
    padding = bytes(draw(st.sampled_from([0, 0, 1, 512, 6_000_000 // max(count, 1)])))
    members = []
    for index in range(count):
        stem = f"shoe.{index}" if has_dots else patterns[index].format(index)
        sample = [(stem + extension, IMAGES[numbers[index]] + padding)]
        if captions[index] is not None:
            sample.append((stem + ".txt", f"{captions[index]}{index}{captions[index]}".encode()))
        members += sample if is_image_first else reversed(sample)
    return members


def format_archive(draw, members):
    file = io.BytesIO()
    dialect = draw(st.sampled_from([tarfile.PAX_FORMAT, tarfile.GNU_FORMAT]))
    with tarfile.open(fileobj=file, mode="w", format=dialect) as archive:
        prefix = draw(st.sampled_from(["", "./"]))
        if prefix:
            archive.add(".", recursive=False)
        # A fractional mtime needs a PAX header of its own.
        mtime = draw(st.sampled_from([0, 1.5]))
        for name, content in members:
            header = tarfile.TarInfo(prefix + name)
            header.size = len(content)
            header.mtime = mtime
            archive.addfile(header, io.BytesIO(content))
    return file.getvalue()


def read_back(path, uncompressed):
    with tarfile.open(fileobj=io.BytesIO(uncompressed)) as archive:
        files = (member for member in archive if member.isfile())
        contents = {member.name: archive.extractfile(member).read() for member in files}
    for name, content in contents.items():
        stem, extension = name.rsplit(".", 1)
        if extension != "txt":
            caption = contents.get(f"{stem}.txt")
            file = f"{path.name}/{name.removeprefix('./')}"
            yield Record(file, cases.read_number(content), {"txt": caption and caption.decode()})


def generate(draw):
    case = Case(draw(st.sampled_from([".tar", ".tar.gz", ".tgz", ".tar.zst"])), [], {})
    layout = draw(st.sampled_from(["sorted", "sorted", "dotted", "shuffled"]))
    for name in draw(cases.shard_names):
        members = draw_members(draw, has_dots=layout == "dotted")
        if layout == "shuffled":
            random.Random(draw(st.integers())).shuffle(members)
        path = DATA / (name + case.extension)
        archive = format_archive(draw, members)
        path.write_bytes(cases.compress(draw, archive))
        case.records += read_back(path, archive)
    if any(record.kept["txt"] for record in case.records):
        case.kept = {"txt": pa.string()}
        # WebDataset itself cannot match these captions.
        case.refusal = None if layout == "sorted" else Refusal.UNMATCHED_CAPTION
    cases.add_unsupported_shard(draw, case, archive[:100_000])
    return case
