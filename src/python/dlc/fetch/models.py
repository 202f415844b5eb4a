"""The pretrained weights of the built-in models."""

from __future__ import annotations

import shutil
from pathlib import Path

from .cache import Component
from .download import HubFile

_RESNET50_WEIGHTS = HubFile(
    "timm/resnet50.a1_in1k",
    "model.safetensors",
    102,
    "773525d5821de224f8f30c33377b7a795d7863e08522698200d3217d3f2a41bb",
)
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
    # For the benchmarks.
    Component(
        "resnet18",
        "ffb20a9a52cdb72ec6226f74cc1a9e0b3be9083d59c8e7226461c54b2f350973",
        100,
        _build_resnet18,
    ),
]
