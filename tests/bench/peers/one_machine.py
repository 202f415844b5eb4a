"""One machine on which nothing runs yet: from the command to the Parquet file."""

import sys
import time
from dataclasses import dataclass

import buckets
import tables
from hosts import Host, executable, python
from memory import MemorySampler
from workloads import is_free

PEERS = ["ray", "daft", "script"]
# `pillow` is the script with that decoder, which is spared the import of torch.
SYSTEMS = ["dlc", *PEERS, "pillow"]
# The last arguments of each peer's program. README.md says what else was tried.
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
    seconds: float
    megabytes: float
    percent_right: float


def command(system, workload, images, output):
    """`workload.bucket` decides whether the program gets `images` itself, or their shards."""
    dataset = f"{buckets.ADDRESS}/{images.name}" if workload.bucket else images
    if system == "dlc":
        dataset = f"{dataset}/*.tar" if workload.bucket else dataset
        program = [executable("dlc"), "infer", workload.model, dataset]
        return [*workload.bucket, *program, "--out", output / "rows.parquet"]
    settings = FREE_SETTINGS if is_free(workload.name) else PHOTOGRAPH_SETTINGS
    peer, decoder = (system, "torchvision") if system in PEERS else ("script", system)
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
        if percent_right < PERCENT_RIGHT_MIN:
            raise AssertionError(f"only {percent_right:.1f} % of {system}'s labels are right")
        seconds = tables.last_written(output) - started
        return Run(seconds, sampler.peak / 1e6, percent_right)


def warm_up(workload):
    """Brings the images, and the programs with their libraries, into the page cache.

    Returns each system's peak memory in MB.
    """
    for path in workload.images.iterdir():
        path.read_bytes()
    return {
        system: run(system, workload, workload.first_images, UNTIMED_SAMPLE_SECONDS).megabytes
        for system in SYSTEMS
    }


def measure(system, workload, warm_up_megabytes):
    """Returns one round's metrics."""
    full = run(system, workload, workload.images)
    megabytes = max(full.megabytes, warm_up_megabytes[system])
    print(
        f"  {system:6} {full.seconds:5.1f} s {megabytes:5.0f} MB {full.percent_right:6.2f} % right"
    )
    return {"seconds": full.seconds, "memory": megabytes}
