"""`make bench-pytorch`: dlc and a PyTorch loop run the same models from the hub, in turns.

Usage: hub_models.py [PART...], with the variables DLC_BIN, and optionally ROUNDS, SIZE and FIGURES.
"""

import functools
import json
import operator
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import numpy
import psutil
import pyarrow.parquet

import figures
from hosts import executable, python
from memory import MemorySampler
from rounds import median, noise, take_turns

FLOWERS = Path(__file__).resolve().parents[3] / "data/flowers"
SYSTEMS = ["dlc", "pytorch"]
ROUNDS = int(os.environ.get("ROUNDS") or 5)
SIZE = float(os.environ.get("SIZE") or 1)
SAMPLE_SECONDS = 0.1
WARM_UP_IMAGES = 2
# Rounding decides near ties between classes, and boxes near the threshold.
AGREEING_SHARE_MIN = 0.85
COSINE_MIN = 0.999


class Model(NamedTuple):
    repository: str
    task: str
    image_count: int


MODELS = {
    "resnet50": Model("microsoft/resnet-50", "classification", 400),
    "dinov2": Model("facebook/dinov2-small", "embedding", 200),
    "detr": Model("facebook/detr-resnet-50", "detection", 20),
}


def copy_photographs(directory, count):
    paths = sorted(FLOWERS.glob("*/*.jpg"))
    directory.mkdir()
    for index in range(count):
        shutil.copy(paths[index * len(paths) // count], directory / f"{index:05}.jpg")
    return directory


def measure(system, model, images, is_offline=True):
    """Writes SYSTEM.parquet beside the directory `images`, and returns one round's metrics."""
    table = images.with_name(f"{system}.parquet")
    table.unlink(missing_ok=True)
    if system == "dlc":
        command = [executable("dlc"), "--node=private", "--json", "infer", model.repository]
        command += [images, "--out", table]
    else:
        command = [*python("with_pytorch.py"), model.repository, model.task, images, table]
    environment = {**os.environ, "HF_HUB_OFFLINE": str(int(is_offline))}

    sampler = MemorySampler(lambda: psutil.Process().children(recursive=True), SAMPLE_SECONDS)
    sampler.start()
    started = time.time()
    ended = subprocess.run(command, env=environment, capture_output=True, text=True)
    sampler.stopped.set()
    sampler.join()
    if ended.returncode:
        sys.exit(f"error: {system} has failed:\n{ended.stderr}")

    seconds = table.stat().st_ctime - started
    rate = len(os.listdir(images)) / json.loads(ended.stdout)["seconds"]
    megabytes = sampler.peak / 1e6
    print(f"  {system:7} {seconds:5.1f} s {rate:6.2f} images/s {megabytes:5.0f} MB")
    return {"seconds": seconds, "rate": rate, "memory": megabytes}


def agree(ours, theirs):
    if "embedding" in ours:
        lengths = numpy.linalg.norm([ours["embedding"], theirs["embedding"]], axis=1)
        return numpy.dot(ours["embedding"], theirs["embedding"]) >= COSINE_MIN * lengths.prod()
    if "boxes" in ours:
        return {box["label"] for box in ours["boxes"]} == {box["label"] for box in theirs["boxes"]}
    return ours["label"] == theirs["label"]


def check_tables(directory):
    """Fails unless both systems have done the same work."""
    tables = [pyarrow.parquet.read_table(directory / f"{system}.parquet") for system in SYSTEMS]
    pairs = zip(*(table.sort_by("file").to_pylist() for table in tables), strict=True)
    share = numpy.mean([agree(*pair) for pair in pairs])
    if share < AGREEING_SHARE_MIN:
        sys.exit(f"error: only {share:.0%} of the rows agree")


def compare(name, directory):
    model = MODELS[name]
    print(f"{name}: downloading the model, and warming the page cache")
    first_images = copy_photographs(directory / "first", WARM_UP_IMAGES)
    for system in SYSTEMS:
        measure(system, model, first_images, is_offline=False)

    count = round(model.image_count * SIZE)
    images = copy_photographs(directory / "all", count)
    prefix = f"hub.{name}"
    samples = take_turns(
        prefix, SYSTEMS, ROUNDS, functools.partial(measure, model=model, images=images)
    )
    check_tables(directory)
    for metric in ("seconds", "rate"):
        both = [samples[f"{prefix}.{system}.{metric}"] for system in SYSTEMS]
        ratios = list(map(operator.truediv, *both))
        samples[f"{prefix}.{metric}.ratio"] = ratios
        samples[f"{prefix}.{metric}.noise"] = [noise(ratios)]
    return {f"{prefix}.images": [count], **samples}


def main():
    selected = sys.argv[1:] or list(MODELS)
    if not set(selected) <= set(MODELS):
        sys.exit(f"error: PARTS selects from: {' '.join(MODELS)}")
    for name in selected:
        with tempfile.TemporaryDirectory() as directory:
            samples = compare(name, Path(directory))
        if path := figures.data_file():
            figures.record(path, {metric: median(values) for metric, values in samples.items()})


if __name__ == "__main__":
    main()
