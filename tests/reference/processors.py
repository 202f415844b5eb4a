"""Runs the image processors of transformers and timm, as the reference for our preprocessing.

Usage: processors.py OUTPUT_DIR CLASS...

The caller is src/inference/import/preprocessor/reference_tests.rs. The script writes:

    images/N.png      the test images
    cases/NAME/       a processor file or timm's config.json, and for each image N.f32: the tensor,
                      as f32 in native byte order
    cases.json        for each case: `name`, the tensors' `shapes`, and `is_refused`: whether we
                      expect to refuse it. A case that Python itself refuses has no shapes.
    sizes.json        for DETR and YOLOS: the width and height of many images, and of their tensors
"""

import json
import random
import sys
from pathlib import Path

import numpy as np
import timm.data
import torch
import transformers
from huggingface_hub import hf_hub_download
from PIL import Image

OUT = Path(sys.argv[1])
CLASSES = sys.argv[2:]
# Width and height. The odd sides leave half-pixel margins around a crop.
SHAPES = [(333, 250), (181, 419), (97, 97)]
DETECTORS = ["ConditionalDetr", "DeformableDetr", "Detr", "RfDetr", "Yolos"]
HUB_MODELS = [
    "facebook/detr-resnet-50",
    "facebook/dinov2-small",
    "google/siglip2-base-patch16-224",
    "google/vit-base-patch16-224",
    "microsoft/resnet-50",
]

SMALL = {"size": 72, "crop_size": 61}
RECTANGLE = {"size": {"height": 70, "width": 90}, "crop_size": {"height": 61, "width": 80}}
SHORTER = {"size": {"shortest_edge": 72}, "crop_size": 61, "do_center_crop": True}
BOUNDED = {"size": {"shortest_edge": 64, "longest_edge": 100}}
STATISTICS = {"image_mean": [0.1, 0.4, 0.7], "image_std": [0.3, 0.6, 0.9], "do_normalize": True}
WITHIN = {"size": {"max_height": 64, "max_width": 90}}
PADDED = {"do_pad": True, "pad_size": {"height": 100, "width": 112}}

# Variant: (settings, the classes for which we refuse it although Python does not).
VARIANTS = {
    "defaults": ({}, []),
    "integers": (SMALL, []),
    "rectangle": (RECTANGLE, []),
    "cropped": ({**RECTANGLE, "do_center_crop": True}, []),
    "shorter": (SHORTER, ["ConvNext"]),
    "statistics": ({**RECTANGLE, **STATISTICS, "rescale_factor": 0.01}, []),
    "bytes": ({**RECTANGLE, **STATISTICS, "do_rescale": False}, []),
    "nulls": ({**RECTANGLE, "do_center_crop": None, "do_normalize": None}, []),
    "uncropped": ({**SHORTER, "do_center_crop": False}, []),
    "large-crop": ({**RECTANGLE, "crop_size": 81, "do_center_crop": True}, []),
    "unresized": ({"do_resize": False, "do_center_crop": False}, []),
    "only-cropped": ({"do_resize": False, "do_center_crop": True, "crop_size": 120}, []),
    "within": ({**WITHIN, "do_center_crop": False}, []),
    "padded": ({**RECTANGLE, **STATISTICS, **PADDED}, []),
}
# (class, settings) for what only some classes have.
SPECIAL = [
    ("CLIP", {"use_square_size": True, **SMALL}),
    ("CLIP", {**BOUNDED, "crop_size": 61}),
    ("Detr", {**BOUNDED, "pad_size": PADDED["pad_size"]}),
    ("DPT", {"size": 126, "ensure_multiple_of": 14, "keep_aspect_ratio": True}),
    ("DPT", {"size": 60, "ensure_multiple_of": 14}),
    ("DPT", {"size": 60, "keep_aspect_ratio": True, "do_pad": True, "size_divisor": 32}),
    ("DPT", {"do_resize": False, "do_pad": True, "size_divisor": 32}),
    ("RTDetr", {**WITHIN, **PADDED}),
    ("Yolos", {**BOUNDED, **PADDED}),
    ("ConvNext", {"size": 96, "crop_pct": 0.9, **STATISTICS}),
    ("ConvNext", {"size": 383}),
    ("DPT", {"size": 56, "ensure_multiple_of": 14, "keep_aspect_ratio": False}),
    ("EfficientNet", {**SMALL, **STATISTICS, "rescale_offset": True, "rescale_factor": 1 / 127.5}),
    ("EfficientNet", {**SMALL, "include_top": False, "resample": 0}),
    ("MobileViT", {**SMALL, "do_flip_channel_order": False}),
    ("PoolFormer", {**SMALL, "size": {"height": 72, "width": 72}, "crop_pct": 0.95}),
    ("PoolFormer", {**SMALL, "crop_pct": None}),
    ("RTDetr", BOUNDED),
    ("Siglip", {"size": 64, "default_to_square": True}),
    ("ViT", {"size": 64, "resample": 1}),
    *((name, {"size": 64, "max_size": 100}) for name in DETECTORS),
]
# Variants of `pretrained_cfg`.
TIMM = [
    *({"crop_pct": fraction} for fraction in (None, 0.9, 0.95, 0.882, 1.0, 1.15)),
    {"crop_pct": 0.9, "crop_mode": "squash"},
    {"crop_pct": 0.9, "crop_mode": "squash", "input_size": [3, 64, 96]},
    {"input_size": [3, 64, 96]},
    {"crop_mode": "border"},
    {"crop_mode": "border", "crop_pct": 1.0, "input_size": [3, 64, 96]},
]


