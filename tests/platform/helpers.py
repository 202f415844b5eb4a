"""What all platform tests share. They run in `sandbox.sh`, which ends the processes they start."""

import csv
import os
import subprocess
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The unpacked archive, and an empty directory.
ARCHIVE = Path(os.environ["DLC_ARCHIVE"])
WORK = Path(os.environ["DLC_WORK"])
# In seconds. Only an operation that has failed takes this long.
TIMEOUT = 240


def run(*command, **options):
    """Run a command that must succeed, and return its standard output."""
    options = {"cwd": WORK, "text": True, "timeout": TIMEOUT, **options}
    done = subprocess.run(command, capture_output=True, check=False, **options)
    assert done.returncode == 0, f"{command}: {done.returncode}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def start(name, *command, **options):
    """Start a process that writes to NAME.log."""
    with open(WORK / f"{name}.log", "ab") as log:
        options = {"cwd": WORK, "stdin": subprocess.DEVNULL, **options}
        return subprocess.Popen(command, stdout=log, stderr=log, **options)


def wait_until(description, poll):
    """Return the first true result of `poll`. A failed command or connection counts as false."""
    deadline = time.monotonic() + TIMEOUT
    error = None
    while time.monotonic() < deadline:
        try:
            if result := poll():
                return result
        except (AssertionError, OSError) as failure:
            error = failure
        time.sleep(0.5)
    raise TimeoutError(f"waiting until {description}; the last error: {error}")


def sample_digits():
    """Return the path of each sample digit, with its label."""
    samples = ROOT / "data/samples"
    with open(samples / "labels.csv", newline="") as table:
        rows = [row for row in csv.DictReader(table) if row["file"].startswith("lenet")]
    return {samples / row["file"]: row["label"] for row in rows}
