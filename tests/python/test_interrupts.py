"""What remains after an interrupt, or after the interpreter dies."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import command, wait_until

# The arguments of a job that takes minutes.
LONG_JOB = '"colors.onnx", ["photos/00.png"] * 2_000_000, batch_size=1'
SIGNALS = [signal.SIGINT, signal.SIGKILL]


def interrupt_during_progress(code, number):
    """Runs `code` until its bar counts rows, and then signals its process group."""
    process = subprocess.Popen(
        [sys.executable, "-c", f"import dlc; {code}"],
        stderr=subprocess.PIPE,
        start_new_session=True,
        # A shell ignores this signal in its background jobs.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )
    with process:
        output = b""
        while b"classifying" not in output:
            chunk = process.stderr.read1()
            assert chunk, output
            output += chunk
        os.killpg(process.pid, number)
        assert (b"KeyboardInterrupt" in process.stderr.read()) == (number == signal.SIGINT)


def processes_in(directory):
    def is_inside(process):
        try:
            return (process / "cwd").readlink() == directory
        except OSError:
            return False

    processes = Path("/proc").glob("[0-9]*")
    return [it for it in processes if is_inside(it) and it.name != str(os.getpid())]


@pytest.mark.parametrize("number", SIGNALS)
def test_no_private_node_is_left(number):
    interrupt_during_progress(f"dlc.infer({LONG_JOB}, progress=True)", number)
    wait_until(lambda: not processes_in(Path.cwd()))
    assert not list(Path("TMPDIR").glob("dlc-node-*"))


def test_a_submitted_job_goes_on(node, cluster):
    job = cluster.submit("colors.onnx", ["photos/00.png"] * 2_000_000, batch_size=1)
    for number in SIGNALS:
        interrupt_during_progress(
            f"dlc.connect('{node}').job({job.id}).wait(progress=True)", number
        )
    wait_until(lambda: not any(is_waiting(it) for it in processes_in(Path.cwd())))
    (info,) = json.loads(command("--node", node, "--json", "job_info"))["jobs"]
    assert info["status"] in ("QUEUED", "IN_PROGRESS")


def is_waiting(process):
    try:
        return b"\0wait\0" in (process / "cmdline").read_bytes()
    except OSError:
        return False
