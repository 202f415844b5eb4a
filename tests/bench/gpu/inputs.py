"""Generates the datasets and the models of the GPU benchmark, which therefore needs no network.

The models have the architectures and the preprocessing of the hub's, and random weights. The images
are noise with the spectrum of photographs, so their files have the usual size.
"""

from __future__ import annotations

import multiprocessing
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy
from PIL import Image

IMAGENET = {"image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225]}
FILES_PER_DIRECTORY = 1_000


@dataclass(frozen=True)
class Dataset:
    """JPEG files of one size, which are hard links to fewer distinct files."""

    name: str
    files: int
    distinct: int
    size: tuple[int, int]


def draw(size: tuple[int, int], seed: int) -> Image.Image:
    """Returns the sum of layers of noise, each of which has twice the detail of the one before."""
    generator = numpy.random.default_rng(seed)
    width, height = size
    # A quarter of the images are portraits.
    if seed % 4 == 3:
        width, height = height, width
    image = Image.new("RGB", (2, 2), tuple(generator.integers(64, 192, 3).tolist()))
    for halvings in range(min(width, height).bit_length() - 2, -1, -1):
        image = image.resize((width >> halvings, height >> halvings), Image.Resampling.BILINEAR)
        # Fine details have little color, and less contrast.
        channels, contrast = (3, 40) if halvings > 3 else (1, 12 + 6 * halvings)
        shape = (image.height, image.width, channels)
        noise = generator.integers(-contrast, contrast + 1, shape, dtype=numpy.int16)
        image = Image.fromarray((numpy.asarray(image) + noise).clip(0, 255).astype(numpy.uint8))
    return image


def write_image(path: Path, size: tuple[int, int], seed: int) -> None:
    draw(size, seed).save(path, quality=92)


def write_dataset(dataset: Dataset, work: Path) -> None:
    originals = work / f"{dataset.name}-distinct"
    originals.mkdir()
    count = min(dataset.distinct, dataset.files)
    paths = [originals / f"{number}.jpg" for number in range(count)]
    with multiprocessing.Pool() as pool:
        pool.starmap(write_image, [(path, dataset.size, seed) for seed, path in enumerate(paths)])
    for number in range(dataset.files):
        directory = work / dataset.name / f"{number // FILES_PER_DIRECTORY:03}"
        if number % FILES_PER_DIRECTORY == 0:
            directory.mkdir(parents=True)
        os.link(paths[number % count], directory / f"{number:06}.jpg")
    kilobytes = sum(path.stat().st_size for path in paths) / count / 1_000
    print(f"{dataset.name}: {dataset.files:,} files of {kilobytes:,.0f} kB")


def calibrate(network: Any, processor: Any) -> None:
    """Makes a random ResNet as stable as a trained one. Otherwise it would overflow 16 bits."""
    import torch

    for name, layer in network.named_modules():
        if isinstance(layer, torch.nn.BatchNorm2d):
            layer.momentum = 1.0
            if name.endswith("layer.2.normalization"):
                torch.nn.init.constant_(layer.weight, 0.1)
    images = [draw((500, 375), seed) for seed in range(16)]
    with torch.no_grad():
        network.train()(**processor(images, return_tensors="pt"))


def write_model(name: str, work: Path) -> None:
    import torch
    import transformers

    torch.manual_seed(0)
    torch.set_num_threads(2)
    labels = {"id2label": {number: str(number) for number in range(1_000)}}
    if name == "resnet50":
        network = transformers.ResNetForImageClassification(transformers.ResNetConfig(**labels))
        processor = transformers.ConvNextImageProcessor(
            size={"shortest_edge": 224}, crop_pct=0.875, resample=3, **IMAGENET
        )
        calibrate(network, processor)
    elif name == "vit-b16":
        network = transformers.ViTForImageClassification(transformers.ViTConfig(**labels))
        processor = transformers.ViTImageProcessor()
    elif name == "dinov2-small":
        config = transformers.Dinov2Config(
            hidden_size=384, num_attention_heads=6, image_size=518, patch_size=14
        )
        network = transformers.Dinov2Model(config)
        processor = transformers.BitImageProcessor(size={"shortest_edge": 256}, **IMAGENET)
    else:
        vision = {
            "hidden_size": 1_024,
            "intermediate_size": 4_096,
            "num_attention_heads": 16,
            "num_hidden_layers": 24,
            "patch_size": 14,
        }
        text = {"hidden_size": 768, "intermediate_size": 3_072, "num_attention_heads": 12}
        config = transformers.CLIPConfig(vision_config=vision, text_config=text, projection_dim=768)
        network = transformers.CLIPModel(config)
        processor = transformers.CLIPImageProcessor()
    network.eval().save_pretrained(work / name)
    processor.save_pretrained(work / name)


def write_missing(models: list[str], datasets: list[Dataset], work: Path) -> None:
    """Writes the models and the datasets that the directory `work` lacks."""
    missing = [(name, work) for name in models if not (work / name).exists()]
    with multiprocessing.get_context("spawn").Pool(max(len(missing), 1)) as pool:
        written = pool.starmap_async(write_model, missing)
        for dataset in datasets:
            if not (work / dataset.name).exists():
                write_dataset(dataset, work)
        written.get()
