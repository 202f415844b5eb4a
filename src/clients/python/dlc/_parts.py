"""Opens a table that `infer` has written, by the same rules as the command line's readers."""

from __future__ import annotations

import json
import os
import warnings
from typing import TYPE_CHECKING, Any

from ._errors import DlcWarning, InvalidInputError, NotFoundError
from ._summary import warn_of_vanished

if TYPE_CHECKING:
    import pyarrow.dataset
    import pyarrow.fs

    from ._cluster import PathLike

# The newest version of `_manifest.json`, as in src/FORMATS.md.
_VERSION = 6


def open_table(table: PathLike) -> pyarrow.dataset.Dataset:
    """Opens the directory, `s3://` prefix or Parquet file that `out` has named.

    Unlike a plain Parquet reader, this takes only the parts that the table's manifest lists, and
    warns if the table is incomplete or has results whose inputs have vanished.

    Raises:
        NotFoundError: There is no such table.
        InvalidInputError: The manifest is damaged or of a newer release, or a part is missing.
    """
    import pyarrow.dataset as ds
    from pyarrow import fs

    name = os.path.expanduser(table)
    if name.startswith("s3://"):
        store, path = fs.FileSystem.from_uri(name)
    else:
        store, path = fs.LocalFileSystem(), os.path.abspath(name)
    kind = store.get_file_info(path).type
    if kind == fs.FileType.NotFound:
        raise NotFoundError(f"there is no table {name}: check its path")
    if kind == fs.FileType.File:
        return ds.dataset(path, filesystem=store)
    paths = {file.base_name: file.path for file in store.get_file_info(fs.FileSelector(path))}
    manifest = _read_manifest(store, paths.get("_manifest.json"))
    parts = _choose_parts(name, manifest, paths)
    return ds.dataset(parts, filesystem=store)


def _read_manifest(store: pyarrow.fs.FileSystem, path: str | None) -> dict[str, Any]:
    if path is None:
        return {}
    try:
        with store.open_input_stream(path) as file:
            manifest = dict(json.load(file))
        is_newer = manifest.get("version", 0) > _VERSION
    except (TypeError, ValueError) as error:
        raise InvalidInputError(f"{path} is damaged: restore it, or delete it") from error
    if is_newer:
        raise InvalidInputError(f"{path} is of a newer release: upgrade dlc")
    return manifest


def _choose_parts(table: str, manifest: dict[str, Any], paths: dict[str, str]) -> list[str]:
    """Returns the paths of the table's parts. `paths` has the path of each file by its name."""
    if not manifest.get("complete"):
        text = f"{table} has no complete manifest, so rows may be missing or repeated"
        warnings.warn(text, DlcWarning, stacklevel=3)
        names = [name for name in paths if name.endswith(".parquet") and name[0] not in "._"]
        return [paths[name] for name in sorted(names)]
    # A copy of a table may still have parts that a later run has replaced.
    names = [part["name"] for part in manifest["parts"]]
    for name in names:
        if name not in paths:
            raise InvalidInputError(
                f"{table} lacks its part {name}: restore that file, or run `infer` again"
            )
    if manifest.get("vanished") and not manifest.get("append"):
        warn_of_vanished(manifest["vanished"])
    return [paths[name] for name in names]
