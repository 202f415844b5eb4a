"""Helpers that inspect and kill an engine's workers."""

import contextlib
import json
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import psutil

ORPHAN_SECONDS = 3


def describe_subprocess():
    """Returns the pids of this worker and its newest predictor subprocess, and the subprocess's
    thread and device settings."""
    children = [child for child in psutil.Process().children() if "predict" in child.cmdline()]
    child = max(children, key=psutil.Process.create_time)
    names = ["DLC_THREADS", "DLC_DEVICE", "CUDA_VISIBLE_DEVICES"]
    settings = [child.environ().get(name, "unset") for name in names]
    return {"worker": os.getpid(), "subprocess": child.pid, "settings": json.dumps(settings)}


def check_loaded_once(descriptions):
    """Asserts that each worker used one subprocess for all its tasks. `descriptions` has the
    results of `describe_subprocess` from more tasks than there are workers."""
    workers = {row["worker"] for row in descriptions}
    assert len({row["subprocess"] for row in descriptions}) == len(workers) < len(descriptions)


def die_once(marker):
    """Kills the first worker that calls this, after listing its descendants in `marker`."""
    own = marker.with_suffix(f".{os.getpid()}")
    own.write_text(json.dumps([child.pid for child in psutil.Process().children(recursive=True)]))
    with contextlib.suppress(FileExistsError):
        os.link(own, marker)
        os.kill(os.getpid(), signal.SIGKILL)


def is_alive(pid):
    with contextlib.suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


def run_and_check_orphans(job, marker):
    """Runs `job`, which must call `die_once`, and returns its result. Asserts that the killed
    worker's descendants exit too."""
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(job)
        while not marker.exists() and not result.done():
            time.sleep(0.02)
        assert marker.exists(), result.result()
        descendants = json.loads(marker.read_text())
        assert len(descendants) >= 2, "a subprocess and its runner"
        deadline = time.monotonic() + ORPHAN_SECONDS
        while any(map(is_alive, descendants)):
            assert time.monotonic() < deadline, "a process has outlived its worker"
            time.sleep(0.02)
        return result.result()
