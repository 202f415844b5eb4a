"""The part `start` of `make bench SUITE=pytorch`: what it costs to start a model for four images.

It compares dlc, a rerun with nothing new, and a bare session of ONNX Runtime.
"""

import os
import subprocess
import sys
import time

import psutil

from hosts import executable, python
from memory import MemorySampler
from rounds import take_turns

IMAGE_COUNT = 4
# None stands for CLIP ViT-L/14 with random weights.
MODELS = {"resnet50": "microsoft/resnet-50", "vit": "google/vit-base-patch16-224", "clip": None}
SAMPLE_SECONDS = 0.02


def run(command, is_offline=True):
    """Returns the seconds and the peak memory of `command` and its subprocesses."""
    environment = {**os.environ, "HF_HUB_OFFLINE": str(int(is_offline))}
    sampler = MemorySampler(lambda: psutil.Process().children(recursive=True), SAMPLE_SECONDS)
    sampler.start()
    started = time.monotonic()
    ended = subprocess.run(command, env=environment, capture_output=True, text=True)
    seconds = time.monotonic() - started
    sampler.stopped.set()
    sampler.join()
    if ended.returncode:
        sys.exit(f"error: {' '.join(map(str, command))} has failed:\n{ended.stderr}")
    return {"seconds": seconds, "memory": round(sampler.peak / 1e6)}


def compare_model(name, images, rounds):
    directory = images.with_name(name)
    exported = directory / "exported/model.onnx"
    exported.parent.mkdir(parents=True)
    model = MODELS[name] or directory / "clip-large"
    print(f"start.{name}: downloading and exporting the model")
    run([*python("export_for_session.py"), model, exported], is_offline=False)
    infer = [executable("dlc"), "--node=private", "infer", model, images, "--out"]
    commands = {
        "dlc": [*infer, directory / "rows.parquet"],
        "rerun": [*infer, f"{directory}/table/"],
        "session": [*python("with_session.py"), exported, images],
    }
    run(commands["rerun"], is_offline=False)

    def measure(system):
        metrics = run(commands[system])
        print(f"  {system:8} {metrics['seconds']:5.2f} s {metrics['memory']:5} MB")
        return metrics

    samples = take_turns(f"start.{name}", list(commands), rounds, measure)
    weights_bytes = sum(path.stat().st_size for path in exported.parent.iterdir())
    return {f"start.{name}.weights.memory": [round(weights_bytes / 1e6)], **samples}


def compare(images, rounds):
    """Returns the samples of all models by their ids. `images` is a directory."""
    samples = {}
    for name in MODELS:
        samples.update(compare_model(name, images, rounds))
    return samples
