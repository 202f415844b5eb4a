"""URLs, of which some are dead or silent: dlc on one node and on three, and img2dataset."""

import json
import math
import os
import random
import subprocess
import time

import pyarrow.parquet

from classifier import cores
from hosts import Host, executable, python, wait_until
from one_machine import PERCENT_RIGHT_MIN

NODE_COUNTS = {"dlc": 1, "dlc-three": 3}
SYSTEMS = [*NODE_COUNTS, "img2dataset"]
COUNT = 10_000
DEAD_SHARE = 0.3
SILENT_SHARE = 0.02
ADDRESSES = [f"127.0.1.{number}" for number in range(1, 201)]
PORT = 8000
# dlc's deadline for one URL, which has no option.
TIMEOUT_SECONDS = 30
THREADS_PER_PROCESS = 256
# The status of a job with error rows.
ERROR_ROWS = 3


def make_list(workload, size):
    count = round(COUNT * size)
    paths = [f"dead/{number}.jpg" for number in range(round(count * DEAD_SHARE))]
    paths += [f"silent/{number}.jpg" for number in range(round(count * SILENT_SHARE))]
    paths += [f"live/{name}" for name in sorted(workload.labels)[: count - len(paths)]]
    generator = random.Random(0)
    generator.shuffle(paths)
    return [f"http://{generator.choice(ADDRESSES)}:{PORT}/{path}" for path in paths]


def start_nodes(host, count):
    """Returns the start of a command for the cluster. A private node would refuse loopback URLs."""
    introducer = "127.0.0.1:6000"
    key = host.home / "cluster.key"
    host.start([executable("introducer"), "--listen", introducer, "--cluster-key", key])
    wait_until("the introducer has created the key", key.exists)
    options = ["--join", "--introducer", introducer, "--cluster-key", key]
    options += ["--threads", math.ceil(cores() / count)]
    options += [f"--share=http://{address}:{PORT}" for address in ADDRESSES]
    for port in range(7000, 7000 + count):
        own = ["--name", f"n{port}", "--data-dir", f"n{port}", "--listen", f"127.0.0.1:{port}"]
        host.start([executable("node"), *own, *options])
    dlc = [executable("dlc"), "--node", "127.0.0.1:7000", "--cluster-key", key]

    def has_formed():
        try:
            return len(json.loads(host.run([*dlc, "--json", "list_mem"]))["members"]) == count
        except subprocess.CalledProcessError:
            return False

    wait_until("the cluster has formed", has_formed)
    return dlc


def run_dlc(host, node_count, workload, urls):
    """Returns the number of results, and the file that was written last."""
    output = host.home / "rows.parquet"
    dlc = start_nodes(host, node_count)
    status = host.start([*dlc, "infer", workload.model, "./urls.txt", "--out", output]).wait()
    if status != ERROR_ROWS:
        raise AssertionError(f"dlc has ended with status {status}")
    rows = pyarrow.parquet.read_table(output).to_pylist()
    if sorted(row["file"] for row in rows) != sorted(urls):
        raise AssertionError("dlc did not write exactly one row per URL")
    results = [row for row in rows if not row["error"]]
    right = sum(row["label"] in workload.labels[os.path.basename(row["file"])] for row in results)
    if 100 * right < PERCENT_RIGHT_MIN * len(results):
        raise AssertionError(f"only {right} of dlc's {len(results)} labels are right")
    return len(results), output


def run_img2dataset(host, urls):
    """Returns the number of results, and the file that was written last."""
    settings = {
        "processes_count": cores(),
        "thread_count": THREADS_PER_PROCESS,
        # A process waits for the silent URLs at the end of each shard, so it gets only one.
        "number_sample_per_shard": math.ceil(len(urls) / cores()),
        "timeout": TIMEOUT_SECONDS,
        "image_size": 224,
        "resize_mode": "center_crop",
        "upscale_interpolation": "linear",
        "downscale_interpolation": "linear",
        "output_format": "dummy",
        "extract_exif": False,
        "compute_hash": None,
    }
    program = ["env", "NO_ALBUMENTATIONS_UPDATE=1", os.environ["IMG2DATASET"]]
    host.run([*program, "urls.txt", *(f"--{name}={value}" for name, value in settings.items())])
    reports = list((host.home / "images").glob("*_stats.json"))
    results = sum(json.loads(path.read_text())["successes"] for path in reports)
    return results, max(reports, key=os.path.getctime)


def measure(system, workload, urls):
    """Returns one round's metrics. The time includes the start of dlc's nodes."""
    with Host() as host:
        (host.home / "urls.txt").write_text("".join(f"{url}\n" for url in urls))
        servers = [*python("web_servers.py"), workload.images, PORT, *ADDRESSES]
        host.start(servers, stdout=subprocess.PIPE).stdout.readline()
        started = time.time()
        if system in NODE_COUNTS:
            results, output = run_dlc(host, NODE_COUNTS[system], workload, urls)
        else:
            results, output = run_img2dataset(host, urls)
        seconds = os.path.getctime(output) - started
        live = sum("/live/" in url for url in urls)
        if results != live:
            raise AssertionError(f"{system} has {results} results for {live} live URLs")
    print(f"  {system:11} {seconds:5.1f} s, with a result for all {live} live URLs")
    return {"seconds": seconds}
