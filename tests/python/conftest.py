"""Fixtures: tiny models and images, and clusters that run from the installed wheel."""

import os
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import psutil
import pytest
from PIL import Image
from tiny_models import write_model

import dlc

ROOT = Path(__file__).resolve().parents[2]
COLORS = ["red", "green", "blue"]
TIMEOUT_SECONDS = 120


def wait_until(is_done):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := is_done()):
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.05)
    return result


def is_alive(process):
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def children_with(argument, parent=None, recursive=False):
    """Returns the running child processes that have `argument` on their command line."""
    children = psutil.Process(parent).children(recursive)
    return [child for child in children if is_alive(child) and argument in child.cmdline()]


def require_file(path, remedy):
    """Returns a file of the clone. Without it the test is skipped, or with ALL_TESTS=1 it fails."""
    if not (ROOT / path).exists():
        end = pytest.fail if os.environ.get("ALL_TESTS") == "1" else pytest.skip
        end(f"{path} is missing: run `{remedy}`")
    return ROOT / path


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    """A working directory with `colors.onnx` and `photos`, whose image N has color N % 3."""
    monkeypatch.chdir(tmp_path)
    # The fetched components stay in the real cache.
    monkeypatch.setenv(
        "XDG_CACHE_HOME", os.environ.get("XDG_CACHE_HOME") or f"{Path.home()}/.cache"
    )
    for variable in ["HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME", "TMPDIR"]:
        (tmp_path / variable).mkdir()
        monkeypatch.setenv(variable, str(tmp_path / variable))
    monkeypatch.delenv("DLC_NODE", raising=False)
    write_model("colors.onnx", "logits", np.eye(3))
    Path("labels.txt").write_text("\n".join(COLORS))
    Path("photos").mkdir()
    for number in range(12):
        Image.new("RGB", (16, 16), COLORS[number % 3]).save(f"photos/{number:02}.png")


def command(*arguments):
    """Runs the command `dlc`, and returns its output."""
    return subprocess.run(["dlc", *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout


def in_mount_namespace(source, target, options="--bind"):
    """Returns the prefix of a command that sees `source` mounted on `target`."""
    unshare = ["unshare", "--user", "--map-root-user", "--mount"]
    if subprocess.run([*unshare, "true"]).returncode != 0:
        end = pytest.fail if os.environ.get("ALL_TESTS") == "1" else pytest.skip
        end("mount namespaces are not permitted")
    return [*unshare, "sh", "-c", f'mount {options} "{source}" "{target}" && exec "$@"', "sh"]


def start_server(stack, *arguments, prefix=()):
    """Starts `dlc node` or `dlc introducer`, and returns its address."""
    words = [*prefix, "dlc", *arguments, "--listen", "127.0.0.1:0"]
    process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
    stack.enter_context(process)
    stack.callback(process.kill)
    return process.stdout.readline().split()[1]


@pytest.fixture
def node(tmp_path):
    """The address of one of three nodes, which share `photos` and may write to `tables`."""
    Path("tables").mkdir()
    with ExitStack() as stack:
        introducer = start_server(stack, "introducer")
        options = ["--join", "--introducer", introducer, "--http", "off"]
        options += ["--share", "photos", "--writable", "tables"]
        for name in ["n1", "n2", "n3"]:
            data = ["--name", name, "--data-dir", str(tmp_path / name)]
            address = start_server(stack, "node", *options, *data)
        members = ["dlc", "--node", address, "--json", "list_mem"]
        wait_until(
            lambda: subprocess.run(members, capture_output=True).stdout.count(b"standby") == 2
        )
        yield address


@pytest.fixture
def cluster(node):
    return dlc.connect(node)
