"""`make bench-exports`: hub models with a cached export, compared with a script of transformers.

Both take turns on the same photographs, from the command to the table. The arguments select from
WORKLOADS, and ROUNDS replaces the three rounds.
"""

import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import figures

ROOT = Path(__file__).resolve().parents[3]
SCRIPT = Path(__file__).resolve().parent / "programs/with_transformers.py"


class Workload(NamedTuple):
    model: str
    task: str
    images: int
    # Of the script. DETR takes each image at its own size, so batches would only add padding.
    batch_size: int


WORKLOADS = {
    "vit": Workload("google/vit-base-patch16-224", "image-classification", 100, 8),
    "detr": Workload("facebook/detr-resnet-50", "object-detection", 16, 1),
}


def copy_flowers(count, directory):
    directory.mkdir()
    files = sorted(ROOT.glob("data/flowers/*/*.jpg"))
    for file in files[:: len(files) // count][:count]:
        shutil.copy(file, directory)


def time_run(system, workload, photographs, **environment):
    """Returns the seconds that `system` takes for a table with one row per photograph."""
    table = photographs.with_suffix(".jsonl")
    if system == "dlc":
        command = [
            Path(os.environ["DLC_BIN"], "dlc"),
            "infer",
            workload.model,
            photographs,
            "--out",
        ]
    else:
        options = [workload.task, workload.model, str(workload.batch_size)]
        command = [sys.executable, SCRIPT, *options, photographs]
    start = time.monotonic()
    result = subprocess.run(
        [*command, table], env={**os.environ, **environment}, capture_output=True, text=True
    )
    seconds = time.monotonic() - start
    if result.returncode or len(table.read_text().splitlines()) != len(os.listdir(photographs)):
        sys.exit(f"{system} has failed for {workload.model}:\n{result.stderr}")
    table.unlink()
    return seconds


def measure(name, work):
    workload = WORKLOADS[name]
    seconds = {"dlc": [], "transformers": []}
    # This downloads and exports the model.
    copy_flowers(1, work / "first")
    for system in seconds:
        time_run(system, workload, work / "first")
    copy_flowers(workload.images, work / name)
    for _ in range(int(os.environ.get("ROUNDS", 3))):
        for system, times in seconds.items():
            times.append(time_run(system, workload, work / name, HF_HUB_OFFLINE="1"))
            print(f"{name}, {system}: {times[-1]:.1f} s", flush=True)
    values = {
        f"exports.{name}.{system}.seconds": statistics.median(seconds[system]) for system in seconds
    }
    figures.record(figures.FILE, {**values, f"exports.{name}.images": workload.images})


def main():
    names = sys.argv[1:] or list(WORKLOADS)
    if not set(names) <= set(WORKLOADS):
        sys.exit(f"the parts are {', '.join(WORKLOADS)}")
    for name in names:
        with tempfile.TemporaryDirectory() as work:
            measure(name, Path(work))


if __name__ == "__main__":
    main()
