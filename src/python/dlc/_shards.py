"""Joins a list of shards or directories into one glob, because a job has one dataset."""

from __future__ import annotations

import os
import re
from typing import Any

from ._errors import InvalidInputError

# See src/protocol/format.rs.
_EXTENSION = re.compile(
    r"\.(tar|tgz|tzst|parquet|parq|pq|csv|tsv|jsonl|ndjson|txt)(\.(gz|gzip|zst|zstd))?$", re.I
)
_BUCKET = "s3://"


def to_glob(inputs: Any) -> str | None:
    """Returns `None` unless `inputs` is a list that begins with a shard or a directory."""
    is_list = isinstance(inputs, (list, tuple)) and len(inputs) > 0
    if not is_list or not isinstance(inputs[0], (str, os.PathLike)):
        return None
    first = _absolute(inputs[0])
    if "*" in first and not first.startswith("http") and not os.path.exists(first):
        raise InvalidInputError("a list cannot have globs: pass one, such as `{a,b}/*.jpg`")
    if not _ending(inputs[0]):
        return None
    for entry in inputs:
        if not isinstance(entry, (str, os.PathLike)) or _ending(entry) != _ending(inputs[0]):
            raise InvalidInputError(
                f"the list has both {inputs[0]!r} and {entry!r}: name only images, only existing "
                "directories, or only shards with the same extension"
            )
    ending = _ending(inputs[0])
    paths = list(dict.fromkeys(_absolute(entry) for entry in inputs))
    # The text before the first slash is empty, and an address begins with its scheme and bucket.
    parents = os.path.commonprefix([path.split("/")[:-1] for path in paths])
    if len(parents) < (3 if paths[0].startswith(_BUCKET) else 1):
        raise InvalidInputError("a job reads one bucket or one file system: call it once for each")
    root = "/".join(parents) + "/"
    end = None if ending == "/" else -len(ending)
    choices = ",".join(re.sub(r"([][*?{},\\])", r"\\\1", path[len(root) : end]) for path in paths)
    return re.sub(r"([][*?{}\\])", r"\\\1", root) + "{" + choices + "}" + ending


def _absolute(entry: Any) -> str:
    path: str = os.path.expanduser(entry)
    return path.rstrip("/") if "://" in path else os.path.abspath(path)


def _ending(entry: Any) -> str:
    """Returns the extension of a shard, a slash for a directory, and otherwise nothing."""
    path = os.path.expanduser(entry)
    if "://" in path and not path.startswith(_BUCKET):
        return ""
    if extension := _EXTENSION.search(path):
        return extension[0]
    is_directory = path.endswith("/") if path.startswith(_BUCKET) else os.path.isdir(path)
    return "/" if is_directory else ""
