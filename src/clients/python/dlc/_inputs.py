"""Turns the inputs of a call into a DATASET of the command line.

| inputs | DATASET |
|---|---|
| a text or a path | itself |
| a list of shards or directories | a glob with their names |
| a list or a table of paths and addresses | `-`, with a Parquet list on standard input |
| a list or a table of images | a temporary directory with one file per row, and `labels.csv` |

A cell that cannot be used becomes a null in that list, or an empty file in that directory. The job
then gives that cell an error row, into which `Dataset.complete` writes the real cause.

A *cell* is one value in the column of images or paths. The *kept* columns are those that the option
`keep` copies from the inputs into the results.
"""

from __future__ import annotations

import os
import re
import zlib
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Mapping, NamedTuple, Sequence

from ._batches import Batch, to_batch
from ._cells import Cell, Unusable, from_arrow, locate
from ._companions import append_columns, append_index, index_of
from ._errors import InvalidInputError
from ._labels import class_metadata, has_predictions, write_labels
from ._options import Options, as_list, check_names
from ._shards import to_glob
from ._tables import check_columns, check_image_type, find_column, find_images_in_memory, is_text

if TYPE_CHECKING:
    import pyarrow as pa

# The formats of image/decode.rs: PNG, JPEG, WebP, GIF, BMP, PNM, HEIF, TIFF, raw files and TGA.
_IMAGE_HEADER = re.compile(
    rb"\x89PNG | \xff\xd8\xff | .{8}WEBP | GIF8 | BM | P[1-7]\s | .{4}ftyp | II[*+]\0 | MM\0[*+]"
    rb"| IIR[OS] | IIU\0 | MMOR | FUJIFILM | \0MRM | FOVb | .{6}HEAPCCDR"
    rb"| .[\0\x01][\x01-\x03\x09-\x0b]",
    re.DOTALL | re.VERBOSE,
)
_HEADER_BYTES = 32
# The key in a table's metadata for the number of its images in memory, and their checksum.
_IMAGES_KEY = b"dlc.images"


class Dataset(NamedTuple):
    """The inputs, in a form that the command line takes."""

    # The DATASET argument: a name, a path, an address, a glob, or `-` for standard input.
    argument: str
    # The options that are left for the command line.
    options: Options
    # The file that belongs on standard input.
    list_file: Path | None = None
    # Whether `argument` is a temporary directory.
    is_temporary: bool = False
    # The columns of `keep` that bypass the command line, with one row per input, in order.
    kept: pa.Table | None = None
    # The index of a frame, in the same order.
    frame_index: pa.Table | None = None
    # By row: why a cell cannot be used.
    errors: Mapping[int, str] = {}
    # For images in memory, by row: the CRC-32 of all images up to that row.
    checksums: Sequence[int] = ()

    def complete(self, rows: Any, offset: int) -> Any:
        """Adds to result `rows` what the program `dlc` has not been given.

        These are the reasons why some inputs were unusable, the columns that `keep` copies, the
        pandas index, and the checksum of images in memory.

        The first of `rows` belongs to the input with the number `offset`.
        """
        if self.errors:
            rows = _replace_errors(rows, self.errors, offset)
        if self.kept is not None:
            rows = append_columns(rows, self.kept.slice(offset, rows.num_rows))
        if self.frame_index is not None:
            rows = append_index(rows, self.frame_index.slice(offset, rows.num_rows))
        if self.checksums:
            metadata = {**(rows.schema.metadata or {}), _IMAGES_KEY: _fingerprint(self.checksums)}
            rows = rows.replace_schema_metadata(metadata)
        return rows

    def check_has_paths(self) -> None:
        """Refuses images in memory, for a job whose `out` is a directory."""
        if self.is_temporary:
            raise InvalidInputError(
                "a directory as `out` recognizes inputs by their paths, which encoded images lack: "
                "omit `out`, or write the images to a Parquet file and pass its path"
            )

    def has_images_of(self, schema: pa.Schema) -> bool | None:
        """Returns whether a table records these images in this order, or `None` if it has none."""
        recorded = (schema.metadata or {}).get(_IMAGES_KEY)
        if recorded is None:
            return None
        # With `limit`, the table has only the first images.
        count = int(recorded.partition(b":")[0])
        return count > 0 and _fingerprint(self.checksums[:count]) == recorded


def _fingerprint(checksums: Sequence[int]) -> bytes:
    return f"{len(checksums)}:{checksums[-1]:08x}".encode()


def _replace_errors(rows: Any, reasons: Mapping[int, str], offset: int) -> Any:
    import pyarrow as pa

    position = rows.schema.get_field_index("error")
    field = rows.schema.field(position)
    errors = rows.column(position).to_pylist()
    for row, error in enumerate(errors):
        if error is not None:
            errors[row] = reasons.get(offset + row, error)
    return rows.set_column(position, field, pa.array(errors, field.type))


