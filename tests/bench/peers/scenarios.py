"""What happens to jobs on a cluster of three nodes that is already running."""

import contextlib
import subprocess
import tempfile
import time
from pathlib import Path

import tables
from clusters import CLUSTERS
from hosts import Host, wait_until

SCENARIOS = ["worker-killed", "head-killed"]
# The share of the rows that exist when a node is killed.
KILL_AT = 1 / 3
# A job that takes longer has failed.
TIMEOUT_SECONDS = 300


def seconds_until_table(job, started):
    """Waits for the job. Returns None if it fails."""
    with contextlib.suppress(subprocess.TimeoutExpired):
        job.process.wait(TIMEOUT_SECONDS)
    return tables.last_written(job.output) - started if job.process.returncode == 0 else None


def measure(system, scenario, workload):
    """Returns one round's metrics, from a new cluster."""
    with contextlib.ExitStack() as stack:
        output = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = CLUSTERS[system]([stack.enter_context(Host()) for _ in range(3)], workload)
        started = time.time()
        job = cluster.submit(output)
        rows = KILL_AT * len(workload.labels)
        wait_until("the job is under way", lambda: cluster.count_rows([job])[0] >= rows)
        {"worker-killed": cluster.worker, "head-killed": cluster.head}[scenario].kill()
        seconds = seconds_until_table(job, started)
        right = tables.percent_right(tables.read_labels(output), workload.images, workload)
    outcome = "failed" if seconds is None else f"{seconds:.1f} s"
    print(f"  {system:6} {outcome}, {right:.2f} % right")
    return {"seconds": seconds, "rows": right}
