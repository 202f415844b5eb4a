"""Finds the image of a row among the inputs of its job.

The rows are untrusted, so they may name only regular files on this machine. The files must be among
the inputs that the caller names, or else among the inputs of a job of this process.
"""

from __future__ import annotations

import functools
import glob
import json
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any, Callable, Dict, NamedTuple, Sequence, Union

from . import _computed
from ._addresses import local_file, redact
from ._batches import Batch, to_batch
from ._cells import Cell, Unusable, locate
from ._errors import InvalidInputError
from ._shards import to_glob
from ._tables import check_columns, find_column, find_images_in_memory, is_text

if TYPE_CHECKING:
    import pyarrow as pa


class Location(NamedTuple):
    """Where the program finds an image. `src/clients/cli/gallery.rs` reads this."""

    # "file", "member" of a tar archive, or "row" of a Parquet file.
    kind: str
    path: str

    @staticmethod
    def of_file(file: Path) -> Location:
        return Location("file", os.path.realpath(file))


# Takes a row and its position, and returns an encoded image or its location. It raises an exception
# if there is no such image.
ImageFinder = Callable[[Dict[str, Any], int], Union[Location, bytes]]

# A row names an image in a shard as `FILE#ROW`, `FILE#ROW.ELEMENT` or `ARCHIVE/MEMBER`.
_IN_PARQUET = re.compile(r"(.*)#(\d+(?:\.\d+)?)")
_IN_ARCHIVE = re.compile(r"(.*?\.(?:tar|tgz|tzst)(?:\.(?:gz|gzip|zst|zstd))?)[/#](.+)", re.I)
# The extensions of list files, whose entries may name files in any directory.
_LIST = re.compile(r"\.(parquet|parq|pq|csv|tsv|jsonl?|ndjson|txt)(\.\w+)?$", re.I)
# The `file` of an image that was passed in memory.
_NUMBERED = re.compile(r"\d{9}\.jpg")
# Columns of the results. An input column with such a name may be copied as `input_NAME`.
_RESULT_NAMES = {"label", "width", "height", "error"}


def open_images(rows: pa.Table, images: Any, column: str | None) -> ImageFinder:
    """Returns a function that finds the original image of each of `rows`.

    `images` is what `infer` or a `Predictor` took, or `None` for the inputs of this process.
    """
    dataset = "." if images is None else to_glob(images) or images
    if not isinstance(dataset, (str, os.PathLike)):
        return _open_batch(rows, to_batch(images, column=column), column)
    if "file" not in rows.column_names:
        raise InvalidInputError("the rows have no `file`: pass the batch that has given them")
    root = _existing_directory(dataset)
    if images is None:
        return _open_known(root, _computed.is_remembered)
    if _LIST.search(str(dataset)) and not os.path.isdir(dataset):
        return _open_lists(root, os.path.expanduser(dataset))
    files = _Files(root, root)
    return lambda row, _: files.find(row["file"])


def _open_known(root: Path, is_known: Callable[[str], bool]) -> ImageFinder:
    """Returns the image finder for files in any directory, whose names satisfy `is_known`."""
    files = _Files(root, Path("/"))

    def find(row: dict[str, Any], _: int) -> Location:
        if not is_known(row["file"]):
            raise InvalidInputError("the file is not among the inputs: pass them as `images`")
        return files.find(row["file"])

    return find


