"""`infer --out DIR/` if the nodes have another directory at that path than the user has."""

import shutil
import subprocess
from pathlib import Path

from conftest import in_mount_namespace


def infer_with_view(node, directory):
    """Runs a job from a mount namespace in which `directory` takes the place of `tables`."""
    infer = ["dlc", "--node", node, "infer", "colors.onnx", "photos", "--out", "tables/colors/"]
    prefix = in_mount_namespace(directory, "tables")
    return subprocess.run([*prefix, *infer], capture_output=True, text=True)


def test_an_old_local_table_is_not_taken_for_the_result(node):
    # A laptop may submit jobs without mounting the cluster's disk.
    Path("empty").mkdir()
    result = infer_with_view(node, "empty")
    assert result.returncode == 0 and "does not see it" in result.stderr

    result = infer_with_view(node, "tables")
    assert result.returncode == 0 and "this machine" not in result.stderr

    shutil.copytree("tables", "old")
    shutil.copy("photos/00.png", "photos/new.png")
    result = infer_with_view(node, "old")
    assert result.returncode == 1 and "still sees an earlier table" in result.stderr
