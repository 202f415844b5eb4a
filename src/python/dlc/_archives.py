"""Reads members of an untrusted tar archive, with the same size limits as the `dlc` command."""

from __future__ import annotations

import os
import tarfile
from collections import defaultdict
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Iterator

from ._errors import InvalidInputError

# The compressions that dlc reads, by their signatures. `tarfile` has others, but lacks zstd.
_COMPRESSIONS = {b"\x1f\x8b": "gzip", b"\x28\xb5\x2f\xfd": "zstd"}
# These are the limits for a compressed archive in bin/docs/reference/archives-and-lists.md.
_MEMBER_BYTES_MAX = 64 << 20
_EXPANSION_MAX = 1_100
# The size of each read with which a compressed stream is skipped forward.
_SKIPPED_BYTES = 1 << 20


class Archive:
    """An index of the regular members of a tar archive."""

    def __init__(self, path: Path) -> None:
        self._path = path
        # By name: the offset and the size of each member.
        self._members: dict[str, list[tuple[int, int]]] = defaultdict(list)
        self._damage: Exception | None = None
        try:
            self._scan()
        except (tarfile.TarError, EOFError, OSError) as error:
            # The job has computed rows for the members before the damage, so keep those readable.
            self._damage = error

    def _scan(self) -> None:
        with _open(self._path) as stream:
            # Like dlc, this goes on after the zeros between concatenated archives.
            archive = tarfile.open(fileobj=stream, mode="r:", ignore_zeros=True)
            for member in archive:
                stream.renew_budget()
                if member.isfile() and not member.issparse():
                    self._members[str(Path(member.name))].append((member.offset_data, member.size))

    def read(self, name: str) -> bytes:
        """Returns the content of the only member with this name."""
        members = self._members.get(str(Path(name)), [])
        if not members and self._damage:
            raise InvalidInputError(f"{self._path} is damaged: {self._damage}")
        if not members:
            raise InvalidInputError(f"{self._path} has no such member")
        # Each of these members has a row, and nothing in a row tells which member it is for.
        if len(members) > 1:
            raise InvalidInputError(f"{self._path} has {len(members)} members with this name")
        offset, size = members[0]
        with _open(self._path) as stream:
            stream.seek(offset)
            return bytes(stream.read(size))


class _BoundedStream:
    """A stream that limits reads, because `tarfile` would load a header or member of any size."""

    def __init__(self, stream: Any, length_max: int) -> None:
        self._stream = stream
        self._length_max = length_max
        self._position = 0
        self._budget = _MEMBER_BYTES_MAX

    def renew_budget(self) -> None:
        """Resets the byte limit for the next member, whose headers may take many reads."""
        self._budget = _MEMBER_BYTES_MAX

    def tell(self) -> int:
        return self._position

    def read(self, count: int) -> bytes:
        if not 0 <= count <= self._budget:
            raise OSError(f"a member exceeds {_MEMBER_BYTES_MAX >> 20} MiB")
        self._budget -= count
        return self._advance(count)

    def seek(self, position: int) -> None:
        # Otherwise a member with a negative size would make the scan go round forever.
        if position < self._position:
            raise OSError("a member has an invalid size")
        if self._stream.seekable():
            self._position = self._stream.seek(position)
        while self._position < position:
            if not self._advance(min(position - self._position, _SKIPPED_BYTES)):
                raise EOFError("it ends within a member")

    def _advance(self, count: int) -> bytes:
        if self._position > self._length_max:
            raise OSError(f"the archive expands to more than {_EXPANSION_MAX} times its size")
        data: bytes = self._stream.read(count)
        self._position += len(data)
        return data


@contextmanager
def _open(path: Path) -> Iterator[Any]:
    import pyarrow as pa

    with path.open("rb") as file:
        start = file.read(4)
        file.seek(0)
        codecs = [codec for magic, codec in _COMPRESSIONS.items() if start.startswith(magic)]
        stream = pa.CompressedInputStream(file, codecs[0]) if codecs else file
        length_max = _MEMBER_BYTES_MAX + _EXPANSION_MAX * os.fstat(file.fileno()).st_size
        yield _BoundedStream(stream, length_max)
