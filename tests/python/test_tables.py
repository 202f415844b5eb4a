"""Which runs may continue a table. `test_repeated_runs.py` checks what they do to its rows."""

import io
import json
import os
import re
import shutil
import subprocess
import tarfile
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


def write_shard(path, *numbers):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(path, "w") as archive:
        for position, number in enumerate(numbers):
            member = tarfile.TarInfo(f"{position}.png")
            member.size = len(png(number))
            archive.addfile(member, io.BytesIO(png(number)))
    os.utime(path, (0, numbers[0]))


def run(*arguments, status=0, **settings):
    """Runs a job. Returns its counts, or its stderr if the expected `status` is not 0."""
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
    assert [numbers(), numbers("table/_removed")] == [[2, 3, 4], [1]]
    Path("tuesday").rename("unclear")
    assert "several directories" in run("unclear", "--allow-change", "dataset", status=1)


def test_appending_gives_a_file_one_row_whichever_dataset_names_it():
    write_images("all/june/first", 1, 2)
    write_images("all/june2", 3)
    Path(os.fsdecode(b"all/june/first/\xe9.png")).write_bytes(png(4))
    Path("list.txt").write_text("all/june/first/0.png\nall/june2/0.png\n")
    datasets = ["all/june", "list.txt", "all/june/first", "all", "all/*/0.png", "list.txt"]
    assert [run(dataset, "--append")["computed"] for dataset in datasets] == [3, 1, 0, 0, 0, 0]
    assert "first/0.png" in [row["file"] for row in read_rows("table")], "it keeps its first name"
    write_images("all/june/first", 5)
    write_images("all/june2", 6)
    assert run("all")["removed"] == 2
    assert [numbers(), numbers("table/_removed")] == [[2, 4, 5, 6], [1, 3]]
    assert run("list.txt")["computed"] == 0


def test_appending_gives_the_members_of_a_shard_one_row_each():
    write_shard("all/june/0.tar", 1, 2)
    assert [run(dataset, "--append")["computed"] for dataset in ["all", "all/june"]] == [2, 0]
    write_shard("all/june/0.tar", 3)
    run("all/june")
    assert [numbers(), numbers("table/_removed")] == [[2, 3], [1]]


@pytest.mark.parametrize(
    "count, deleted, is_protected",
    [(20, 10, False), (20, 11, True), (120, 12, False), (120, 13, True)],
)
def test_a_table_loses_a_tenth_or_ten_of_its_results_without_permission(
    count, deleted, is_protected
):
    write_images("images", *range(1, count + 1))
    run("images")
    for position in range(deleted):
        Path(f"images/{position}.png").unlink()
    if not is_protected:
        assert run("images")["removed"] == deleted
        return
    for _ in range(2):
        assert "--allow-change size" in run("images", status=3)
        assert len(numbers()) == count
    assert run("images", "--allow-change", "size")["removed"] == deleted
    assert run("images")["rows"] == count - deleted


def test_a_table_of_shards_is_not_replaced_by_images_beside_them():
    write_shard("data/z.tar", 1, 2)
    run("data")
    write_images("data", 7, 8, 9)
    counts = run("data")
    assert [counts["unchanged"], counts["skipped"], numbers()] == [2, 3, [1, 2]]
    write_images("data", *range(101, 221))
    assert "both images" in run("data", status=1)
    Path("data/z.tar").unlink()
    assert run("data")["rows"] == 120


def test_a_table_of_images_is_not_replaced_by_shards_beside_them():
    write_images("data", 1)
    run("data")
    write_shard("data/backup.tar", 2, 3, 4, 5, 6)
    assert "both images" in run("data", status=1)
    assert numbers() == [1]
    assert run("data", "--allow-change", "dataset")["rows"] == 5


def test_a_restored_dataset_needs_no_permission_after_a_wrong_mount():
    write_images("images/right", *range(1, 41))
    run("images")
    Path("images/right").rename("away")
    write_images("images/wrong", *range(101, 116))
    run("images", status=3)
    shutil.rmtree("images/wrong")
    Path("away").rename("images/right")
    assert run("images")["removed"] == 15


def test_renamed_files_need_no_permission_and_python_names_the_option():
    write_images("images/old", *range(1, 21))
    run("images")
    Path("images/old").rename("images/new")
    assert run("images")["removed"] == 20
    shutil.rmtree("images/new")
    write_images("images", 1)
    settings = {
        "model": "model/number.onnx",
        "inputs": "images",
        "task": "embedding",
        "out": "table",
    }
    with pytest.warns(dlc.StaleRowsWarning, match='allow_change="size"'):
        assert dlc.infer(**settings).stale == 20
    with pytest.warns(dlc.RemovedRowsWarning):
        assert dlc.infer(**settings, allow_change="size").removed == 20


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
    assert "computes 0.png again" not in run("images", status=3)


def test_python_prints_the_summary_of_the_command_line(capsys):
    def count_summaries(start):
        # In a slow run, the progress bar is erased after the summary.
        pattern = start + r" in .+ s \(.+ images/s\), .+B"
        lines = capsys.readouterr().err.splitlines()
        return sum(bool(re.fullmatch(pattern, line)) for line in lines)

    dlc.infer("colors.onnx", "photos", device="cpu", batch_size=5)
    assert count_summaries("computed 12 rows") == 1
    dlc.infer("colors.onnx", "photos", out="table")
    assert count_summaries("table/ has 12 rows: 12 computed") == 1
