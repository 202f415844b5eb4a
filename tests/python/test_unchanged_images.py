"""A row is computed again only if its image has changed. The server counts what is computed."""

# The shared helpers have no annotations, and the type checker has neither pytest nor the wheel.
# mypy: allow-untyped-calls, allow-untyped-decorators, disable-error-code="import-not-found"
# mypy: disable-error-code="import-untyped"
from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
from chat_server import ChatServer, colour_of
from PIL import Image

from dlc._programs import DLC

IMAGES = 12


class Job:
    """Asks a server for the number of each image in `scans`, and keeps the answers in `rows`."""

    def __init__(self, server: ChatServer) -> None:
        self.server = server

    def run(self, dataset: str = "scans", *options: str) -> tuple[list[int], dict[str, Any]]:
        """Returns the images that this run has paid for, and its summary."""
        self.server.calls.clear()
        words = ["infer", "some/vlm", dataset, "--endpoint", self.server.url, "--prompt", "Which?"]
        summary = json.loads(subprocess.check_output([DLC, "--json", *words, "-orows/", *options]))
        return sorted(call.number for call in self.server.calls), summary


@pytest.fixture
def job(workspace: None) -> Iterator[Job]:
    Path("scans").mkdir()
    # All these files have the same size and time.
    for number in range(IMAGES):
        Image.new("RGB", (64, 64), colour_of(number)).save(f"scans/{number}.bmp")
        os.utime(f"scans/{number}.bmp", (0, 0))
    with ChatServer() as server:
        yield Job(server)


def read_column(name: str) -> dict[int, Any]:
    rows = pq.read_table("rows").to_pylist()
    assert len(rows) == IMAGES
    return {int(Path(row["file"]).stem): row[name] for row in rows}


def write_list(tags: str) -> None:
    lines = [f"scans/{number}.bmp,{tags[number % 2]}\n" for number in range(IMAGES)]
    Path("list.csv").write_text("file,tag\n" + "".join(lines))


@pytest.mark.parametrize("dataset", ["scans", "list.csv"])
def test_only_another_image_is_paid_for(job: Job, dataset: str) -> None:
    write_list("ab")
    assert job.run(dataset)[0] == list(range(IMAGES))
    answers = read_column("text")

    Path("scans").rename("old")
    shutil.copytree("old", "scans", copy_function=shutil.copy)
    paid, summary = job.run(dataset)
    assert (paid, summary["computed"], summary["unchanged"]) == ([], 0, IMAGES)
    assert summary["updated"] == IMAGES and read_column("text") == answers

    # The new times are recorded, so only this file is read.
    Path("scans/3.bmp").touch()
    paid, summary = job.run(dataset)
    assert (paid, summary["updated"]) == ([], 1)
    parts = sorted(Path("rows").glob("*.parquet"))
    assert job.run(dataset)[1]["updated"] == 0
    assert sorted(Path("rows").glob("*.parquet")) == parts


@pytest.mark.parametrize("dataset", ["scans", "list.csv"])
def test_two_files_of_equal_size_and_time_swap_their_names(job: Job, dataset: str) -> None:
    write_list("ab")
    job.run(dataset)
    for old, new in [("1", "other"), ("2", "1"), ("other", "2")]:
        Path(f"scans/{old}.bmp").rename(f"scans/{new}.bmp")
    assert job.run(dataset)[0] == [1, 2]
    assert [read_column("text")[number] for number in range(4)] == ["0", "2", "1", "3"]


def test_a_new_kept_value_reaches_its_row_for_free(job: Job) -> None:
    write_list("ab")
    job.run("list.csv", "--keep=tag")
    write_list("ac")
    paid, summary = job.run("list.csv", "--keep=tag")
    assert (paid, summary["updated"]) == ([], IMAGES // 2)
    assert read_column("tag") == {number: "ac"[number % 2] for number in range(IMAGES)}


def test_a_corrected_label_counts_without_an_inference(job: Job) -> None:
    def run(line: str) -> Any:
        return json.loads(subprocess.check_output([DLC, "--json", *line.split()]))

    def write_labels(names: list[str]) -> None:
        lines = [f"{number:02}.png,{names[number % 3]}\n" for number in range(12)]
        Path("photos/labels.csv").write_text("file,label\n" + "".join(lines))

    write_labels(["red", "green", "green"])
    assert run("infer colors.onnx photos -o table/")["accuracy"] == pytest.approx(2 / 3)
    write_labels(["red", "green", "blue"])
    assert run("evaluate table/")["accuracy"] == 1
    summary = run("infer colors.onnx photos -o table/")
    assert (summary["computed"], summary["updated"], summary["accuracy"]) == (0, 4, 1)
    Path("photos").rename("unmounted")
    assert run("evaluate table/")["accuracy"] == 1


def test_a_rerun_notices_a_part_whose_rows_were_altered(job: Job) -> None:
    job.run()
    [part] = Path("rows").glob("*.parquet")
    content = part.read_bytes()
    before = part.stat()
    # This lies between the index and the footer.
    at = len(content) - 9 - int.from_bytes(content[-8:-4], "little")
    part.write_bytes(content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :])
    os.utime(part, ns=(before.st_atime_ns, before.st_mtime_ns))
    for _ in range(2):
        with pytest.raises(subprocess.CalledProcessError):
            job.run()
    part.write_bytes(content)
    assert job.run()[0] == []
