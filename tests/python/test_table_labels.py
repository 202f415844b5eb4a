"""The labels of a table of embeddings are a full table."""

# The shared helpers have no annotations, and the type checker has neither pytest nor the wheel.
# mypy: allow-untyped-calls, allow-untyped-decorators, disable-error-code="import-not-found"
# mypy: disable-error-code="import-untyped"
from __future__ import annotations

import io
import json
import subprocess
import tarfile
from pathlib import Path
from typing import Any

import duckdb
import numpy as np
import pandas
import pyarrow.json
import pyarrow.parquet as pq
import pytest
from conftest import COLORS
from PIL import Image
from tiny_models import write_embedder, write_model

import dlc
from dlc._programs import DLC

EMBEDDER = "embedder/model.onnx"
IMAGES = 18


def write_image(number: int) -> str:
    color = 250 * np.eye(3)[number % 3] + 9 * (number // 3) * np.eye(3)[(number + 1) % 3]
    path = Path("pets", COLORS[number % 3], f"{number:02}.png")
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.new("RGB", (8, 8), tuple(map(int, color))).save(path)
    return str(path)


def run(line: str, status: int = 0) -> Any:
    command = [DLC, "--json", *line.split()]
    ended = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert ended.returncode == status, ended.stderr
    return ended.stderr if status else json.loads(ended.stdout)


def read_rows(table: str, *columns: str) -> Any:
    return pq.read_table(table).sort_by("file").select(["file", *columns]).to_pylist()


@pytest.fixture(autouse=True)
def probe(workspace: None) -> None:
    write_embedder(EMBEDDER)
    for number in range(IMAGES):
        write_image(number)
    run(f"infer {EMBEDDER} pets -o table/")
    run("train probe table/")


def test_a_rerun_labels_only_the_new_rows() -> None:
    summary = run("infer probe table/ -o labels/ --report page.html")
    assert (summary["rows"], summary["computed"]) == (IMAGES, IMAGES)
    assert "data:image/jpeg" in Path("page.html").read_text()
    parts = set(Path("labels").glob("*.parquet"))

    write_image(IMAGES)
    run(f"infer {EMBEDDER} pets -o table/")
    summary = run("infer probe table/ -o labels/")
    assert (summary["computed"], summary["unchanged"]) == (1, IMAGES)
    assert parts < set(Path("labels").glob("*.parquet"))

    Path("pets/red/00.png").write_bytes(Path("pets/blue/02.png").read_bytes())
    Path("pets/red/03.png").unlink()
    run(f"infer {EMBEDDER} pets -o table/")
    assert "--prune" in run("infer probe table/ -o labels/", 1)
    run(f"infer {EMBEDDER} pets -o table/ --prune")
    summary = run("infer probe table/ -o labels/ --prune")
    assert (summary["computed"], summary["removed"]) == (1, 1)
    run("infer probe pets -o expected.parquet")
    assert read_rows("labels", "label") == read_rows("expected.parquet", "label")
    assert run("evaluate labels/")["accuracy"] == pytest.approx(1 - 1 / IMAGES)
    assert "--top" in run("infer probe table/ -o labels/ --top 2", 1)


@pytest.mark.parametrize("out", ["labels/", "labels.parquet"])
def test_the_fields_of_a_shard_are_kept_twice(out: str) -> None:
    documents = [{"uid": f"u{number}", "size": {"width": 2**number}} for number in range(IMAGES)]
    documents[4] = {"uid": "u4"}
    with tarfile.open("shard.tar", "w") as archive:
        for number, document in enumerate(documents):
            archive.add(write_image(number), f"{number:02}.png")
            content = json.dumps(document, indent=1).encode()
            member = tarfile.TarInfo(f"{number:02}.json")
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    assert "json.id" in run(f"infer {EMBEDDER} shard.tar -o kept/ --keep json.id", 1)
    run(f"infer {EMBEDDER} shard.tar -o kept/ --keep json.uid,json.size.width")
    assert "json.uid" in run(f"infer probe kept/ -o {out} --keep uid", 1)
    run(f"infer probe kept/ -o {out} --keep json.uid,json.size.width")

    lines = "\n".join(map(json.dumps, documents)).encode()
    expected = pyarrow.json.read_json(io.BytesIO(lines)).flatten()
    rows = pq.read_table(out).sort_by("file")
    assert rows["json.uid"] == expected["uid"] and rows["json.size.width"] == expected["size.width"]
    assert rows["label"].to_pylist() == COLORS * (IMAGES // 3)


@pytest.mark.parametrize("program", ["pandas", "duckdb"])
def test_a_filtered_table_works_if_its_model_is_named(program: str) -> None:
    if program == "pandas":
        frame = pandas.read_parquet("table")
        frame[~frame["file"].str.endswith("00.png")].to_parquet("some.parquet")
    else:
        query = "FROM 'table/*.parquet' WHERE file NOT LIKE '%00.png'"
        duckdb.sql(f"COPY ({query}) TO 'some.parquet'")
    for line in [
        "infer probe some.parquet -o rows.csv",
        "search some.parquet --like pets/red/03.png",
        "duplicates some.parquet -o copies.csv --threshold 0.9 --dataset pets",
        "train second some.parquet --dataset pets",
    ]:
        assert "--model" in run(line, 1)
        run(f"{line} --model {EMBEDDER}")
    rows = pandas.read_csv("rows.csv")
    assert (rows["file"].str.split("/").str[0] == rows["label"]).sum() == IMAGES - 1

    write_embedder("other/model.onnx")
    write_model("other/model.onnx", "image_embeds", np.ones((3, 5)))
    assert "other weights" in run(
        "infer probe some.parquet -o rows.csv --model other/model.onnx", 1
    )
    line = "train third some.parquet --dataset pets --model other/model.onnx"
    assert "but its model gives 5" in run(line, 1)


def test_python_labels_a_table_in_memory() -> None:
    embeddings = pq.read_table("table").sort_by("file")
    Path("pets").rename("unmounted")
    expected = [name.partition("/")[0] for name in embeddings["file"].to_pylist()]
    assert dlc.infer("probe", embeddings)["label"].to_pylist() == expected
    rows = dlc.infer("probe", embeddings.to_pandas(), table_model=EMBEDDER)
    assert rows["label"].to_pylist() == expected


@pytest.mark.parametrize("is_absolute", [False, True])
def test_a_list_with_other_paths_gives_the_true_labels(is_absolute: bool) -> None:
    paths = [Path(write_image(number)) for number in range(IMAGES)]
    lines = [f"{path.absolute() if is_absolute else path},{path.parent.name}s" for path in paths]
    Path("list.csv").write_text("\n".join(["file,label", *lines]))
    summary = run("train plural table/ --dataset list.csv --report page.html")
    assert (summary["images"], summary["labels"]) == (IMAGES, ["blues", "greens", "reds"])
    run("infer plural pets -o labels/")
    assert run("evaluate labels/ --dataset list.csv")["accuracy"] == 1
