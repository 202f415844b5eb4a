"""Replaces a directory so that no interruption can lose both its old and its new content."""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import tempfile
from contextlib import contextmanager
from pathlib import Path
from typing import Iterator

from ._links import check_not_squatted

_AT_FDCWD = -100
_RENAME_EXCHANGE = 2
# NFS and most FUSE file systems cannot exchange, and a container may forbid the system call.
_EXCHANGE_UNAVAILABLE = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM)


def backup_path(target: Path) -> Path:
    """Returns where `replace_directory` puts the old content of `target` before deleting it."""
    return target.with_name(f"{target.name}.replaced")


def replace_directory(source: Path, target: Path) -> None:
    """Makes `target` a copy of `source`.

    The old content is deleted only once the new content is in place. A file system that cannot swap
    two directories atomically needs two renames. If the process is killed between them, the old
    content is in `TARGET.replaced`, and the next call moves it back first.
    """
    earlier = backup_path(target)
    _restore(earlier, target)
    with _scratch_beside(target) as scratch:
        copy = shutil.copytree(source, scratch / "new")
        _sync(copy)
        if not _rename_if_absent(copy, target) and not _exchange(copy, target):
            # A call that was killed after both renames has left this behind.
            _discard(earlier, scratch / "leftover")
            try:
                target.rename(earlier)
                copy.rename(target)
            finally:
                _restore(earlier, target)
        _discard(earlier, scratch / "old")


@contextmanager
def _scratch_beside(target: Path) -> Iterator[Path]:
    """Yields a temporary directory that not even the owner of its parent can exchange."""
    with tempfile.TemporaryDirectory(prefix=f".{target.name}-", dir=target.parent) as directory:
        descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            scratch = Path(f"/proc/self/fd/{descriptor}")
            check_not_squatted(scratch)
            yield scratch
        finally:
            os.close(descriptor)


def _sync(directory: Path) -> None:
    """Flushes `directory` and everything below it to disk.

    Some file systems report a full disk only now, and a power cut must not empty the files.
    """
    for path in [*directory.rglob("*"), directory]:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        except OSError as error:
            # Some file systems cannot sync a directory.
            if error.errno != errno.EINVAL:
                raise
        finally:
            os.close(descriptor)


def _rename_if_absent(copy: Path, target: Path) -> bool:
    """Renames `copy` to `target`.

    Returns `False` if `target` is in the way. A test in advance would race with other calls.
    """
    try:
        copy.rename(target)
    except OSError:
        if not os.path.lexists(target):
            raise
        return False
    return True


def _exchange(first: Path, second: Path) -> bool:
    """Swaps two paths atomically. Returns `False` if that is not possible here."""
    renameat2 = ctypes.CDLL(None, use_errno=True).renameat2
    if renameat2(_AT_FDCWD, bytes(first), _AT_FDCWD, bytes(second), _RENAME_EXCHANGE) == 0:
        return True
    code = ctypes.get_errno()
    if code in _EXCHANGE_UNAVAILABLE:
        return False
    raise OSError(code, os.strerror(code), str(second))


def _restore(earlier: Path, target: Path) -> None:
    if os.path.lexists(earlier) and not os.path.lexists(target):
        earlier.rename(target)


def _discard(path: Path, destination: Path) -> None:
    """Moves `path`, if it exists, to `destination` in a temporary directory that is deleted later.

    Deleting it in place could leave it half deleted.
    """
    if os.path.lexists(path):
        path.rename(destination)
