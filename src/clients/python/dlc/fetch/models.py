"""The pretrained weights of the built-in models.

A `HubFile` has a repository, a file name, a size in MB and a SHA-256 digest. A `Component` is one
directory in the user's cache. It has a name, the digest of the installed files, the disk space in
MB that the installation needs, and the function that writes the files.
"""

from __future__ import annotations

import json
import shutil
from collections import Counter
from pathlib import Path

from .cache import Component
from .download import HubFile

_RESNET50_WEIGHTS = HubFile(
    "timm/resnet50.a1_in1k",
    "model.safetensors",
    102,
    "773525d5821de224f8f30c33377b7a795d7863e08522698200d3217d3f2a41bb",
)
_IMAGENET_LABELS = HubFile(
    "microsoft/resnet-50",
    "config.json",
    1,
    "a1be0f56d516d0b55f9844ce0fbfe5fb359195cba6c6c102d41ae6c202c84d5e",
)
# timm resizes the shorter side to floor(224 / crop_pct), and crop_pct is 0.95.
_IMAGENET_MANIFEST = """\
# Written by `make models`. See resnet50.md.
name = "imagenet"
architecture = "resnet50"
weights = "imagenet.safetensors"
input = { channels = 3, height = 224, width = 224, resize = 235, filter = "bicubic" }
mean = [0.485, 0.456, 0.406]
std = [0.229, 0.224, 0.225]
"""
_RESNET18 = "timm/resnet18.a1_in1k"
_RESNET18_FILES = [
    HubFile(
        _RESNET18,
        "config.json",
        1,
        "a15887d36094642dbffa237f2c7b66101d7f8ab704c45981b9fafb107cd99d28",
    ),
    HubFile(
        _RESNET18,
        "model.safetensors",
        47,
        "80c49dee3da4822c009c5a7fe591e9223c5a2cfcf95a4067ca4dfb5a7b89c612",
    ),
]


def _build_resnet50(directory: Path, downloads: Path) -> None:
    shutil.copy(_RESNET50_WEIGHTS.download(downloads), directory / "imagenet.safetensors")


def _build_imagenet_manifest(directory: Path, downloads: Path) -> None:
    """Writes imagenet.toml with the 1,000 labels.

    A label is the first synonym of its class, or all synonyms if the first is ambiguous.
    """
    config = json.loads(_IMAGENET_LABELS.download(downloads).read_bytes())
    names = [config["id2label"][str(index)] for index in range(1000)]
    names[134] = "crane bird"  # Class 517, the machine, is also called "crane".
    first_names = [name.split(",")[0] for name in names]
    counts = Counter(first_names)
    labels = [first if counts[first] == 1 else name for first, name in zip(first_names, names)]
    lines = "".join(f"    {json.dumps(label)},\n" for label in labels)
    (directory / "imagenet.toml").write_text(f"{_IMAGENET_MANIFEST}labels = [\n{lines}]\n")


def _build_resnet18(directory: Path, downloads: Path) -> None:
    for file in _RESNET18_FILES:
        shutil.copy(file.download(downloads), directory)


ALL = [
    Component(
        "resnet50",
        "a38bf3b48de109834e462e1294723fac44073a639af4cf10f1a2d0d33a21192c",
        250,
        _build_resnet50,
    ),
    Component(
        "imagenet-manifest",
        "1ebf02dbe7ab233595e9f513dea1434baa46b3909b01f9ce246eb466754783cc",
        1,
        _build_imagenet_manifest,
    ),
    # For the benchmarks.
    Component(
        "resnet18",
        "ffb20a9a52cdb72ec6226f74cc1a9e0b3be9083d59c8e7226461c54b2f350973",
        100,
        _build_resnet18,
    ),
]
