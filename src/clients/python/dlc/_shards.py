"""Joins a list of shards or directories into one glob, because a job has one dataset.

A shard is a file with many inputs: a tar archive, a Parquet file or a list of paths.
"""

from __future__ import annotations

import os
import re
from typing import Any, Sequence

from ._addresses import redact
from ._cells import to_cell
from ._errors import InvalidInputError

# See src/base/types/source/format.rs.
_EXTENSION = re.compile(
    r"\.(tar|tgz|tzst|parquet|parq|pq|csv|tsv|jsonl|ndjson|txt)(\.(gz|gzip|zst|zstd))?$", re.I
)
_BUCKET = "s3://"


def to_glob(inputs: Any) -> str | None:
    """Returns a glob that matches a list of shards or directories, or `None` for other inputs."""
    if not isinstance(inputs, (list, tuple)) or not _names_datasets(inputs):
        return None
    if _is_glob(inputs[0]):
        raise InvalidInputError("a list cannot have globs: pass one, such as `{a,b}/*.jpg`")
    for entry in inputs:
        if _ending(entry) != _ending(inputs[0]):
            raise InvalidInputError(
                f"the list has both {redact(str(inputs[0]))!r} and {redact(str(entry))!r}: name "
                "only images, only existing directories, or only shards with the same extension"
            )
    ending = _ending(inputs[0])
    paths = list(dict.fromkeys(_absolute(entry) for entry in inputs))
    # The paths must have a common root: `[""]` for local paths, or `["s3:", "", BUCKET]`.
    parents = os.path.commonprefix([path.split("/")[:-1] for path in paths])
    if len(parents) < (3 if paths[0].startswith(_BUCKET) else 1):
        raise InvalidInputError("a job reads one bucket or one file system: call it once for each")
    root = "/".join(parents) + "/"
    # Build `ROOT/{a,b}ENDING`, and escape the glob characters in the paths.
    end = None if ending == "/" else -len(ending)
    choices = ",".join(re.sub(r"([][*?{},\\])", r"\\\1", path[len(root) : end]) for path in paths)
    return re.sub(r"([][*?{}\\])", r"\\\1", root) + "{" + choices + "}" + ending


def _names_datasets(entries: Sequence[Any]) -> bool:
    """Returns whether `entries` lists shards, directories or globs rather than images.

    A list of images may begin with a stray directory or text file, which gets an error row. So
    the shards, directories and globs must also outnumber the possible images.
    """
    if not entries or not _is_dataset(entries[0]):
        return False
    others = [entry for entry in entries if not _is_dataset(entry)]
    images = sum(map(_could_be_image, others))
    return len(entries) - len(others) > images


def _is_dataset(entry: Any) -> bool:
    return bool(_ending(entry)) or _is_glob(entry)


def _could_be_image(entry: Any) -> bool:
    """Returns whether a list entry could be an image, or the path or address of an image.

    A path that has no extension and does not exist is more likely a mistyped directory.
    """
    path = _to_path(entry)
    if path is None:
        return True
    return "://" in path or "." in os.path.basename(path) or os.path.exists(path)


def _is_glob(entry: Any) -> bool:
    path = _to_path(entry) or ""
    return "*" in path and not path.startswith("http") and not os.path.exists(path)


def _to_path(entry: Any) -> str | None:
    """Returns `entry` as a path with `~` expanded, or `None` if it cannot name a file."""
    path = to_cell(entry) if isinstance(entry, (str, os.PathLike)) else None
    try:
        if isinstance(path, str) and b"\0" not in os.fsencode(path):
            return os.path.expanduser(path)
    except UnicodeError:
        pass
    return None


def _absolute(entry: Any) -> str:
    path: str = os.path.expanduser(entry)
    return path.rstrip("/") if "://" in path else os.path.abspath(path)


def _ending(entry: Any) -> str:
    """Returns the extension of a shard, a slash for a directory, and otherwise nothing."""
    path = _to_path(entry)
    if path is None or "://" in path and not path.startswith(_BUCKET):
        return ""
    if extension := _EXTENSION.search(path):
        return extension[0]
    is_directory = path.endswith("/") if path.startswith(_BUCKET) else os.path.isdir(path)
    return "/" if is_directory else ""
