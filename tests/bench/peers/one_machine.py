"""One machine on which nothing runs yet: from the command to the Parquet file."""

import os
import shutil
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import buckets
import tables
from hosts import Host, executable, python
from memory import MemorySampler
from workloads import is_free

PEERS = ["ray", "daft", "script"]
# Only Pillow can reduce a large JPEG while it decodes, and importing torch takes seconds.
PILLOW_WORKLOADS = ["camera", "first-row"]
# The last arguments of each peer's program. README.md says what else was tried.
DIGIT_SETTINGS = {"ray": [256, 1], "daft": [256, "processes"], "script": [256]}
PHOTOGRAPH_SETTINGS = {"ray": [1, 1], "daft": [4, "threads"], "script": [1]}
FREE_SETTINGS = {"ray": [16, 1], "daft": [16, "processes"], "script": [16]}
# torch needs conda's, and the packages that are imported before it would load the system's.
CXX_LIBRARY = f"{sys.base_prefix}/lib/libstdc++.so.6"
PERCENT_RIGHT_MIN = 95
SAMPLE_SECONDS = 0.25
# Loading a model causes a short peak. Sampling this often takes CPU time from the measured system.
UNTIMED_SAMPLE_SECONDS = 0.01


@dataclass
class Run:
    images: int
    seconds: float
    megabytes: float
    percent_right: float


def systems(workload):
    """The name of a decoder stands for the script with that decoder."""
    if workload.name in PILLOW_WORKLOADS:
        return ["dlc", *PEERS]
    return ["dlc", *PEERS, "opencv" if is_free(workload.name) else "pillow"]


def command(system, workload, images, output):
    """`workload.bucket` decides whether the program gets `images` itself, or their shards."""
    dataset = f"{buckets.ADDRESS}/{images.name}" if workload.bucket else images
    if system == "dlc":
        dataset = f"{dataset}/*.tar" if workload.bucket else dataset
        program = [executable("dlc"), "infer", workload.model, dataset]
        return [*workload.bucket, *program, "--out", output / "rows.parquet"]
    settings = DIGIT_SETTINGS if workload.name == "digits" else PHOTOGRAPH_SETTINGS
    settings = FREE_SETTINGS if is_free(workload.name) else settings
    fastest = "pillow" if workload.name in PILLOW_WORKLOADS else "torchvision"
    peer, decoder = (system, fastest) if system in PEERS else ("script", system)
    program = [*python(f"with_{peer}.py"), workload.model, dataset, output]
    variables = [f"DECODER={decoder}", f"LD_PRELOAD={CXX_LIBRARY}"]
    return [*workload.bucket, "env", *variables, *program, *settings[peer]]


def run(system, workload, images, sample_seconds=SAMPLE_SECONDS):
    """Classifies the images on a new host. Raises an error unless the table is right."""
    with Host() as host:
        output = host.home / "output"
        output.mkdir()
        sampler = MemorySampler(host.processes, sample_seconds)
        sampler.start()
        started = time.time()
        host.run(command(system, workload, images, output))
        sampler.stopped.set()
        sampler.join()
        labels = tables.read_labels(output)
        if not tables.has_one_row_each(labels, images):
            raise AssertionError(f"{system} did not write exactly one row per image")
        percent_right = tables.percent_right(labels, images, workload)
        if percent_right < PERCENT_RIGHT_MIN and system != "opencv":
            raise AssertionError(f"only {percent_right:.1f} % of {system}'s labels are right")
        seconds = tables.last_written(output) - started
        return Run(len(os.listdir(images)), seconds, sampler.peak / 1e6, percent_right)


def warm_up(workload):
    """Brings the images, and the programs with their libraries, into the page cache.

    Returns each system's peak memory in MB.
    """
    for path in workload.images.iterdir():
        path.read_bytes()
    return {
        system: run(system, workload, workload.first_images, UNTIMED_SAMPLE_SECONDS).megabytes
        for system in systems(workload)
    }


def measure(system, workload, warm_up_megabytes):
    """Returns one round's metrics. The start costs the same in both runs, so it cancels out."""
    short = run(system, workload, workload.first_images)
    full = run(system, workload, workload.images)
    rate = (full.images - short.images) / (full.seconds - short.seconds)
    megabytes = max(full.megabytes, warm_up_megabytes[system])
    print(
        f"  {system:6} {full.seconds:5.1f} s ({short.images} images: {short.seconds:4.1f} s)"
        f" {rate:7.1f} images/s {megabytes:5.0f} MB {full.percent_right:6.2f} % right"
    )
    return {"seconds": full.seconds, "rate": rate, "memory": megabytes}


def measure_first_row(system, workload):
    """Returns the time for a directory with one image."""
    with tempfile.TemporaryDirectory() as directory:
        shutil.copy(min(workload.images.iterdir()), directory)
        seconds = run(system, workload, Path(directory)).seconds
    print(f"  {system:6} {seconds:5.2f} s")
    return {"seconds": seconds}
