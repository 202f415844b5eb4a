"""A small dataset in each format, and the changes that may happen to it overnight.

Its records are in groups, each of which is a subdirectory, a list or a shard.
"""

import hashlib
import io
import os
import shutil
import tarfile
from dataclasses import dataclass, replace
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
from numbered_images import png

# The glob of each kind below the root, and the extension of its groups.
KINDS = {
    "directory": ("", ""),
    "csv list": ("*.csv", ".csv"),
    "parquet list": ("*.parquet", ".parquet"),
    "tar": ("*.tar", ".tar"),
    "tar directory": ("", ".tar"),
    "tar range": ("{0..2}.tar", ".tar"),
    "parquet": ("*.parquet", ".parquet"),
}
GROUPS = "012"
# Markers that replace the number of an image. In a table, BAD stands for any error row.
BAD = "bad"
UNREADABLE = "unreadable"
ROOT = Path("outer/dataset")
LARGE_GROUP_RECORDS = 12


@dataclass(frozen=True)
class Record:
    group: str
    name: str
    # The value of the record's kept column, or its true label if the dataset is a directory.
    tag: str
    image: int | str


@dataclass(frozen=True)
class Row:
    file: str
    tag: str | None
    image: int | str


class Dataset:
    def __init__(self, kind):
        self.glob, self.extension = KINDS[kind]
        self.is_list = kind.endswith("list")
        self.has_shards = bool(self.extension) and not self.is_list
        self.records = []
        # For each damaged group, how many of its records can still be read.
        self.intact = {}
        # The groups that exist even without records, and show no sign of damage.
        self.emptied = set()
        self.has_stray_file = False
        # Whether the command names the directory that contains the dataset.
        self.is_nested = False
        # Which modification times the image files get: see `restore_with_times`.
        self.times = "own"

    def restore_with_times(self, times):
        """Each run gets a new copy. Its times follow the content, are "new", or are all "equal"."""
        self.times = times

    def add(self, record):
        self.records = [*self.records, record]

    def fill(self, group):
        for number in range(LARGE_GROUP_RECORDS):
            self.add(Record(group, f"{group}-{number}", "x", 100 + number))

    def empty(self, group):
        self.records = [record for record in self.records if record.group != group]
        self.emptied.add(group)

    def rename_all(self):
        self.records = [replace(record, name=record.name + "r") for record in self.records]

    def reuse_paths(self, group):
        """Gives each record of `group` another image."""
        for position, record in enumerate(self.records):
            if record.group == group and record.image not in (BAD, UNREADABLE):
                self.edit(position, "image", record.image % 200 + 1)

    def toggle_stray_file(self):
        self.has_stray_file = not self.has_stray_file

    def toggle_nesting(self):
        self.is_nested = not self.is_nested

    def delete(self, position):
        self._splice(position, lambda record: [])

    def repeat(self, position):
        self._splice(position, lambda record: [record, record])

    def edit(self, position, field, value):
        self._splice(position, lambda record: [replace(record, **{field: value})])

    def _splice(self, position, change):
        if self.records:
            at = position % len(self.records)
            self.records = self.records[:at] + change(self.records[at]) + self.records[at + 1 :]

    def rename_group(self, old, new):
        self.records = [
            replace(record, group=new) if record.group == old else record for record in self.records
        ]

    def reverse(self):
        self.records = self.records[::-1]

    def damage(self, group, intact):
        self.intact[group] = intact if self.extension in (".tar", ".csv") else 0

    def repair(self):
        self.intact.clear()

    def _group(self, group):
        """Returns the records of `group` that can be listed."""
        records = [record for record in self.records if record.group == group]
        if self.is_list:
            images = {record.name: record.image for record in self.records}
            records = [replace(record, image=images[record.name]) for record in records]
        elif self.extension != ".parquet":
            records = list({record.name: record for record in records}.values())
        return records[: self.intact.get(group)]

    def _exists(self, group):
        return bool(self._group(group)) or group in self.intact or group in self.emptied

    def inputs(self):
        """Returns a row for each input that dlc can list."""
        groups = [enumerate(self._group(group)) for group in GROUPS]
        return [self._row(position, record) for group in groups for position, record in group]

    def _row(self, position, record):
        if self.is_list:
            return Row(f"images/{record.name}.png", record.tag, record.image)
        if not self.has_shards:
            return Row(f"{record.group}/{record.name}.png", None, record.image)
        place = f"#{position}" if self.extension == ".parquet" else f"/{record.name}.png"
        image = BAD if record.image == UNREADABLE else record.image
        return Row(record.group + self.extension + place, record.tag, image)

    def unread_paths(self):
        """Returns the lists and shards that are damaged, or missing from a range."""
        if not self.extension:
            return []
        missing = [group for group in GROUPS if ".." in self.glob and not self._exists(group)]
        return [group + self.extension for group in [*self.intact, *missing]]

    def is_below_unread_path(self, file):
        # A row does not record its list.
        return any(self.is_list or file.startswith(path) for path in self.unread_paths())

    def is_below_empty_place(self, file):
        """Returns whether `file` may have been in a directory, a list or a shard without images."""
        groups = [group for group in GROUPS if self._exists(group) and not self._group(group)]
        return any(self.is_list or file.startswith(group) for group in groups)

    def has_broken_link(self):
        """Returns whether the listing meets a broken link. It does not examine a list's entries."""
        return not self.extension and any(row.image == UNREADABLE for row in self.inputs())

    def has_only_nulls(self):
        """Returns whether no record of the Parquet shards has a value, so that none is an input."""
        records = [record for group in GROUPS for record in self._group(group)]
        is_parquet = self.has_shards and self.extension == ".parquet"
        return is_parquet and all(record.image == UNREADABLE for record in records)

    def shards(self):
        """Returns the content of each shard that exists."""
        groups = [group for group in GROUPS if self.has_shards and self._exists(group)]
        return {group + self.extension: self._encode_group(group) for group in groups}

    def write(self, append):
        """Writes all files anew, and returns the arguments that name them."""
        shutil.rmtree(ROOT, ignore_errors=True)
        ROOT.mkdir(parents=True)
        dataset = ROOT / self.glob
        # Only `--append` accepts another dataset. The entries of a list need no root.
        if self.is_nested and append and not self.is_list:
            dataset = ROOT.parent / "*" / self.glob if self.glob else ROOT.parent
        if self.has_stray_file and self.inputs():
            self._write_stray_file()
        if not self.has_shards:
            for row in self.inputs():
                _write(row.file, _encode(row.image))
                # `--append` compares only sizes and times.
                if self.times != "own" and not append and row.image != UNREADABLE:
                    os.utime(ROOT / row.file, None if self.times == "new" else (0, 0))
        if not self.extension:
            for group in self.intact:
                (ROOT / group).mkdir()
            for group in self.emptied - set(self.intact):
                _write(f"{group}/README", b"If you see this file, the disk is not mounted.")
            labels = {f"{record.group}/{record.name}.png": record.tag for record in self.records}
            _write("labels.csv", _csv([("file", "label"), *labels.items()]))
            return [str(dataset)]
        for group in GROUPS:
            if self._exists(group):
                _write(group + self.extension, self._encode_group(group))
        column = [] if self.extension == ".tar" else ["--column", "image"]
        return [str(dataset), "--keep", "txt", *column]

    def _write_stray_file(self):
        """Puts a preview among shards or lists, and an archive among images."""
        if self.extension:
            _write("preview.png", png(201))
        else:
            _write("backup.tar", _tar([Record("0", "backup", "x", 202)], is_damaged=False))

    def _encode_group(self, group):
        records = self._group(group)
        is_damaged = group in self.intact
        paths = [f"images/{record.name}.png" for record in records]
        tags = [record.tag for record in records]
        if self.extension == ".tar":
            return _tar(records, is_damaged)
        if self.extension == ".csv":
            if not records and not is_damaged:
                return b""
            return _csv([("image", "txt"), *zip(paths, tags)]) + b'"unclosed' * is_damaged
        content = io.BytesIO()
        images = pa.array([_encode(record.image) for record in records], pa.binary())
        columns = {
            "image": pa.array(paths, pa.string()) if self.is_list else images,
            "txt": pa.array(tags, pa.string()),
        }
        pq.write_table(pa.table(columns), content, row_group_size=2)
        return content.getvalue()[: -20 if is_damaged else None]


def _tar(records, is_damaged):
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for record in records:
            for suffix, data in [("png", _encode(record.image)), ("txt", record.tag.encode())]:
                member = tarfile.TarInfo(f"{record.name}.{suffix}")
                member.size = len(data or b"")
                archive.addfile(member, io.BytesIO(data))
        without_end = content.getvalue()
    return without_end if is_damaged else content.getvalue()


def _csv(lines):
    return "".join(",".join(fields) + "\n" for fields in lines).encode()


def _encode(image):
    if image == UNREADABLE:
        return None
    return png(1)[:20] if image == BAD else png(image)


def _write(name, content):
    """Writes a file whose mtime depends only on `content`, or a broken link for `None`."""
    path = ROOT / name
    path.parent.mkdir(exist_ok=True)
    path.unlink(missing_ok=True)
    if content is None:
        path.symlink_to("unmounted")
        return
    path.write_bytes(content)
    os.utime(path, (0, int.from_bytes(hashlib.sha256(content).digest()[:4], "big") >> 1))
