"""Checks that this Python has the packages that an export needs."""

import re
import sys
from importlib import metadata

from . import Refusal

OLDEST_VERSIONS = {
    "torch": (2, 9),
    "torchvision": (0, 24),
    "onnxscript": (0, 5),
    "transformers": (5, 0),
    "timm": (1, 0, 20),
}


def check_packages(libraries, remedy):
    """Reads only the packages' metadata, because importing them takes many seconds."""
    missing = []
    for name in ["torch", "torchvision", "onnxscript", *libraries]:
        try:
            version = tuple(map(int, re.findall(r"\d+", metadata.version(name))))
        except metadata.PackageNotFoundError:
            version = ()
        if version < OLDEST_VERSIONS[name]:
            missing.append(f"{name}>={'.'.join(map(str, OLDEST_VERSIONS[name]))}")
    if missing:
        raise Refusal(f"{sys.executable} lacks {', '.join(missing)}: {remedy}")
