"""`make` lists everything that a machine lacks, before it downloads anything."""

import os
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def refusal(tmp_path, target, programs):
    """Runs `make target` with `programs` replaced by these shell scripts, and returns its error."""
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    environment = {
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "HOME": str(tmp_path / "home"),
        "CARGO_TARGET_DIR": str(tmp_path / "target"),
    }
    make = subprocess.run(
        ["make", target], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=300
    )
    assert make.returncode != 0
    assert not (tmp_path / "home").exists(), "a download has begun"
    return make.stderr


@pytest.mark.parametrize("target", ["demo", "test", "libtorch", "run-node", "run-introducer"])
def test_all_missing_prerequisites_are_listed_at_once(tmp_path, target):
    programs = {
        "rustc": "echo rustc 1.80.1",
        "c++": "exit 127",
        "python3": "echo 3.9",
        "df": "echo; echo disk 9000000 8000000 1000000",
    }
    error = refusal(tmp_path, target, programs)
    for remedy in ["rustup update", "install g++", "install Python 3.10", "1 GB free"]:
        assert remedy in error


def test_macos_is_told_that_dlc_needs_linux(tmp_path):
    assert "dlc needs Linux" in refusal(tmp_path, "demo", {"uname": "echo Darwin"})