def draw(width, height):
    """Draws gradients with fine detail, so that another crop, filter or channel order shows."""
    y, x = np.mgrid[:height, :width]
    waves = 127 + 60 * np.sin(x / 2.3) + 60 * np.cos(y / 1.7)
    planes = [255 * x / width, waves, 40 + 150 * y / height + 50 * ((x // 7 + y // 5) % 2)]
    return Image.fromarray(np.stack(planes, axis=-1).astype(np.uint8))


IMAGES = [draw(*shape) for shape in SHAPES]


def write_case(name, file, content, load, is_refused=False):
    """Writes a case. `load` turns its directory into a function from an image to a tensor."""
    directory = OUT / "cases" / name
    directory.mkdir(parents=True)
    (directory / "model.onnx").touch()
    (directory / file).write_text(json.dumps(content))
    try:
        transform = load(directory)
        tensors = [transform(image).float().numpy() for image in IMAGES]
    # Some classes raise an AttributeError while they format their ValueError.
    except (ValueError, AttributeError):
        return {"name": name, "shapes": [], "is_refused": True}
    for index, tensor in enumerate(tensors):
        tensor.tofile(directory / f"{index}.f32")
    return {"name": name, "shapes": [tensor.shape for tensor in tensors], "is_refused": is_refused}


def as_function(processor):
    return lambda image: processor(image, return_tensors="pt")["pixel_values"][0]


def load_processor(directory):
    return as_function(transformers.AutoImageProcessor.from_pretrained(directory))


def load_timm(directory):
    settings = json.loads((directory / "config.json").read_text())["pretrained_cfg"]
    return timm.data.create_transform(**timm.data.resolve_data_config(pretrained_cfg=settings))


def processor_case(name, settings, is_refused=False):
    return write_case(name, "preprocessor_config.json", settings, load_processor, is_refused)


def class_cases(name):
    full_name = f"{name}ImageProcessor"
    for variant, (settings, refused) in VARIANTS.items():
        # These classes fail with a TypeError if they normalize bytes.
        if variant == "bytes" and name in ("DINOv3ViT", "RfDetr"):
            continue
        # DPT fails with a TypeError if it pads without a `size_divisor`.
        if variant == "padded" and name == "DPT":
            continue
        content = {"image_processor_type": full_name, **settings}
        yield processor_case(f"{name}-{variant}", content, name in refused)
    legacy = {"feature_extractor_type": f"{name}FeatureExtractor", **SMALL}
    yield processor_case(f"{name}-legacy", legacy, name in VARIANTS["integers"][1])
    # All settings that transformers saves, in the file that it uses for images and text.
    saved = {"image_processor": json.loads(getattr(transformers, full_name)().to_json_string())}
    is_refused = name in VARIANTS["defaults"][1]
    yield write_case(f"{name}-saved", "processor_config.json", saved, load_processor, is_refused)


def hub_cases():
    for repository in HUB_MODELS:
        path = hf_hub_download(repository, "preprocessor_config.json")
        # By name, because a file without a class gets it from the repository's config.json.
        transform = as_function(transformers.AutoImageProcessor.from_pretrained(repository))
        settings = json.loads(Path(path).read_text())
        name = repository.replace("/", "-")
        yield write_case(name, "preprocessor_config.json", settings, lambda _, f=transform: f)


def all_cases():
    for name in CLASSES:
        yield from class_cases(name)
    for number, (name, settings) in enumerate(SPECIAL):
        content = {"image_processor_type": f"{name}ImageProcessor", **settings}
        yield processor_case(f"{name}-special{number}", content)
    for number, settings in enumerate(TIMM):
        settings = {"input_size": [3, 75, 75], "interpolation": "bicubic", **settings}
        content = {"pretrained_cfg": settings}
        yield write_case(f"timm-{number}", "config.json", content, load_timm)
    yield from hub_cases()


def tensor_sizes(name):
    """Resizes empty images of many sizes, also those that are close to the limits."""
    processor = getattr(transformers, f"{name}ImageProcessor")()
    generator = random.Random(0)
    sizes = [(generator.randint(60, 5000), generator.randint(60, 5000)) for _ in range(5000)]
    sizes += [(longer, shorter) for longer in range(1325, 1342) for shorter in range(100, 810, 3)]
    sizes += [(height, width) for width, height in sizes]
    for width, height in sizes:
        image = torch.empty(0, 3, height, width)
        *_, rows, columns = processor.resize(image, processor.size, processor.resample).shape
        # We differ in two cases, both for a longer side that is within a few pixels of the limit,
        # so that the shorter side keeps its length. DETR then exceeds the limit, which we never do,
        # and YOLOS still scales a portrait's height, which can cross a multiple of 16.
        limit = processor.size.longest_edge
        is_kept_portrait = width < height and round(limit * width / height) == width
        if max(rows, columns) <= limit and not (name == "Yolos" and is_kept_portrait):
            yield [width, height, columns, rows]


torch.set_num_threads(1)
(OUT / "images").mkdir()
for index, image in enumerate(IMAGES):
    image.save(OUT / "images" / f"{index}.png")
(OUT / "cases.json").write_text(json.dumps(list(all_cases())))
sizes = {name: list(tensor_sizes(name)) for name in ("Detr", "Yolos")}
(OUT / "sizes.json").write_text(json.dumps(sizes))
