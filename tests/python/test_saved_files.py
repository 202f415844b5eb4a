"""A file as people type it, or as a spreadsheet saves it, gives the result of a clean one."""

# The shared helpers have no annotations, and the type checker has neither pytest nor the wheel.
# mypy: allow-untyped-calls, allow-untyped-decorators, disable-error-code="import-not-found"
from __future__ import annotations

import csv
import subprocess
import unicodedata
from pathlib import Path

import pytest
from conftest import COLORS
from PIL import Image
from tiny_models import write_embedder

from dlc._programs import DLC

# The model is wrong about the last image, which is stored as macOS stores it.
LABELS = {"red.png": "red", "green.png": "green", "café.png": "red"}
CLEAN = "file,label\n" + "".join(f"{file},{label}\n" for file, label in LABELS.items())
FORMS: dict[str, str | bytes] = {
    "semicolons": CLEAN.replace(",", ";"),
    "tabs in UTF-16": CLEAN.replace(",", "\t").replace("\n", "\r\n").encode("utf-16"),
    "byte order mark": CLEAN.encode("utf-8-sig"),
    "capitals": CLEAN.replace("file,label", "Filename,LABEL"),
    "spaces": " " + CLEAN.replace(",", " , ").replace("\n", " \n "),
    "spaces around quotes": CLEAN.replace(",", ', "').replace("\n", '" \n'),
    "empty rows": CLEAN.replace("\n", "\n,\n \n"),
    "title": "Images,\n,\n" + CLEAN,
    "title as wide as the header": "Dataset name,flowers\n" + CLEAN,
    "title with a comma": "Checked today, by Ann\n" + CLEAN.replace(",", ";"),
    "decimal commas": CLEAN.replace(",", ";").replace("\n", ";1,5\n"),
    "class numbers": CLEAN.replace(",red", ",0").replace(",green", ",1"),
}


@pytest.fixture(autouse=True)
def images(workspace: None) -> None:
    Path("data").mkdir()
    for name, color in zip(LABELS, COLORS):
        Image.new("RGB", (8, 8), color).save("data/" + unicodedata.normalize("NFD", name))


def save(path: str, content: str | bytes) -> None:
    Path(path).write_bytes(content.encode() if isinstance(content, str) else content)


def run(line: str, status: int = 0) -> str:
    ended = subprocess.run([DLC, *line.split()], capture_output=True, text=True)
    assert ended.returncode == status, ended.stderr
    return ended.stderr + ended.stdout


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("file, dataset", [("data/labels.csv", "data"), ("data/all.csv",) * 2])
def test_lists_and_labels_take_the_same_forms(form: str, file: str, dataset: str) -> None:
    save(file, FORMS[form])
    assert "(2 of 3" in run(f"infer colors.onnx {dataset} -o rows.csv")
    with open("rows.csv") as rows:
        names = {unicodedata.normalize("NFC", row["file"]) for row in csv.DictReader(rows)}
    assert names == set(LABELS)


@pytest.mark.parametrize(
    "content, cause",
    [
        (CLEAN.encode("cp1252"), "line 4 is not valid UTF-8"),
        (CLEAN.replace("label", "kind"), "no column `label`"),
        (CLEAN.removeprefix("file,label\n"), "no header"),
        (CLEAN.replace(".png", ""), "names none of the images"),
    ],
)
def test_no_job_runs_without_the_labels_that_it_was_given(content: str | bytes, cause: str) -> None:
    save("data/labels.csv", content)
    for out in ["rows.csv", "rows/"]:
        assert cause in run(f"infer colors.onnx data -o {out}", 1)


def test_a_labels_file_with_capitals_is_not_overlooked() -> None:
    save("data/Labels.csv", CLEAN)
    assert "rename it to labels.csv" in run("infer colors.onnx data -o rows.csv", 1)


def test_a_list_may_have_the_separators_of_windows() -> None:
    save("all.csv", "path,label\ndata\\red.png,red\n")
    assert "(1 of 1" in run("infer colors.onnx all.csv -o rows.csv")


def test_a_space_that_is_part_of_a_name_stays() -> None:
    Image.new("RGB", (8, 8), "blue").save("data/ red.png")
    save("data/all.txt", " red.png\n green.png \n")
    run("infer colors.onnx data/all.txt -o rows.csv")
    with open("rows.csv") as rows:
        found = [(row["file"], row["label"]) for row in csv.DictReader(rows)]
    assert found == [(" red.png", "blue"), ("green.png", "green")]


def test_search_prints_local_names_and_names_what_is_wrong() -> None:
    write_embedder("embedder/model.onnx")
    Path("data/red.png").rename("data/show.php?id=1.png")
    run("infer embedder/model.onnx data -o table/")
    assert "show.php?id=1.png" in run("search table/ --like data/green.png")
    with open("video.mp4", "wb") as video:
        video.truncate(3 << 30)
    assert "exceeds" in run("search table/ --like video.mp4", 1)
    assert "knids" in run("infer knids table/ -o rows.csv", 1)