def prepare(inputs: Any, options: Options, scratch: Path, *, returns_rows: bool) -> Dataset:
    """Converts `inputs` to a `Dataset`, and writes any files that it needs into `scratch`.

    With `returns_rows`, the kept columns of a table bypass the command line, and so keep their
    types. `Dataset.complete` appends them to the rows.
    """
    check_names(options, Options)
    if isinstance(inputs, str):
        return Dataset(os.path.expanduser(inputs), options)
    if isinstance(inputs, os.PathLike):
        # A relative path could be taken for the name of an uploaded dataset.
        return Dataset(os.path.abspath(os.path.expanduser(inputs)), options)
    if glob := to_glob(inputs):
        return Dataset(glob, options)
    limit = options.get("limit")
    if limit is not None and (not hasattr(limit, "__index__") or limit < 1):
        raise InvalidInputError(f"`limit` must be a positive integer, not {limit!r}")
    keep = as_list(options.get("keep"))
    batch = to_batch(inputs, column=options.get("column"), keep=keep, limit=limit)
    table = batch.table
    if table.num_rows == 0:
        raise InvalidInputError("there are no inputs: the list or table is empty")
    check_columns(table.column_names, as_list(options.get("column")) + keep)
    column = _likely_column(batch, options)
    batch.check_kept(keep, column)
    if column in keep and batch.odd_cells.get(column):
        # Some cells of this kept column have become nulls in the conversion to Arrow. That is
        # allowed only in the column of the inputs, so the command line must choose this column.
        options = {**options, "column": column}
    if not returns_rows:
        return _write_batch(batch, options, scratch)
    index = index_of(inputs)
    dataset = _write_batch(batch, {**options, "keep": []}, scratch)
    return dataset._replace(kept=table.select(keep), frame_index=index)


def _likely_column(batch: Batch, options: Options) -> str | None:
    """Returns the column of the inputs, or `None` if the names and types do not identify it.

    The command line then chooses among the text columns by their values.
    """
    with suppress(InvalidInputError):
        return find_column(batch.table.schema, options.get("column"))
    return None


def _write_batch(batch: Batch, options: Options, scratch: Path) -> Dataset:
    keep = as_list(options.get("keep"))
    column = find_images_in_memory(batch.table.schema, options.get("column"))
    if column is None:
        odd_cells = batch.odd_cells.get(_likely_column(batch, options) or "", {})
        errors = {row: _why_not_listed(cell) for row, cell in odd_cells.items()}
        return Dataset("-", options, _write_list(batch.table, keep, scratch), errors=errors)
    check_image_type(column, batch.table[column])
    if keep:
        raise InvalidInputError(
            "with `out` or `submit`, a job cannot `keep` columns beside encoded images: call "
            "`infer` without `out`, or append the columns to the rows, which are in the same order"
        )
    remaining = options.copy()
    remaining.pop("column", None)
    return _write_images(batch, column, scratch / "images", remaining)


def _why_not_listed(cell: Cell) -> str:
    """Returns the error message for a cell that has become a null in the list of paths."""
    if isinstance(cell, Unusable):
        return cell.reason
    if isinstance(cell, str):
        return "the path is not valid UTF-8: rename the file, or pass its directory"
    return "the cell is no path, unlike most of its column: pass only paths, or only images"


def _write_list(table: pa.Table, keep: list[str], scratch: Path) -> Path:
    """Writes the columns to keep, and those that may have the addresses or the true labels."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    columns = {}
    for name, values in zip(table.column_names, table.columns):
        if is_text(values.type) and "view" in str(values.type):
            # Polars exports the type `string_view`, which older releases of pyarrow cannot write.
            values = values.cast(pa.large_string())
        if is_text(values.type) and name not in keep:
            columns[name] = _expand_home(_without_invalid_text(values.cast(pa.large_string())))
        elif name in (*keep, "label"):
            columns[name] = values
        elif name in ("confidence", "error") and has_predictions(table.column_names):
            # Only its name matters, by which `dlc` tells predictions from true labels.
            columns[name] = pa.nulls(len(values), pa.float32())
    file = scratch / "list.parquet"
    pq.write_table(pa.table(columns, metadata=class_metadata(table.schema)), file)
    return file


def _without_invalid_text(texts: pa.ChunkedArray) -> pa.ChunkedArray:
    """Replaces strings that are not UTF-8 with nulls, because they would spoil a Parquet file."""
    import pyarrow as pa

    try:
        texts.validate(full=True)
    except pa.ArrowInvalid:
        cells = [cell if isinstance(cell, str) else None for cell in from_arrow(texts)]
        return pa.chunked_array([cells], texts.type)
    return texts


def _expand_home(paths: pa.ChunkedArray) -> pa.ChunkedArray:
    import pyarrow.compute as pc

    home = os.path.expanduser("~/").replace("\\", "\\\\")
    return pc.replace_substring_regex(paths, "^~/", home)


def _write_images(batch: Batch, column: str, directory: Path, options: Options) -> Dataset:
    """Writes one file per row. The file of an unusable cell is empty."""
    directory.mkdir()
    errors = {}
    checksums = []
    checksum = 0
    for row, cell in enumerate(batch.cells(column)):
        image = locate(cell, column)
        if isinstance(image, Path):
            image = _read_image(image)
        if isinstance(image, Unusable):
            errors[row] = image.reason
            image = b""
        (directory / _file_of_row(row)).write_bytes(image)
        # The length makes the position of an empty file count too.
        checksum = zlib.crc32(image, zlib.crc32(b"%d:" % len(image), checksum))
        checksums.append(checksum)
    write_labels(batch.table, _file_of_row, directory)
    return Dataset(str(directory), options, is_temporary=True, errors=errors, checksums=checksums)


def _file_of_row(row: int) -> str:
    # Decoders go by the content, so the extension only marks each file as an input.
    return f"{row:09}.jpg"


def _read_image(path: Path) -> bytes | Unusable:
    """Reads a file, but only if it begins like an image.

    The author of a table may name any file, and what is read here may be uploaded.
    """
    try:
        with path.open("rb") as file:
            if not _IMAGE_HEADER.match(file.read(_HEADER_BYTES)):
                return Unusable("the file is not an image in a format that dlc reads")
            file.seek(0)
            return file.read()
    except OSError as error:
        return Unusable(f"the file cannot be read: {error.strerror}")
