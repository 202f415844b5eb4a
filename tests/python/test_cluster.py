"""Jobs on three nodes that `dlc node` has started."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
from conftest import COLORS, command, require_file
from tiny_models import write_model

import dlc

# `STREAMED_ROWS=500000 make test SUITE=python` makes the table 2 GB.
STREAMED_ROWS = int(os.environ.get("STREAMED_ROWS", 60_000))
EMBEDDING_LENGTH = 1024
STREAM = """
import re, resource, sys, dlc, pyarrow.parquet
# getrusage would include the peak of pytest, which has started this process.
def peak(): return int(re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1]) // 1024
before = peak()
rows = sum(batch.num_rows for batch in dlc.connect(sys.argv[1]).job(0).to_batches())
print(rows, before, peak(), resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss // 1024)
"""


def test_another_connection_reads_the_parts_of_a_job(node, cluster):
    job = cluster.submit("colors.onnx", "./photos", out="tables/colors")
    same = dlc.connect(node).job(job.id).wait()
    assert sorted(same.to_arrow()["label"].to_pylist()) == sorted(COLORS * 4)
    assert sum(batch.num_rows for batch in same.to_batches()) == same.summary().rows == 12
    assert same.status()[:4] == ("COMPLETED", 12, 12, 0)
    assert pq.read_table("tables/colors").num_rows == 12


def test_wait_summarizes_a_table_with_error_rows(node, cluster):
    Path("photos/broken.png").write_text("no image")
    cluster.submit("colors.onnx", "./photos", out="tables/colors")
    subprocess.run(["dlc", "--node", node, "wait", "0"], capture_output=True)
    Path("photos/00.png").unlink()
    cluster.submit("colors.onnx", "./photos", out="tables/colors")
    ended = subprocess.run(["dlc", "--node", node, "wait", "1"], capture_output=True, text=True)
    assert ended.returncode == 3
    assert all(text in ended.stderr for text in ["1 vanished", "--prune", "listed by node n3"])


def test_encoded_images_are_uploaded_for_the_duration_of_the_job(node, cluster, monkeypatch):
    images = [Path(f"photos/{number:02}.png").read_bytes() for number in range(11, -1, -1)]
    expected = COLORS[::-1] * 4
    assert cluster.submit("colors.onnx", images).to_arrow()["label"].to_pylist() == expected
    monkeypatch.setenv("DLC_NODE", node)
    assert dlc.infer("colors.onnx", images)["label"].to_pylist() == expected
    assert "dlc-temporary" not in command("datasets")
    assert "table-" not in command("datasets")


def test_a_job_without_all_rows_raises(node, cluster):
    Path("photos/list.csv").write_text("a,b\n1,2\n")
    failed = cluster.submit("colors.onnx", "./photos/list.csv", column="c")
    with pytest.raises(dlc.JobFailedError, match="list.csv") as caught:
        failed.to_arrow()
    assert caught.value.job == failed.id
    endless = cluster.submit("colors.onnx", ["photos/00.png"] * 500_000, batch_size=1)
    assert endless.status().state in ("QUEUED", "IN_PROGRESS")
    assert failed.status().state == "FAILED" and "list.csv" in failed.status().problem
    endless.cancel()
    with pytest.raises(dlc.JobCancelledError):
        endless.wait()
    with pytest.raises(dlc.NotFoundError):
        cluster.job(99).wait()
    with pytest.raises(dlc.NotFoundError):
        cluster.job(99).status()
    with pytest.raises(dlc.UnavailableError, match="127.0.0.1:1"):
        dlc.connect("127.0.0.1:1")


def test_batches_need_less_memory_than_their_table(node, cluster):
    weights = np.random.default_rng(0).normal(size=(3, EMBEDDING_LENGTH))
    write_model("embed.onnx", "image_embeds", weights)
    cluster.submit("embed.onnx", ["photos/00.png"] * STREAMED_ROWS).wait()
    output = subprocess.check_output([sys.executable, "-c", STREAM, node])
    rows, before, after, program = map(int, output.split())
    print(f"{rows} rows: Python grew from {before} to {after} MB, and dlc took {program} MB")
    assert rows == STREAMED_ROWS
    assert after - before < 200 and after + program < 500


def test_infer_frees_its_rows_and_names_no_temporary_file(node, cluster, monkeypatch):
    monkeypatch.setenv("DLC_NODE", node)
    assert dlc.infer("colors.onnx", ["photos/00.png"]).num_rows == 1
    with pytest.raises(dlc.NotFoundError, match="went to the Python program"):
        cluster.job(0).to_arrow()
    summary = dlc.infer("colors.onnx", ["photos/00.png"], out="mine.parquet")
    with pytest.raises(dlc.NotFoundError, match="went to /.*/mine.parquet"):
        cluster.job(summary.job).to_arrow()


def test_the_commissioned_job_runs_with_the_fetched_libtorch(node):
    for number in range(20):
        shutil.copy(require_file(f"data/samples/lenet{number}.png", "make data"), ".")
    command("--node", node, "upload_data", "lenet.png", "20")
    command("--node", node, "infer", "lenet", "lenet.png", "5")
    labels = dlc.connect(node).job(0).to_arrow().to_pydict()
    assert dict(zip(labels["file"], labels["label"]))["lenet0.png"] == "7"