def _open_lists(root: Path, dataset: str) -> ImageFinder:
    """Returns the image finder for the lists or the Parquet shards that `dataset` names."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    paths = [dataset] if os.path.isfile(dataset) else glob.glob(dataset, recursive=True)
    lists = {os.path.abspath(path) for path in paths if os.path.isfile(path)}

    @functools.lru_cache(maxsize=None)
    def entries_of(path: str) -> set[str]:
        if path.lower().endswith((".parquet", ".parq", ".pq")):
            # A path may be the field of a struct, beside the bytes of an image.
            with pq.ParquetFile(path) as file:
                texts = [leaf.path for leaf in file.schema if leaf.logical_type.type == "STRING"]
                return _entries(file.read(texts).flatten(), None)
        with pa.input_stream(path) as stream:
            text = stream.read().decode("utf-8-sig", errors="replace")
        # An entry is a line, a line without its last word, a quoted text, or a field.
        lines = text.splitlines()
        unlabelled = (line.rpartition(" ")[0] for line in lines)
        return {*lines, *unlabelled, *text.split('"'), *re.split(r"[\r\n\t,;|]", text)}

    def is_input(name: str) -> bool:
        if row := _IN_PARQUET.fullmatch(name):
            if os.path.abspath(root / row[1]) in lists:
                return True
        spellings = {name, json.dumps(name)[1:-1]}
        return any(spellings & entries_of(path) for path in lists)

    return _open_known(root, is_input)


def _open_batch(rows: pa.Table, batch: Batch, column: str | None) -> ImageFinder:
    """Returns the image finder for inputs that were passed in memory.

    If the batch holds paths, a row's `file` is the path. If it holds images, `file` may be the
    image's index, as in `000000007.jpg`. Otherwise rows are matched with inputs by id or position.
    """
    schema = batch.table.schema
    check_columns(schema.names, [column] if column else [])
    has_names = "file" in rows.column_names
    if has_names and find_images_in_memory(schema, column) is None:
        entries = _entries(batch.table, column)
        return lambda row, _: _open_entry(row["file"], entries)
    name = find_column(schema, column)
    names = rows["file"].slice(0, 1).to_pylist() if has_names else []
    if names and _NUMBERED.fullmatch(str(names[0])):
        return lambda row, _: _open_cell(batch.cell(name, int(Path(row["file"]).stem)), name)
    positions = _match_rows(rows, batch.table)
    return lambda _, position: _open_cell(batch.cell(name, positions[position]), name)


def _entries(inputs: pa.Table, column: str | None) -> set[str]:
    """Returns the texts that could be the `file` of a row, in which `infer` has expanded `~/`."""
    entries = set()
    for field, values in zip(inputs.schema, inputs.columns):
        if is_text(field.type) and column in (None, field.name):
            entries.update(values.to_pylist())
    in_home = [entry for entry in entries if entry and entry.startswith("~/")]
    return entries | {os.path.expanduser("~/") + entry[2:] for entry in in_home}


def _open_entry(name: str, entries: set[str]) -> Location:
    if name not in entries:
        raise InvalidInputError("the file is not among the inputs")
    return Location.of_file(local_file(name))


def _match_rows(rows: pa.Table, inputs: pa.Table) -> Sequence[int]:
    """Returns the index of each row's input: by a column of ids that both have, or by position."""
    import pyarrow as pa

    for field in inputs.schema:
        name = f"input_{field.name}" if field.name in _RESULT_NAMES else field.name
        if name in rows.schema.names and (is_text(field.type) or pa.types.is_integer(field.type)):
            positions = {key: at for at, key in enumerate(inputs[field.name].to_pylist())}
            keys = rows[name].to_pylist()
            if len(positions) == len(inputs) and positions.keys() >= set(keys):
                return [positions[key] for key in keys]
    if rows.num_rows not in (0, inputs.num_rows):
        raise InvalidInputError(
            f"there are {rows.num_rows} rows for {inputs.num_rows} images: give the batch a column "
            "of ids, or select the same rows of both"
        )
    return range(rows.num_rows)


def _existing_directory(dataset: Any) -> Path:
    """Returns the deepest existing directory in the dataset's path. `file` is relative to it."""
    if "://" in str(dataset):
        raise InvalidInputError("a gallery reads only local images: use `dlc infer --report`")
    path = Path(dataset).expanduser().absolute()
    return next(ancestor for ancestor in [path, *path.parents] if os.path.isdir(ancestor))


def _open_cell(cell: Cell, column: str) -> Location | bytes:
    image = locate(cell, column)
    if isinstance(image, Unusable):
        raise InvalidInputError(image.reason)
    return image if isinstance(image, bytes) else Location.of_file(image)


class _Files:
    """Finds images by names that are relative to `root`. No name may lead out of `boundary`."""

    def __init__(self, root: Path, boundary: Path) -> None:
        self._root = root
        self._boundary = Path(os.path.abspath(boundary))

    def find(self, name: str) -> Location:
        if name.startswith("file:/") or "://" in name:
            return Location.of_file(self._regular_file(str(local_file(name))))
        if os.path.isfile(self._root / name):
            return Location.of_file(self._regular_file(name))
        if parts := _IN_ARCHIVE.fullmatch(name):
            return Location("member", f"{self._shard(parts[1])}/{parts[2]}")
        if parts := _IN_PARQUET.fullmatch(name):
            return Location("row", f"{self._shard(parts[1])}#{parts[2]}")
        raise FileNotFoundError(f"{redact(name)} is not in {self._root}")

    def _shard(self, name: str) -> Path:
        # The shard keeps its own name, even if it is a link, because the name tells its format.
        shard = self._regular_file(name)
        return shard.parent.resolve() / shard.name

    def _regular_file(self, name: str) -> Path:
        path = self._root / name
        # After a link, `..` could lead anywhere.
        may_leave = ".." in Path(name).parts and self._boundary != Path("/")
        if may_leave or self._boundary not in Path(os.path.abspath(path)).parents:
            raise InvalidInputError(
                f"the file is not below {self._boundary}: pass the list that names it"
            )
        return local_file(str(path))
