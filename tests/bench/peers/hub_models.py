"""`make bench SUITE=pytorch`: dlc, a PyTorch loop and OpenVINO run the same hub models, in turns.

Usage: hub_models.py [PART...], with the variables DLC_BIN, and optionally ROUNDS, SIZE and FIGURES.
"""

import functools
import hashlib
import importlib.util
import json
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
from hosts import PROGRAMS, executable, python
from memory import MemorySampler
from rounds import median, take_turns

FLOWERS = Path(__file__).resolve().parents[3] / "data/flowers"
HAS_BFLOAT16 = bool({"avx512_bf16", "bf16"} & set(Path("/proc/cpuinfo").read_text().split()))
PEERS = ["pytorch", "openvino"]
SYSTEMS = ["dlc", "dlc-half", *PEERS]
if HAS_BFLOAT16:
    SYSTEMS += [f"{peer}-half" for peer in PEERS]
ROUNDS = int(os.environ.get("ROUNDS") or 3)
SIZE = float(os.environ.get("SIZE") or 1)
SAMPLE_SECONDS = 0.1
WARM_UP_IMAGES = 2
# Rounding decides near ties between classes, and boxes near the threshold.
AGREEING_SHARE_MIN = {"float32": 0.85, "bfloat16": 0.75}
COSINE_MIN = {"float32": 0.999, "bfloat16": 0.995}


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


def convert_to_openvino(model):
    """Returns the directory of the converted model.

    The cache is inside the Python environment, so a change of the requirements clears it.
    """
    digest = hashlib.sha256((PROGRAMS / "convert_to_openvino.py").read_bytes()).hexdigest()
    directory = Path(sys.prefix, "openvino-models", digest[:12], model.repository)
    if not (directory / "labels.json").exists():
        directory.mkdir(parents=True, exist_ok=True)
        command = [*python("convert_to_openvino.py"), model.repository, model.task, directory]
        subprocess.run(command, check=True)
    return directory


def allowed_arithmetic(system):
    return "bfloat16" if HAS_BFLOAT16 and system.endswith("-half") else "float32"


def build_command(system, model, images, table):
    program, _, precision = system.partition("-")
    if program == "dlc":
        command = [executable("dlc"), "--node=private", "--json", "infer", model.repository]
        return [*command, images, "--out", table, "--precision", precision or "full"]
    arguments = [model.repository, model.task, images, table, allowed_arithmetic(system)]
    if program == "openvino":
        arguments.append(convert_to_openvino(model))
    return [*python(f"with_{program}.py"), *arguments]


def measure(system, model, images, is_offline=True):
    """Writes SYSTEM.parquet beside the directory `images`, and returns one round's metrics."""
    table = images.with_name(f"{system}.parquet")
    table.unlink(missing_ok=True)
    command = build_command(system, model, images, table)
    environment = {**os.environ, "HF_HUB_OFFLINE": str(int(is_offline))}
    environment.pop("DLC_BFLOAT16", None)

    sampler = MemorySampler(lambda: psutil.Process().children(recursive=True), SAMPLE_SECONDS)
    sampler.start()
    started = time.time()
    ended = subprocess.run(command, env=environment, capture_output=True, text=True)
    sampler.stopped.set()
    sampler.join()
    if ended.returncode:
        sys.exit(f"error: {system} has failed:\n{ended.stderr}")

    seconds = table.stat().st_ctime - started
    result = json.loads(ended.stdout)
    rate = len(os.listdir(images)) / result["seconds"]
    megabytes = round(sampler.peak / 1e6)
    arithmetic = " ".join(result.get("arithmetic", {}).values())
    print(f"  {system:13} {seconds:5.1f} s {rate:6.2f} images/s {megabytes:5} MB {arithmetic}")
    return {"seconds": seconds, "memory": megabytes}


def agree(ours, theirs, cosine_min):
    if "embedding" in ours:
        lengths = numpy.linalg.norm([ours["embedding"], theirs["embedding"]], axis=1)
        return numpy.dot(ours["embedding"], theirs["embedding"]) >= cosine_min * lengths.prod()
    if "boxes" in ours:
        return {box["label"] for box in ours["boxes"]} == {box["label"] for box in theirs["boxes"]}
    return ours["label"] == theirs["label"]


def read_rows(directory, system):
    return pyarrow.parquet.read_table(directory / f"{system}.parquet").sort_by("file").to_pylist()


def check_tables(directory):
    """Fails unless each system has done the same work as dlc in float32."""
    reference = read_rows(directory, "dlc")
    for system in SYSTEMS[1:]:
        arithmetic = allowed_arithmetic(system)
        pairs = zip(reference, read_rows(directory, system), strict=True)
        agreeing = sum(agree(*pair, COSINE_MIN[arithmetic]) for pair in pairs)
        # Rounded down, so that one near tie does not fail a short run.
        if agreeing < max(1, int(AGREEING_SHARE_MIN[arithmetic] * len(reference))):
            sys.exit(f"error: only {agreeing} of {len(reference)} rows of {system} agree with dlc")


def compare(name, directory):
    model = MODELS[name]
    print(f"{name}: downloading and converting the model, and warming the page cache")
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
    return {f"{prefix}.images": [count], **samples}


def main():
    parts = list(MODELS)
    selected = sys.argv[1:] or parts
    if not set(selected) <= set(parts):
        sys.exit(f"error: PARTS selects from: {' '.join(parts)}")
    if importlib.util.find_spec("openvino_telemetry"):
        sys.exit(
            f"error: OpenVINO would send telemetry: remove openvino-telemetry from {sys.prefix}"
        )
    if not HAS_BFLOAT16:
        print("This processor has no bfloat16 instructions, so bfloat16 is not measured.")
    for name in selected:
        with tempfile.TemporaryDirectory() as directory:
            samples = compare(name, Path(directory))
        if path := figures.data_file():
            medians = {metric: median(values) for metric, values in samples.items()}
            # Another machine's bfloat16 figures must not stay beside this machine's figures.
            figures.record(path, medians, replaced_prefixes=(f"hub.{name}.",))


if __name__ == "__main__":
    main()
