"""Compares the graphs that `dlc` ships with their libraries, for a user who has no Python."""

import itertools
import json
import os
import shutil
import subprocess
from functools import partial
from pathlib import Path
from unittest import mock

import numpy as np
import safetensors.torch
import tokens
import torch
import transformers

import comparison
import maps
import originals
from comparison import require
from dlc_export.shipping import entries

ROOT = Path(__file__).resolve().parents[2]
ENTRIES = entries.read_list(ROOT / "models/graphs.toml")
# `make graphs` has used other seeds, and other numbers of classes.
SEED = 2
CLASSES = 12
# A random model gives all images similar results. So dlc's error must be at most this fraction of
# the distance between the results of two inputs.
RELATIVE_ERROR_MAX = 0.05
TEXTS = ["a daisy", "Two T-shirts/tops, ½ price! 🌻", "roses " * 100]
# One model of each family is also saved in other ways.
FAMILIES = [
    "openai/clip-vit-base-patch32",
    "google/siglip-base-patch16-224",
    "facebook/dinov2-small",
    "facebook/dinov3-vitb16-pretrain-lvd1689m",
    "google/vit-base-patch16-224",
    "microsoft/resnet-50",
    "facebook/convnext-tiny-224",
    "timm/mobilenetv3_small_100.lamb_in1k",
    "facebook/detr-resnet-50",
    "microsoft/table-transformer-structure-recognition",
    "PekingU/rtdetr_r50vd_coco_o365",
    "nvidia/segformer-b0-finetuned-ade-512-512",
    "depth-anything/Depth-Anything-V2-Small-hf",
]


def find_entry(repository):
    return next(entry for entry in ENTRIES if entry.repository == repository)


def without_python():
    return mock.patch.dict(os.environ, PATH="/nonexistent", DLC_PYTHON="")


def find_task(model):
    """Returns the end of the name of the class of `model`, such as `ObjectDetection`."""
    config, _ = transformers.PreTrainedConfig.get_config_dict(model)
    if "architecture" in config:
        return "timm"
    if "text_config" in config:
        return "text"
    return config["architectures"][0].partition("For")[2]


def fresh_directory(name):
    """Returns the path of a directory that does not exist."""
    shutil.rmtree(name, ignore_errors=True)
    return Path(name).absolute()


def save_random(entry):
    directory = fresh_directory("random")
    entry.save_random(directory, SEED, CLASSES)
    if find_task(directory) == "text":
        if "siglip" in entry.repository:
            name = entry.repository if entry.commit else "google/siglip-base-patch16-224"
            transformers.AutoTokenizer.from_pretrained(name).save_pretrained(directory)
        else:
            tokens.build_clip_tokenizer().save_pretrained(directory)
    return directory


def run(model, photographs):
    """Returns the rows of dlc without Python, their images, and the embeddings of `TEXTS`."""
    # Each export has a copy of the weights.
    shutil.rmtree("cache/dlc/export/exports", ignore_errors=True)
    task = find_task(model)
    options = {
        "timm": ["--top", CLASSES],
        "ImageClassification": ["--top", CLASSES],
        "ObjectDetection": ["--threshold", 0],
    }
    with without_python():
        rows, images = comparison.infer(model, photographs, "--full-decode", *options.get(task, []))
        printed = comparison.dlc("--json", "embed-text", model, *TEXTS) if task == "text" else "{}"
    return rows, images, json.loads(printed).get("embeddings")


def compare_vectors(actual, expected):
    actual, expected = np.array(actual), np.array(expected)
    require(actual.shape == expected.shape, f"the shape is {actual.shape}")
    distance = min(np.linalg.norm(a - b) for a, b in itertools.combinations(expected, 2))
    error = np.linalg.norm(actual - expected, axis=1).max() / distance
    verdict = f"within {error:.2%} of the distance between two inputs"
    require(error <= RELATIVE_ERROR_MAX, verdict)
    return verdict


def compare_classes(rows, expected):
    """Compares the confidences of the best classes. The other classes are taken as right."""
    best = [{entry["label"]: entry["confidence"] for entry in row["top"]} for row in rows]
    labels = sorted(set().union(*best))
    actual = [{**scores, **top} for scores, top in zip(expected, best)]
    vectors = [
        [[one.get(label, 0) for label in labels] for one in side] for side in [actual, expected]
    ]
    return compare_vectors(*vectors)


