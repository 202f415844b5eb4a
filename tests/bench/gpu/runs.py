"""Runs dlc and the PyTorch script, each from its command to its table."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

BUSY_QUERY = "nvidia-smi --query-gpu=utilization.gpu --format=csv,noheader,nounits -lms 200"
BUSY_PERIOD = 0.2


@dataclass(frozen=True)
class Job:
    """One row of the report."""

    model: Path
    images: Path
    cores: int
    # Of the script. Each worker decodes whole batches, so few large files need small ones.
    batch_size: int

    def on_its_cores(self, command: list[str]) -> list[str]:
        cores = sorted(os.sched_getaffinity(0))[: self.cores]
        return ["taskset", "--cpu-list", ",".join(map(str, cores)), *command]


@dataclass
class DlcRun:
    """What one `dlc infer` has taken."""

    seconds: float
    # Images per second, from the first task to the last row.
    rate: float
    limited_by: str
    # The rate that the node has timed for float16, if it has chosen that on a GPU.
    engine_rate: float | None
    # In percent, from the first task to the last row.
    gpu_busy: float | None


def run_dlc(job: Job, out: Path, *options: str) -> DlcRun:
    """Writes a new table, which is a directory unless `out` has a suffix."""
    shutil.rmtree(out, ignore_errors=True)
    table = str(out) if out.suffix else f"{out}/"
    command = [f"{os.environ['DLC_BIN']}/dlc", "--node", "private", "--json", "infer"]
    command += [str(job.model), str(job.images), "--out", table, "--precision", "half"]
    query = BUSY_QUERY.split() if shutil.which("nvidia-smi") else ["true"]
    with tempfile.TemporaryFile("w+") as samples:
        watcher = subprocess.Popen(query, stdout=samples)
        started = time.perf_counter()
        result = subprocess.run(job.on_its_cores([*command, *options]), capture_output=True)
        seconds = time.perf_counter() - started
        watcher.terminate()
        watcher.wait()
        samples.seek(0)
        busy = [int(line) for line in samples]
    if result.returncode:
        sys.exit(f"error: dlc has failed on {job.model.name}:\n{result.stderr.decode()}")
    summary = json.loads(result.stdout.splitlines()[-1])
    timed = re.search(r"\((\d+) images/s per GPU", json.dumps(summary["arithmetic_reasons"]))
    # The job ends with the last sample in which the GPU has worked.
    while busy and busy[-1] == 0:
        busy.pop()
    during_job = busy[-max(round(summary["seconds"] / BUSY_PERIOD), 1) :]
    return DlcRun(
        seconds=seconds,
        rate=summary["rows"] / summary["seconds"],
        limited_by=summary["limited_by"],
        engine_rate=float(timed[1]) if timed else None,
        gpu_busy=statistics.mean(during_job) if during_job else None,
    )


def run_peer(job: Job, style: str, out: Path, seconds_max: float | None = None) -> float | None:
    """Returns the seconds until the table was written, or `None` after `seconds_max`.

    PyTorch's shutdown takes another second or two, which does not count against the script.
    """
    out.unlink(missing_ok=True)
    script = str(Path(__file__).with_name("peer.py"))
    arguments = [style, str(job.model), str(job.images), str(out), str(job.batch_size)]
    started = time.time()
    command = job.on_its_cores([sys.executable, "-B", script, *arguments])
    with subprocess.Popen(command, start_new_session=True) as process:
        try:
            status = process.wait(seconds_max)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            return None
    if status:
        sys.exit(f"error: the {style} script has failed on {job.model.name}")
    return out.stat().st_mtime - started
