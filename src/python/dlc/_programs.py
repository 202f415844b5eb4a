"""Locates the programs that the wheel bundles."""

from __future__ import annotations

import os
import sys
from pathlib import Path

# Has `bin`, `lib` and `models`, like the release archive. A clone does not have it.
BUNDLE = Path(__file__).resolve().parent / "_bundle"
DLC = str(BUNDLE / "bin" / "dlc")


def environment() -> dict[str, str]:
    """Returns the environment of a program, which names the Python that fetches and exports."""
    return {**os.environ, "DLC_WHEEL_PYTHON": sys.executable}
