"""`make gpu-test`: runs one model on the CPU and on a GPU, and compares the results and the speed.

Usage: gpu.py DEVICE MODEL DIRECTORY, with the variable DLC_BIN.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

# Relative to the largest value of an image's outputs.
TOLERANCE = 1e-3


def start(command, directory):
    """Starts a server, and returns it with its address."""
    with open(directory / "log", "a") as log:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log, text=True
        )
    line = process.stdout.readline()
    if not line:
        sys.exit((directory / "log").read_text())
    return process, line.split()[1]


def flatten(value):
    if isinstance(value, list):
        return [number for item in value for number in flatten(item)]
    return [value] if isinstance(value, (int, float)) else []


def run(device, model, images, directory):
    """Returns the outputs for each image, after printing the device and the rate."""
    programs = Path(os.environ["DLC_BIN"])
    key = ["--cluster-key", directory / "key"]
    listen = ["--listen", "127.0.0.1:0", *key]
    options = ["--http", "off", "--data-dir", directory / "node", "--share", images]
    servers = []

    def dlc(*arguments):
        command = [programs / "dlc", "--node", servers[1][1], "--json", *key, *arguments]
        result = subprocess.run(command, stdout=subprocess.PIPE, text=True)
        if result.returncode:
            sys.exit(f"error: `dlc {arguments[0]}` has failed on {device}")
        return [json.loads(line) for line in result.stdout.splitlines()]

    try:
        servers.append(start([programs / "introducer", *listen], directory))
        node = [programs / "node", "--introducer", servers[0][1], "--device", device]
        servers.append(start([*node, *listen, *options], directory))
        dlc("join")
        rows = dlc("infer", model, images, "--task", "raw", "--out", "-")
        (status,) = dlc("status")
    finally:
        for process, _ in servers:
            process.kill()
            process.wait()
    print(f"{status['devices'][0]['device']}: {status['jobs'][0]['rate_total']:.1f} images/s")
    return {row["file"]: flatten(list(row.values())) for row in rows}


def difference(actual, expected):
    scale = max(map(abs, expected)) or 1
    return max(abs(ours - theirs) for ours, theirs in zip(actual, expected)) / scale


def main():
    device, model, images = sys.argv[1:]
    results = []
    for name in [device, "cpu"]:
        with tempfile.TemporaryDirectory() as directory:
            results.append(run(name, model, os.path.abspath(images), Path(directory)))
    actual, expected = results
    largest, file = max((difference(actual[file], expected[file]), file) for file in expected)
    print(f"The outputs for {len(expected)} images differ by at most {largest:.1e} ({file}).")
    if largest > TOLERANCE:
        sys.exit(f"error: that is more than {TOLERANCE}")


if __name__ == "__main__":
    main()
