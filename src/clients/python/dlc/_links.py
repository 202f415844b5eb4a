"""Opens the directories to which the package writes, without following the links of other users.

A *public* directory, such as `/tmp`, is a directory that everyone can write. `src/base/os/links.rs`
has the same rule, and explains it.
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Iterator

# The most links that one path may lead through, as in Linux.
_LINKS_MAX = 40
_DIRECTORY_FLAGS = os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW


class UntrustedPathError(PermissionError):
    """Another user may have planted a link or a directory."""


def resolve(path: Path) -> Path:
    """Returns `path` without its symbolic links. Its last components need not exist.

    Raises `UntrustedPathError` at a link of another user than root, if that link is in a public
    directory or below another user's entry in a public directory.
    """
    pending = list(reversed(path.parts))
    resolved = Path()
    link_count = 0
    while pending:
        entry = resolved / pending.pop()
        if not entry.is_symlink():
            resolved = entry
            continue
        if _is_foreign(entry) and (_is_public(resolved) or find_planted(resolved)):
            raise UntrustedPathError(
                f"{entry} is a link of another user, below a directory that everyone can write: "
                "choose another path, or name the link's target if you trust it"
            )
        link_count += 1
        if link_count > _LINKS_MAX:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
        pending.extend(reversed(Path(os.readlink(entry)).parts))
    return resolved


def find_planted(directory: Path) -> Path | None:
    """Returns another user's entry in a public directory, if `directory` is or is below one."""
    real = directory.resolve()
    for entry in (real, *real.parents):
        # The user may be unable to enter the parents of the working directory.
        with suppress(PermissionError):
            if _is_foreign(entry) and _is_public(entry.parent):
                return entry
    return None


def check_not_squatted(directory: Path) -> None:
    """Raises `UntrustedPathError` if another user has put their own `directory` in this place."""
    if _is_foreign(directory.resolve()) and find_planted(directory):
        raise UntrustedPathError(f"another user has replaced {directory.resolve()}")


@contextmanager
def pin_directory(path: Path, mode: int = 0o777) -> Iterator[Path]:
    """Creates the directory `path` if necessary, and yields a path that keeps leading to it.

    A link that appears meanwhile leads nowhere, because that path goes through a file descriptor.
    """
    resolved = resolve(path)
    descriptor = os.open(resolved.anchor or ".", _DIRECTORY_FLAGS)
    try:
        for name in resolved.parts:
            parent = descriptor
            descriptor = _enter(parent, name, mode)
            os.close(parent)
        yield Path(f"/proc/self/fd/{descriptor}")
    except OSError as error:
        # The user knows neither the descriptor's path nor the temporary files below it.
        if error.filename is not None:
            raise OSError(error.errno, error.strerror, str(path)) from error
        raise
    finally:
        os.close(descriptor)


def _enter(parent: int, name: str, mode: int) -> int:
    """Opens the directory `name` in `parent`, and creates it first if it is missing."""
    with suppress(FileNotFoundError):
        return os.open(name, _DIRECTORY_FLAGS, dir_fd=parent)
    # Another process may create the same directory.
    with suppress(FileExistsError):
        os.mkdir(name, mode, dir_fd=parent)
    return os.open(name, _DIRECTORY_FLAGS, dir_fd=parent)


def _is_foreign(entry: Path) -> bool:
    return entry.lstat().st_uid not in (0, os.geteuid())


def _is_public(directory: Path) -> bool:
    return bool(directory.stat().st_mode & stat.S_IWOTH)
