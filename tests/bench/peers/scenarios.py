"""What happens to jobs on a cluster of three nodes that is already running."""

import contextlib
import tempfile
import time
from pathlib import Path

import tables
from clusters import CLUSTERS
from hosts import Host, wait_until

SCENARIOS = ["baseline", "worker-killed", "head-killed", "two-jobs"]
# The share of the rows that exist when a node is killed.
KILL_AT = 1 / 3
# A job that takes longer has failed.
TIMEOUT_SECONDS = 300
SAMPLE_SECONDS = 0.5


def has_ended(job):
    return job.process.poll() is not None


def seconds_until_tables(jobs, started):
    """Waits for the jobs. Returns None if one of them fails."""
    while not all(map(has_ended, jobs)) and time.time() < started + TIMEOUT_SECONDS:
        time.sleep(SAMPLE_SECONDS)
    if any(job.process.returncode != 0 for job in jobs):
        return None
    return max(tables.last_written(job.output) for job in jobs) - started


def percent_right(job, workload):
    return tables.percent_right(tables.read_labels(job.output), workload.images, workload)


def run_one_job(cluster, output, victim):
    started = time.time()
    job = cluster.submit(output)
    if victim:
        rows = KILL_AT * len(cluster.workload.labels)
        wait_until("the job is under way", lambda: cluster.count_rows([job])[0] >= rows)
        victim.kill()
    seconds = seconds_until_tables([job], started)
    return {"seconds": seconds, "rows": percent_right(job, cluster.workload)}


def fairness(samples, images):
    """Returns the slower job's rate over the faster one's, from pairs of row counts.

    It covers the time from the first row of the later job to the last row of the earlier one, and
    is 0 if they ran one after the other.
    """
    overlap = [counts for counts in samples if 0 < min(counts) and max(counts) < images]
    if not overlap or overlap[0] == overlap[-1]:
        return 0
    gains = [last - first for first, last in zip(overlap[0], overlap[-1])]
    return min(gains) / max(gains)


def run_two_jobs(cluster, outputs):
    started = time.time()
    jobs = [cluster.submit(output) for output in outputs]
    samples = []
    while not any(map(has_ended, jobs)) and time.time() < started + TIMEOUT_SECONDS:
        samples.append(cluster.count_rows(jobs))
        time.sleep(SAMPLE_SECONDS)
    seconds = seconds_until_tables(jobs, started)
    return {
        "seconds": seconds,
        "rows": min(percent_right(job, cluster.workload) for job in jobs),
        "fairness": fairness(samples, len(cluster.workload.labels)),
    }


def measure(system, scenario, workload):
    """Returns one round's metrics, from a new cluster."""
    with contextlib.ExitStack() as stack:
        outputs = [Path(stack.enter_context(tempfile.TemporaryDirectory())) for _ in range(2)]
        cluster = CLUSTERS[system]([stack.enter_context(Host()) for _ in range(3)], workload)
        if scenario == "two-jobs":
            metrics = run_two_jobs(cluster, outputs)
        else:
            victims = {"worker-killed": cluster.worker, "head-killed": cluster.head}
            metrics = run_one_job(cluster, outputs[0], victims.get(scenario))
        if metrics["seconds"] is None and scenario in ["baseline", "two-jobs"]:
            raise AssertionError(f"{system}'s job failed without a fault")
    outcome = "failed" if metrics["seconds"] is None else f"{metrics['seconds']:.1f} s"
    shares = f", fairness {metrics['fairness']:.2f}" if "fairness" in metrics else ""
    print(f"  {system:6} {outcome}, {metrics['rows']:.2f} % right{shares}")
    return metrics
