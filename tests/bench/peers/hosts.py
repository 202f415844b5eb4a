"""Simulated machines: each has its own network, process and host name namespaces.

They hang on one bridge in the benchmark's own network namespace, which has no other interface.
"""

import contextlib
import itertools
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

PROGRAMS = Path(__file__).resolve().parent / "programs"
BRIDGE = "bridge0"
# Reserved for benchmarks by RFC 2544.
SUBNET = "198.18"
HOST_NUMBERS = itertools.count(2)


def create_bridge():
    if subprocess.check_output(["ip", "route"]):
        sys.exit("error: this is not an empty network namespace: run `make bench SUITE=peers`")
    ip("link", "add", BRIDGE, "up", "type", "bridge")


def ip(*arguments):
    subprocess.run(["ip", *arguments], check=True)


def executable(name):
    return Path(os.environ["DLC_BIN"]) / name


def python(program):
    return [sys.executable, PROGRAMS / program]


def wait_until(description, condition, timeout=120):
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {timeout} s until {description}")
        time.sleep(0.2)


class Host:
    """A machine with an empty home directory. Its processes end with the `with` block."""

    def __enter__(self):
        number = next(HOST_NUMBERS)
        self.name = f"host{number}"
        self.address = f"{SUBNET}.{number // 256}.{number % 256}"
        # The path must be short, because Ray creates Unix sockets far below it.
        self.directory = tempfile.TemporaryDirectory(prefix="peers")
        self.home = Path(self.directory.name)
        self.log = (self.home / "log").open("a")
        self.started = []
        # The first process ends with its input, even if the benchmark is killed. The kernel then
        # kills all others in its namespace.
        namespaces = ["--net", "--uts", "--pid", "--fork", "--mount-proc"]
        self.unshare = subprocess.Popen(
            ["unshare", *namespaces, "sh", "-c", "echo; exec cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self.unshare.stdout.readline()
        (self.init,) = psutil.Process(self.unshare.pid).children()
        self.connect()
        return self

    def connect(self):
        peer = ["peer", "eth0", "netns", str(self.init.pid)]
        ip("link", "add", self.name, "up", "master", BRIDGE, "type", "veth", *peer)
        setup = f"""
            echo {self.name} >/proc/sys/kernel/hostname
            printf '127.0.0.1 localhost\\n{self.address} {self.name}\\n' >hosts
            mount --bind hosts /etc/hosts
            ip link set lo up
            ip address add {self.address}/16 dev eth0
            ip link set eth0 up"""
        self.run(["sh", "-ec", setup])

    def __exit__(self, error_type, error, traceback):
        self.unshare.communicate()
        for process in self.started:
            process.wait()
        self.log.close()
        if isinstance(error, Exception):
            print(f"The log of {self.name} ends with:\n{self.log_tail()}", file=sys.stderr)
        self.directory.cleanup()

    def log_tail(self):
        return "\n".join((self.home / "log").read_text(errors="replace").splitlines()[-20:])

    def start(self, command, **options):
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": self.home,
            "TMPDIR": self.home,
            "PYTHONPATH": PROGRAMS,
            "PYTHONDONTWRITEBYTECODE": "1",
            # Nothing could leave the namespace, but an attempt might cost the peers time.
            "DO_NOT_TRACK": "1",
            "RAY_USAGE_STATS_ENABLED": "0",
        }
        enter = ["nsenter", f"--target={self.init.pid}", "--net", "--uts", "--pid", "--mount"]
        process = subprocess.Popen(
            [*enter, f"--wd={self.home}", *map(str, command)],
            env=environment,
            start_new_session=True,
            **{"stdin": subprocess.DEVNULL, "stdout": self.log, "stderr": self.log, **options},
        )
        self.started.append(process)
        return process

    def run(self, command):
        """Runs a command to its end, and returns its standard output."""
        process = self.start(command, stdout=subprocess.PIPE)
        output, _ = process.communicate()
        if process.returncode != 0:
            raise subprocess.CalledProcessError(process.returncode, command)
        return output

    def processes(self):
        """Returns the processes of `start` with their descendants, including orphaned ones."""
        parents = [psutil.Process(it.pid) for it in self.started if it.poll() is None]
        processes = []
        for parent in [self.init, *parents]:
            with contextlib.suppress(psutil.NoSuchProcess):
                processes += parent.children(recursive=True)
        return processes

    def kill(self):
        """Sends SIGKILL to all processes. The network stays up, and refuses connections."""
        for process in self.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
