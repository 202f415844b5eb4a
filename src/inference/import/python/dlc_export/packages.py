"""Checks that this Python has the packages that an export needs."""

import re
import sys
from importlib import metadata, util

from . import Refusal

OLDEST_VERSIONS = {
    "torch": (2, 9),
    "torchvision": (0, 24),
    "onnxscript": (0, 5),
    "transformers": (5, 0),
    "timm": (1, 0, 20),
    # Older releases pass a checkpoint's `trust_remote_code` on to its tokenizer.
    "open_clip_torch": (4, 2, 2),
    # Older releases import any module that an adapter names in `megatron_core`.
    "peft": (0, 20),
    "scipy": (1, 6),
}
# Older releases have had faults through which a pickle runs code in spite of `weights_only`. This
# is the older of the two releases that src/inference/import/export/environment.rs pins.
OLDEST_TORCH_FOR_PICKLES = (2, 12, 1)


def check_packages(libraries, remedy, oldest_versions=OLDEST_VERSIONS):
    """Raises `Refusal` if torch, onnxscript or one of `libraries` is missing or too old.

    `remedy` is the advice that ends the error message.

    Only the packages' metadata is read, because importing them takes many seconds.
    """
    missing = []
    for name in ["torch", "onnxscript", *libraries]:
        try:
            version = tuple(map(int, re.findall(r"\d+", metadata.version(name))))
        except metadata.PackageNotFoundError:
            version = ()
        if version < oldest_versions[name]:
            missing.append(f"{name}>={'.'.join(map(str, oldest_versions[name]))}")
    if missing:
        raise Refusal(f"{sys.executable} lacks {', '.join(missing)}: {remedy}")


def check_torch_for_pickles(remedy):
    versions = {**OLDEST_VERSIONS, "torch": OLDEST_TORCH_FOR_PICKLES}
    reason = "An older torch cannot read the pickle with its weights safely"
    check_packages([], f"{remedy}. {reason}", versions)


def check_modules(packages):
    """Raises `Refusal` if a module is missing. `packages` maps modules to their usual packages."""
    if missing := [package for name, package in packages.items() if not util.find_spec(name)]:
        raise Refusal(f"{sys.executable} lacks packages: run `pip install {' '.join(missing)}`")
