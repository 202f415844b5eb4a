"""Installs components (a library, a model's weights or a dataset) in the user's cache.

A component is built in a temporary directory, compared with its pinned digest, and then renamed, so
an interrupted run leaves no partial installation. It is hashed again whenever one of its files has
another size or modification time, and installed again if it is corrupt.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import tempfile
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Callable, Iterator

from .. import _links
from . import FetchError, ownership, report

# This subdirectory does not count toward a component's digest.
LICENCES = "licenses"
_REMEDY = "set XDG_CACHE_HOME to the absolute path of a writable directory"


@dataclass(frozen=True)
class Component:
    """A library, a model's weights or a dataset, which is installed as one directory."""

    name: str
    # The digest of its files, as `digest_of_tree` computes it.
    digest: str
    # The disk space that installing it takes at its peak.
    megabytes: int
    # Called as `build(directory, downloads)`. Writes the component's files into the empty
    # `directory`, and may keep downloaded files in `downloads`.
    build: Callable[[Path, Path], None]
    # Returns the component's directory, given the root of the cache. By default, the directory is
    # named after `name` and `digest`.
    locate: Callable[[Path], Path] | None = None
    # An environment variable that names the user's own installation, and a file that it must have.
    override: tuple[str, str] | None = None


def provide(component: Component) -> Path:
    """Returns the directory of `component`, which is installed first if necessary."""
    if component.override and os.environ.get(component.override[0]):
        return _check_override(*component.override)
    root = _root()
    default = root / f"{component.name}-{component.digest[:12]}"
    directory = component.locate(root) if component.locate else default
    _check_ownership(root, directory)
    if not _is_intact(component, directory):
        directory.parent.mkdir(parents=True, exist_ok=True)
        with _downloads(directory) as downloads:
            if not _is_intact(component, directory):
                _install(component, directory, downloads)
    return directory


def digest_of(file: Path) -> str:
    """Returns the SHA-256 digest of a file, in hexadecimal."""
    digest = hashlib.sha256()
    with file.open("rb") as stream:
        while chunk := stream.read(1 << 20):
            digest.update(chunk)
    return digest.hexdigest()


def digest_of_tree(directory: Path) -> str:
    """Returns the digest of what `sha256sum` prints for the sorted files below `directory`."""
    return _summarize(directory, digest_of)


def _summarize(directory: Path, describe: Callable[[Path], str]) -> str:
    """Hashes the name and `describe(file)` of each file below `directory`, except licences."""
    names = sorted(
        str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()
    )
    counted = (name for name in names if not name.startswith(f"{LICENCES}/"))
    listing = "".join(f"{describe(directory / name)}  {name}\n" for name in counted)
    return hashlib.sha256(listing.encode()).hexdigest()


def _root() -> Path:
    base = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
    if not base.is_absolute():
        raise FetchError(f"the cache directory is unknown: {_REMEDY}")
    try:
        with _links.pin_directory(base / "dlc", mode=0o755):
            return base / "dlc"
    except OSError as error:
        raise FetchError(f"{error}: {_REMEDY}") from None


def _check_ownership(root: Path, directory: Path) -> None:
    """Raises `FetchError` if another user can have written a component's `directory`."""
    # A directory outside the cache is the user's explicit choice.
    if root not in directory.parents:
        return
    ownership.check_root(root)
    for path in (directory.parent, _beside(directory, ".verified")):
        ownership.check(path)
    ownership.check_tree(directory)


def _check_override(variable: str, file: str) -> Path:
    directory = Path(os.environ[variable]).absolute()
    if not (directory / file).exists():
        raise FetchError(f"{variable}={directory} does not contain {file}: correct it, or unset it")
    return directory


def _beside(directory: Path, suffix: str) -> Path:
    return directory.with_name(directory.name + suffix)


def _is_intact(component: Component, directory: Path) -> bool:
    def describe(file: Path) -> str:
        status = file.stat()
        return f"{status.st_size} {status.st_mtime_ns}"

    state = f"{component.digest} {_summarize(directory, describe)}"
    verified = _beside(directory, ".verified")
    with suppress(OSError):
        if verified.read_text() == state:
            return True
    if digest_of_tree(directory) != component.digest:
        return False
    # If the cache is read-only, the files are simply hashed again next time.
    with suppress(OSError):
        verified.write_text(state)
    return True


@contextmanager
def _downloads(directory: Path) -> Iterator[Path]:
    """Yields a directory for downloads that no other process uses meanwhile."""
    with _beside(directory, ".lock").open("w") as lock:
        if _acquire(lock, directory):
            # Downloads outlive an interrupted run.
            yield _beside(directory, ".downloads")
        else:
            with tempfile.TemporaryDirectory(dir=directory.parent) as private:
                yield Path(private, "downloads")


def _acquire(lock: IO[str], directory: Path) -> bool:
    """Waits for the lock. Returns False if the file system has no locks."""
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        report(f"waiting for another process, which is installing {directory}")
        fcntl.flock(lock, fcntl.LOCK_EX)
    except OSError:
        return False
    return True


def _install(component: Component, directory: Path, downloads: Path) -> None:
    downloads.mkdir(exist_ok=True)
    # The unfinished files of killed runs must not pile up.
    for abandoned in downloads.glob("tmp*"):
        shutil.rmtree(abandoned, ignore_errors=True)
    free = shutil.disk_usage(downloads).free // 10**6
    if free < component.megabytes:
        raise FetchError(
            f"{directory.parent} has {free} MB free, but {component.megabytes} MB are needed: free "
            "some space, or set XDG_CACHE_HOME to a directory on a larger disk"
        )
    with tempfile.TemporaryDirectory(dir=downloads) as work:
        built = Path(work, component.name)
        built.mkdir()
        component.build(built, downloads)
        digest = digest_of_tree(built)
        if digest != component.digest:
            raise FetchError(
                f"its files have the digest {digest} instead of {component.digest}: if you have "
                "changed how they are built, update that digest"
            )
        _forbid_writing(built)
        _replace(component, built, directory)
    shutil.rmtree(downloads)
    report(f"{component.name}: installed in {directory}")


def _forbid_writing(directory: Path) -> None:
    """Lets only the owner write below `directory`. A default access control list overrides the
    umask, and the group's bits are the mask of such a list."""
    for path in [directory, *directory.rglob("*")]:
        if not path.is_symlink():
            path.chmod(path.stat().st_mode & ~0o022)


def _replace(component: Component, built: Path, directory: Path) -> None:
    """Moves `built` to `directory`, unless an intact installation is there already.

    Without locks, another process may install the same files at the same time.
    """
    try:
        built.rename(directory)
    except OSError:
        if not _is_intact(component, directory):
            shutil.rmtree(directory, ignore_errors=True)
            built.rename(directory)
