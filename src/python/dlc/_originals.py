"""Finds the image of a row among the inputs of its job."""

from __future__ import annotations

import io
import os
import re
import tarfile
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Callable, Dict, Sequence, Union

from ._errors import InvalidInputError
from ._images import content_of
from ._shards import to_glob
from ._tables import check_columns, find_column, has_images, is_text, to_table

if TYPE_CHECKING:
    import pyarrow as pa

# Takes a row and its position, and returns what Pillow can open. It raises an `OSError` or a
# `LookupError` if there is no such image.
ImageFinder = Callable[[Dict[str, Any], int], Union[Path, IO[bytes]]]

_IN_PARQUET = re.compile(r"(.*)#(\d+)(?:\.(\d+))?")
_IN_ARCHIVE = re.compile(r"(.*?\.(?:tar|tar\.gz|tgz|tar\.zst))[/#](.+)")
# The `file` of an image that was passed in memory.
_NUMBERED = re.compile(r"\d{9}\.jpg")
# A kept column with such a name may have got a prefix.
_RESULT_NAMES = {"label", "width", "height", "error"}


def open_images(rows: pa.Table, images: Any, column: str | None) -> ImageFinder:
    """`images` is what `infer` or a `Predictor` took, or `None` for the working directory."""
    dataset = "." if images is None else to_glob(images) or images
    has_names = "file" in rows.column_names
    if isinstance(dataset, (str, os.PathLike)):
        if not has_names:
            raise InvalidInputError("the rows have no `file`: pass the batch that has given them")
        root = _existing_directory(dataset)
        return lambda row, _: _open_file(root, row["file"], column)
    table = to_table(images, column=column)
    check_columns(table.column_names, [column] if column else [])
    if has_names and not any(has_images(kind) for kind in table.schema.types):
        return lambda row, _: _open_cell(row["file"])
    cells = table[find_column(table.schema, column)]
    names = rows["file"].slice(0, 1).to_pylist() if has_names else []
    if names and _NUMBERED.fullmatch(str(names[0])):
        return lambda row, _: _open_cell(cells[int(Path(row["file"]).stem)].as_py())
    positions = _match_rows(rows, table)
    return lambda _, position: _open_cell(cells[positions[position]].as_py())


def _match_rows(rows: pa.Table, inputs: pa.Table) -> Sequence[int]:
    """Returns the input of each row: by a kept column of distinct values, or else by position."""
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
    """The names of rows begin below the directory of a glob, a shard or a list."""
    if "://" in str(dataset):
        raise InvalidInputError("a gallery reads only local images: use `dlc infer --report`")
    path = Path(dataset).expanduser().absolute()
    return next(it for it in [path, *path.parents] if os.path.isdir(it))


def _open_cell(cell: Any) -> Path | IO[bytes]:
    content = content_of(cell)
    return Path(content).expanduser() if isinstance(content, str) else io.BytesIO(content or b"")


def _open_file(root: Path, name: str, column: str | None) -> Path | IO[bytes]:
    if os.path.isfile(root / name):
        return root / name
    if parts := _IN_ARCHIVE.fullmatch(name):
        return _read_member(root / parts[1], parts[2])
    if parts := _IN_PARQUET.fullmatch(name):
        element = int(parts[3]) if parts[3] else None
        return _open_cell(_read_cell(root / parts[1], int(parts[2]), element, column))
    raise FileNotFoundError(f"{name} is not in {root}")


def _read_member(shard: Path, name: str) -> IO[bytes]:
    import pyarrow as pa

    try:
        # Arrow decompresses by the extension, also zstd, which `tarfile` lacks.
        with pa.input_stream(shard) as stream:
            archive = tarfile.open(fileobj=stream, mode="r" if stream.seekable() else "r|")
            for member in archive:
                if member.isfile() and Path(member.name) == Path(name):
                    content = archive.extractfile(member)
                    return io.BytesIO(content.read() if content else b"")
    except (tarfile.TarError, EOFError) as error:
        raise OSError(f"{shard} is damaged: {error}") from error
    raise FileNotFoundError(f"{name} is not in {shard}")


def _read_cell(shard: Path, row: int, element: int | None, column: str | None) -> Any:
    """With an `element`, the column has lists of images."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    with pq.ParquetFile(shard) as reader:
        schema = reader.schema_arrow
        if element is not None:
            lists = [field for field in schema if hasattr(field.type, "value_field")]
            schema = pa.schema([field.with_type(field.type.value_type) for field in lists])
        name = find_column(schema, column)
        for group in range(reader.num_row_groups):
            count = reader.metadata.row_group(group).num_rows
            if row < count:
                cell = reader.read_row_group(group, [name])[name][row].as_py()
                return cell[element] if cell and element is not None else cell
            row -= count
    return None