def compare(model, rows, images, texts):
    """Compares a result of `run` with the library's."""
    model = str(model)
    task = find_task(model)
    is_random = os.path.isdir(model)
    # A trained classifier rightly gives two daisies the same result, so its limit is absolute.
    compare_scores = compare_classes if is_random else comparison.compare_confidences
    if task == "timm":
        prefix = "local-dir:" if is_random else "hf-hub:"
        return compare_scores(rows, originals.classify_with_timm(prefix + model, images))
    if task == "ImageClassification":
        return compare_scores(rows, originals.classify(model, images))
    if task == "ObjectDetection":
        return comparison.compare_boxes(rows, originals.detect(model, images))
    if task == "SemanticSegmentation":
        return maps.compare_masks(rows, originals.segment(model, images))
    if task == "DepthEstimation":
        return maps.compare_depths(rows, originals.estimate_depth(model, images))
    verdict = compare_vectors([row["embedding"] for row in rows], originals.embed(model, images))
    if texts:
        verdict += f", texts {compare_vectors(texts, originals.embed_texts(model, TEXTS))}"
    return verdict


def check_original(entry, photographs):
    verdict = compare(entry.repository, *run(entry.repository, photographs))
    if find_task(entry.repository) == "text":
        with without_python():
            verdict += f", {comparison.check_zero_shot(entry.repository, photographs)}"
            verdict += f", {comparison.check_labels_of_table(entry.repository, photographs)}"
    return verdict


def check_random(entry, photographs):
    directory = save_random(entry)
    result = run(directory, photographs)
    verdict = compare(directory, *result)
    if find_task(directory) == "text":
        verdict += f", {comparison.check_labels_of_table(directory, photographs)}"
    if entry.repository in FAMILIES and not entry.added_head:
        for copy in save_copies(entry, directory):
            rows, _, texts = run(copy, photographs)
            require((rows, texts) == (result[0], result[2]), f"{copy.name} gives other rows")
            verdict += f"; the same from {copy.name}"
    return verdict


def save_copies(entry, directory):
    """Yields directories with the same model: from transformers 4, and as a pickle."""
    earlier = fresh_directory("transformers-4")
    pickled = fresh_directory("pickle")
    if entry.is_timm:
        shutil.copytree(directory, pickled, ignore=shutil.ignore_patterns("*.safetensors"))
        weights = safetensors.torch.load_file(directory / "model.safetensors")
        torch.save(weights, pickled / "pytorch_model.bin")
    else:
        settings = fresh_directory("settings")
        entry.write_settings(settings)
        environment = [ROOT / "tests/support/environment.sh", "transformers4"]
        python = Path(subprocess.check_output(environment, text=True).strip(), "bin/python")
        script = ROOT / "tests/models/save_with_transformers_4.py"
        subprocess.run([python, "-B", script, settings, directory, earlier, pickled], check=True)
        yield earlier
    yield pickled


def check_narrow_pickle(dtype, photographs):
    """Checks a pickle with 16 bits per weight, transposed matrices, and one storage for all."""
    directory = save_random(find_entry("facebook/dinov2-small"))
    weights = safetensors.torch.load_file(directory / "model.safetensors")
    storage = torch.empty(sum(tensor.numel() for tensor in weights.values()), dtype=dtype)
    parts = storage.split([tensor.numel() for tensor in weights.values()])
    for (name, tensor), part in zip(weights.items(), parts):
        view = part.view(tensor.shape[::-1]).permute(*reversed(range(tensor.ndim)))
        weights[name] = view.copy_(tensor)
    os.remove(directory / "model.safetensors")
    torch.save(weights, directory / "pytorch_model.bin")
    return compare(directory, *run(directory, photographs))


def list_cases():
    cases = {}
    for dtype in [torch.float16, torch.bfloat16]:
        cases[f"pickle in {dtype}"] = partial(check_narrow_pickle, dtype)
    for entry in ENTRIES:
        if entry.commit and not entry.added_head:
            cases[f"real {entry.name}"] = partial(check_original, entry)
        if not entry.commit or entry.added_head or entry.repository in FAMILIES:
            cases[f"random {entry.name}"] = partial(check_random, entry)
    return cases
