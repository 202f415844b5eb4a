"""`infer --out DIR/` if the nodes have another directory at that path than the user has."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

NEW_NAMESPACE = ["unshare", "--user", "--map-root-user", "--mount"]


def infer_with_view(node, directory):
    """Runs a job from a mount namespace in which `directory` takes the place of `tables`."""
    script = (
        f"mount --bind {directory} tables && "
        f"exec dlc --node {node} infer colors.onnx photos --out tables/colors/"
    )
    return subprocess.run([*NEW_NAMESPACE, "sh", "-c", script], capture_output=True, text=True)


def test_an_old_local_table_is_not_taken_for_the_result(node):
    if subprocess.run([*NEW_NAMESPACE, "true"]).returncode != 0:
        end = pytest.fail if os.environ.get("ALL_TESTS") == "1" else pytest.skip
        end("mount namespaces are not permitted")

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
