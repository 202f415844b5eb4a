"""Locates the programs that the wheel bundles."""

from __future__ import annotations

import os
import sys
from pathlib import Path

_PACKAGE = Path(__file__).resolve().parent
# The directory with `bin`, `lib` and `models`, like the release archive.
BUNDLE = _PACKAGE / "_bundle"
DLC = str(BUNDLE / "bin" / "dlc")
if not BUNDLE.exists() and _PACKAGE.match("src/clients/python/dlc"):
    # A clone has no bundle, so its package uses the program that `make build` has written.
    DLC = str(_PACKAGE.parents[3] / os.environ.get("CARGO_TARGET_DIR", "target") / "release/dlc")


def environment() -> dict[str, str]:
    """Returns the environment for `dlc`, which names this Python for downloads and exports."""
    return {**os.environ, "DLC_WHEEL_PYTHON": sys.executable}
