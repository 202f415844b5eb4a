"""Creates the package's temporary directories, which only this user can enter."""

from __future__ import annotations

import tempfile
from pathlib import Path

from . import _links
from ._errors import InvalidInputError


def root() -> Path:
    """Returns `$TMPDIR` without its links, unless it leads through a link of another user."""
    try:
        return _links.resolve(Path(tempfile.gettempdir()))
    except _links.UntrustedPathError as error:
        raise InvalidInputError(f"cannot use TMPDIR: {error}") from None


def directory() -> tempfile.TemporaryDirectory[str]:
    """Returns a new directory in `root()`, which is removed at the end of a `with` block."""
    return tempfile.TemporaryDirectory(prefix="dlc-", dir=root())
