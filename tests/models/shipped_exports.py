"""Compares the graphs that `dlc` ships with the exporter's graphs of the same files."""

import json
import os
import shutil
import statistics
import time
from functools import partial
from pathlib import Path

import numpy as np
import onnxruntime
import timm
import torch
import transformers

import comparison
from comparison import Refused, Wrong, require
from dlc_export.shipping.entries import edit
from shipped import ENTRIES, save_random

LABELS = ["cat", "dog", "bird"]
TIMED_ROUNDS = 15


def find_class(repository):
    if repository.startswith("timm/"):
        return ""
    return (transformers.AutoConfig.from_pretrained(repository).architectures or ["AutoModel"])[0]


@torch.no_grad()
def perturb(model):
    """Changes every weight, as training does, to expose a graph that keeps an original weight."""
    for tensor in model.state_dict().values():
        if tensor.is_floating_point():
            tensor.mul_(1 + 0.02 * torch.randn_like(tensor))


def save_fine_tuned(repository, head, labels=LABELS, **settings):
    """Returns the directory of a copy with other weights, classes and settings for training."""
    torch.manual_seed(0)
    directory = Path("fine-tuned").absolute()
    shutil.rmtree(directory, ignore_errors=True)
    if repository.startswith("timm/"):
        model = timm.create_model(f"hf-hub:{repository}", pretrained=True, num_classes=len(labels))
        perturb(model)
        config = {"label_names": labels, **settings}
        timm.models.save_for_hf(model, directory, model_config=config, safe_serialization=True)
        return directory
    config = transformers.AutoConfig.from_pretrained(repository, **settings)
    config.id2label = dict(enumerate(labels))
    config.label2id = {label: index for index, label in enumerate(labels)}
    for part in [config, getattr(config, "vision_config", config)]:
        part.update({name: 0.3 for name in part.to_dict() if "drop" in name})
    model_class = getattr(transformers, head)
    model = model_class.from_pretrained(repository, config=config, ignore_mismatched_sizes=True)
    perturb(model)
    model.save_pretrained(directory)
    transformers.AutoImageProcessor.from_pretrained(repository).save_pretrained(directory)
    return directory


def check_both_routes(directory, photographs):
    """Checks that the shipped graph and the exported graph of a checkpoint can each continue the
    other's table. Returns the two ONNX files."""
    shutil.rmtree("cache/dlc/export/exports", ignore_errors=True)
    exported = directory.with_name("exported")
    for path in [exported, "table", "growing"]:
        shutil.rmtree(path, ignore_errors=True)
    shutil.copytree(directory, exported)
    # A later release might read this setting. The identity of a model leaves both settings out.
    edit(exported / "config.json", _unknown=True, transformers_version="99.0")
    require_exporter(exported, photographs)
    os.mkdir("growing")
    for count, model in enumerate([directory, exported, directory]):
        shutil.copy(sorted(photographs.iterdir())[count], "growing")
        python = {"DLC_PYTHON": "false"} if model == directory else {}
        output = comparison.dlc("--json", "infer", model, "growing", "-o", "table/", **python)
        require(json.loads(output)["unchanged"] == count, "the table was not continued")
    exports = Path("cache/dlc/export/exports")
    return [next(exports.glob(f"*/{model.name}.onnx")) for model in [directory, exported]]


def compare_graphs(files):
    """Compares the outputs for noise, and reports the ratio of the CPU times of both graphs."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    sessions = [onnxruntime.InferenceSession(file, options) for file in files]
    [pixels] = sessions[0].get_inputs()
    # A side that varies must be a multiple of Depth Anything's patches.
    shape = [size if isinstance(size, int) else 28 * 14 for size in pixels.shape[1:]]
    feed = {pixels.name: np.random.default_rng(0).normal(size=[1, *shape]).astype("float32")}
    for shipped, exported in zip(*(session.run(None, feed) for session in sessions)):
        error = np.linalg.norm(shipped - exported) / np.linalg.norm(exported)
        require(error < 1e-3, f"the two graphs differ by {error:.2g}")
    ratios = []
    for _ in range(TIMED_ROUNDS):
        times = []
        for session in sessions:
            start = time.thread_time()
            session.run(None, feed)
            times.append(time.thread_time() - start)
        ratios.append(times[0] / times[1])
    return f"{statistics.median(ratios):.3f} times the export's time"


def check_fine_tuned(entry, photographs):
    head = entry.added_head or find_class(entry.repository)
    return compare_graphs(check_both_routes(save_fine_tuned(entry.repository, head), photographs))


def check_random(entry, photographs):
    return compare_graphs(check_both_routes(save_random(entry), photographs))


def check_own_processor(photographs):
    """Checks that dlc reads a processor's settings as the exporter measures them."""
    directory = save_fine_tuned("facebook/dinov2-small", "Dinov2Model")
    statistics = {"image_mean": [0.1234567, 0.5, 0.6], "image_std": [0.3, 0.2345678, 0.4]}
    settings = {"size": {"shortest_edge": 300}, "resample": 2, "do_convert_rgb": False}
    edit(directory / "preprocessor_config.json", **settings, **statistics)
    return compare_graphs(check_both_routes(directory, photographs))


def check_task(labels, problem_type, photographs):
    """Checks that the shipped and the exported graph get the same task, labels and activation.
    Otherwise they could not continue the same table."""
    directory = save_fine_tuned("timm/resnet18.a1_in1k", "", labels, problem_type=problem_type)
    return compare_graphs(check_both_routes(directory, photographs))


def require_exporter(directory, photographs):
    try:
        comparison.infer(directory, photographs, DLC_PYTHON="false")
    except Refused as refusal:
        require("the exporter failed" in str(refusal), str(refusal))
    else:
        raise Wrong(f"{directory} has got a shipped graph")


def list_cases():
    cases = {
        "multi-label": partial(check_task, LABELS, "multi_label_classification"),
        "regression": partial(check_task, ["score"], None),
        "own processor": check_own_processor,
    }
    for entry in ENTRIES:
        cases[entry.name] = partial(check_fine_tuned if entry.commit else check_random, entry)
    return cases
