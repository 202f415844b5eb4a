"""Which runs may continue a table. `test_repeated_runs.py` checks what they do to its rows."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest
from conftest import command
from numbered_images import infer_command, png, read_rows, write_number_model

import dlc


@pytest.fixture(autouse=True)
def model(workspace):
    write_number_model()


def write_images(directory, *numbers):
    Path(directory).mkdir(parents=True, exist_ok=True)
    for position, number in enumerate(numbers):
        Path(directory, f"{position}.png").write_bytes(png(number))


def run(*arguments, status=0, **settings):
    """Returns the counts of a run, or its notices if it should not succeed."""
    ended = subprocess.run(infer_command(*arguments, **settings), capture_output=True, text=True)
    assert ended.returncode == status, ended.stderr
    return ended.stderr if status else json.loads(ended.stdout)


def numbers(table="table"):
    return sorted(row["number"] for row in read_rows(table) if row["number"])


def test_another_dataset_is_refused_appended_or_replaces_the_first():
    write_images("monday", 1, 2)
    write_images("tuesday", 3)
    run("monday")
    Path("monday").rename("moved")
    assert "--allow-change dataset" in run("moved", status=1)
    assert run("moved", "--allow-change", "dataset")["computed"] == 0
    run("tuesday", "--append")
    assert numbers() == [1, 2, 3], "both directories have 0.png"
    write_images("moved", 4)
    assert run("moved")["computed"] == 1
    assert numbers() == [2, 3, 4]
    Path("tuesday").rename("unclear")
    assert "several directories" in run("unclear", "--allow-change", "dataset", status=1)


def test_appending_a_directory_that_overlaps_another_is_refused():
    write_images("all/june/first", 1)
    write_images("all/june2", 2)
    run("all/june", "--append")
    for dataset in ["all", "all/june/first"]:
        assert "two rows" in run(dataset, status=1)
    run("all/june2")
    assert numbers() == [1, 2]


def test_a_table_continues_beside_a_marker_and_without_its_manifest():
    write_images("images", 1)
    run("images")
    Path("table/_SUCCESS").touch()
    Path("table/_manifest.json").write_text("{")
    assert "damaged" in run("images", status=1)
    Path("table/_manifest.json").unlink()
    assert run("images")["unchanged"] == 1


def test_a_new_occurrence_does_not_take_the_result_of_an_old_one():
    write_images("images", 1)
    Path("list.csv").write_text("path,id\nimages/0.png,old\n")
    run("list.csv", "--keep", "id")
    shutil.rmtree("images")
    Path("list.csv").write_text("path,id\nimages/0.png,new\nimages/0.png,old\n")
    run("list.csv", "--keep", "id", status=1)
    assert {row["id"]: row["number"] for row in read_rows("table")} == {"old": 1, "new": None}


def test_a_model_may_be_renamed_but_changes_only_with_permission():
    write_images("images", 1)
    run("images")
    write_number_model("elsewhere/renamed.onnx")
    assert run("images", model="elsewhere/renamed.onnx")["computed"] == 0
    assert "full-decode" in run("images", "--full-decode", status=1)
    write_number_model(length=5)
    assert "3 values" in run("images", "--allow-change", "model", status=1)
    write_number_model(factor=10)
    assert "differs in its weights:" in run("images", status=1)
    Path("images/new.png").write_bytes(png(2))
    run("images", "--allow-change", "model")
    assert numbers() == [1, 20]
    assert len(json.loads(Path("table/_manifest.json").read_text())["earlier_models"]) == 1
    next(Path("table").glob("_lease-*")).unlink()
    assert run("images")["computed"] == 0


def test_a_gap_in_a_range_keeps_the_rows_that_it_may_match():
    for day in [1, 2, 10]:
        write_images(f"days/{day:02}-camera", day)
    assert "03-*" in run("days/{01..10}-*/*.png", status=3)
    shutil.rmtree("days/02-camera")
    assert "1 stale row" in run("days/{01..10}-*/*.png", status=3)
    assert numbers() == [1, 2, 10]


def test_an_uploaded_dataset_loses_rows_and_changes_labels_without_inference(node):
    write_images("images", 1, 2, 3)
    command("--node", node, "upload_data", "images")
    run("images", node=node, out="tables/t/")
    Path("images/0.png").unlink()
    Path("images/labels.csv").write_text("file,label\n2.png,cat\n")
    command("--node", node, "upload_data", "images")
    counts = run("images", node=node, out="tables/t/")
    assert [counts[name] for name in ["computed", "unchanged", "removed"]] == [0, 2, 1]
    assert [numbers("tables/t"), numbers("tables/t/_removed")] == [[2, 3], [1]]


def test_python_warns_of_stale_and_removed_rows():
    write_images("images", 1, 2, 3)
    paths = [f"images/{position}.png" for position in range(3)]
    dlc.infer("colors.onnx", paths, out="table")
    with pytest.warns(dlc.RemovedRowsWarning):
        assert dlc.infer("colors.onnx", paths[:2], out="table").removed == 1
    Path(paths[0]).unlink()
    with pytest.warns(dlc.StaleRowsWarning, match="0.png"):
        assert dlc.infer("colors.onnx", paths[:2], out="table", allow_change="dataset").stale == 1
    shutil.rmtree("images")
    with pytest.raises(dlc.JobFailedError, match="stale"):
        dlc.infer("colors.onnx", paths[:2], out="table", append=True)


def test_the_debug_log_says_why_an_input_is_computed_again(monkeypatch):
    write_images("images", 1)
    run("images")
    Path("images/0.png").write_bytes(b"")
    monkeypatch.setenv("RUST_LOG", "debug")
    assert "computes 0.png again: its file has changed" in run("images", status=3)
    assert "computes 0.png again: its row is an error" in run("images", status=3)
