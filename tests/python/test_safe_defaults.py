"""Under default settings, dlc gives the right result or refuses, and loses no file."""

# The shared helpers have no annotations, and the type checker has neither pytest nor the wheel.
# mypy: allow-untyped-calls, allow-untyped-decorators, disable-error-code="import-not-found"
from __future__ import annotations

import base64
import csv
import io
import json
import os
import re
import shutil
import struct
import subprocess
import tarfile
from pathlib import Path
from typing import Any, Callable

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from chat_server import ChatServer
from conftest import COLORS
from PIL import Image
from tiny_models import write_detector, write_embedder, write_model

import dlc
from dlc._programs import DLC
from dlc.fetch import FetchError, ownership

EMBEDDER = "embedder/model.onnx"
IMAGES = 18


@pytest.fixture(autouse=True)
def pets(workspace: None) -> None:
    """Six different images of each of the classes that `colors.onnx` knows."""
    write_embedder(EMBEDDER)
    for number in range(IMAGES):
        write_image(f"pets/{COLORS[number % 3]}/{number:02}.png", number)


def write_image(path: str, number: int) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    color = 250 * np.eye(3)[number % 3] + 9 * (number // 3) * np.eye(3)[(number + 1) % 3]
    Image.new("RGB", (16, 16), tuple(map(int, color))).save(path)


def run(line: str, status: int = 0, node: str = "private") -> str:
    """Returns all that the command has printed, with its standard output last."""
    command = [DLC, "--node", node, *line.split()]
    ended = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert ended.returncode == status, ended.stderr
    return ended.stderr + ended.stdout


def run_json(line: str, node: str = "private") -> Any:
    return json.loads(run(f"--json {line}", node=node).splitlines()[-1])


def write_archive(path: str, members: list[tuple[str, bytes]]) -> None:
    with tarfile.open(path, "w") as archive:
        for name, content in members:
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))


def test_a_large_jpeg_is_reduced_only_with_half_precision() -> None:
    Path("large").mkdir()
    noise = np.random.default_rng(0).integers(0, 256, (256, 256, 3), np.uint8)
    Image.fromarray(noise).save("large/a.jpg")
    Image.open("large/a.jpg").save("large/b.png")

    def is_exact(**options: Any) -> bool:
        jpeg, png = dlc.infer(EMBEDDER, "large", **options)["embedding"].to_pylist()
        return bool(jpeg == png)

    assert is_exact() and is_exact(precision="half", full_decode=True)
    assert not is_exact(precision="half")


def test_the_settings_that_a_refusal_prints_are_accepted() -> None:
    expected = dlc.infer(EMBEDDER, "pets")["embedding"]
    settings = Path(EMBEDDER).with_name("preprocessor_config.json")
    settings.unlink()
    refusal = run(f"infer {EMBEDDER} pets --out rows.parquet", 1)
    settings.write_text(re.findall("{.*}", refusal)[0])
    assert dlc.infer(EMBEDDER, "pets")["embedding"] == expected


def test_a_prompt_comes_from_a_file_only_with_its_own_option() -> None:
    Path("prompt.txt").write_text("What is it?\n")
    with ChatServer() as server:
        infer = f"infer vlm photos --limit 1 --endpoint {server.url} --out answers.csv"
        assert "--prompt-file" in run(f"{infer} --prompt prompt.txt", 2)
        assert not server.calls
        run(f"{infer} --prompt-file prompt.txt")
        assert '"What is it?"' in json.dumps(server.calls[-1].body)


def test_the_rows_of_moved_images_give_no_figure_until_they_are_pruned() -> None:
    os.rename("pets/red/00.png", "pets/blue/00.png")
    labels = "infer colors.onnx pets --out labels/"
    vectors = f"infer {EMBEDDER} pets --out vectors/"
    assert run_json(labels)["accuracy"] == (IMAGES - 1) / IMAGES
    run(vectors)
    run("train kinds vectors/")
    os.rename("pets/blue/00.png", "pets/red/00.png")
    assert run_json(labels)["accuracy"] is None
    run(vectors)
    assert run_json("infer kinds vectors/ --out kinds.parquet")["accuracy"] is None
    assert "--prune" in run("evaluate kinds.parquet", 1)
    commands = ["evaluate labels/", "train kinds vectors/", "search vectors/ --like photos/00.png"]
    for command in commands:
        assert "--prune" in run(command, 1)
    assert run_json("evaluate labels/ --dataset pets")["accuracy"] == 1
    assert run_json(f"{labels} --prune")["accuracy"] == 1
    run(f"{vectors} --prune")
    for command in commands:
        run(command)


def test_the_rows_of_two_models_give_no_figure() -> None:
    run("infer colors.onnx pets --out labels/")
    write_model("wrong.onnx", "logits", np.eye(3)[::-1])
    write_image("pets/red/new.png", IMAGES)
    assert run_json("infer wrong.onnx pets --out labels/ --allow-change model")["accuracy"] is None
    assert "another model" in run("evaluate labels/ --dataset pets", 1)

    tables = [dlc.infer(EMBEDDER, dataset) for dataset in ["pets", "photos"]]
    pq.write_table(pa.concat_tables(tables), "both.parquet")
    assert "concatenation" in run("search both.parquet --like photos/00.png", 1)
    pq.write_table(tables[0].slice(1), "filtered.parquet")
    run("search filtered.parquet --like photos/00.png")


def test_a_file_of_release_0_4_needs_the_name_of_its_model() -> None:
    run(f"infer {EMBEDDER} pets --out old.parquet")
    content = Path("old.parquet").read_bytes()
    Path("old.parquet").write_bytes(re.sub(rb"(dlc version 0\.)\d", rb"\g<1>4", content))
    search = "search old.parquet --like photos/00.png"
    assert "--model" in run(search, 1)
    run(f"{search} --model {EMBEDDER}")


def test_a_table_whose_first_run_has_not_completed_trains_nothing() -> None:
    run(f"infer {EMBEDDER} pets --out vectors/")
    Path("vectors/_manifest.json").unlink()
    assert "incomplete" in run("train kinds vectors/", 1)


def test_a_classifier_is_not_judged_on_the_images_that_it_has_learned() -> None:
    # No held-out head can know that this red image counts as blue.
    os.rename("pets/red/00.png", "pets/blue/00.png")
    write_image("pets/red/new.png", IMAGES)
    held_out = run_json(f"train kinds pets --model {EMBEDDER}")["accuracy"]
    own = run_json("infer kinds pets --out rows.csv --report page.html")
    assert "No accuracy: the model was trained" in Path("page.html").read_text()
    assert own["accuracy_is_of_training"] and own["accuracy"] == pytest.approx(held_out)
    assert run_json("infer kinds pets/*/0*.png --out rows.csv")["accuracy"] is None
    shutil.copytree("pets", "others")
    assert not run_json("infer kinds others --out rows.csv")["accuracy_is_of_training"]


def test_a_test_image_that_is_a_training_image_does_not_count() -> None:
    Path("data").mkdir()
    os.rename("pets", "data/train")
    write_image("data/test/red/copy.png", 0)
    write_image("data/test/red/new.png", 3 * IMAGES)
    assert "of 1 held-out image" in run(f"train kinds data --model {EMBEDDER}")


def test_predictions_in_a_list_are_no_true_labels() -> None:
    infer = "infer colors.onnx list.csv --out rows.csv"
    for columns, has_truth in [
        ("file,label", True),
        ("file,width,height,error,label,confidence,x0", False),
        ("file,label,input_tokens,output_tokens,error", False),
        ("file,text,input_tokens,output_tokens,error,label", True),
    ]:
        cells = {"file": "photos/00.png", "label": "red"}
        row = ",".join(cells.get(name, "") for name in columns.split(","))
        Path("list.csv").write_text(f"{columns}\n{row}\n")
        assert (run_json(infer)["accuracy"] == 1) == has_truth, columns


def test_boxes_above_a_threshold_get_precision_and_recall_instead_of_a_map() -> None:
    write_detector("detector/model.onnx")

    def evaluate(threshold: float, **box: Any) -> Any:
        boxes = [{"bbox": [2, 2, 8, 8], **box}, {"bbox": [12, 12, 4, 4], **box}]
        truth = {
            "images": [{"id": 1, "file_name": "00.png"}],
            "categories": [{"id": 1, "name": "apple"}],
            "annotations": [{"image_id": 1, "category_id": 1, **box} for box in boxes],
        }
        Path("truth.json").write_text(json.dumps(truth))
        run(f"infer detector/model.onnx photos --threshold {threshold} --out boxes.parquet")
        found = run_json("evaluate boxes.parquet --annotations truth.json")
        [apple] = found["classes"]
        return found["map"] is not None, apple["precision"], apple["recall"]

    assert evaluate(0.01) == (True, None, None)
    assert evaluate(0.5) == (False, 1, 0.5)
    assert evaluate(0.01, bbox=[0.1, 0.1, 0.5, 0.5]) == (False, None, None)


def test_a_name_that_means_two_things_is_refused(node: str) -> None:
    run("upload_data pets 5", node=node)
    run("infer colors.onnx pets --out rows.csv", node=node)
    write_image("pets/blue/02.png", 1)
    assert "ambiguous" in run("infer colors.onnx pets --out rows.csv", 1, node)
    run("upload_data pets", node=node)
    run("infer colors.onnx pets --out rows.csv", node=node)

    write_image("other/pets/a.png", 0)
    assert "--name" in run("upload_data other/pets", 1, node)
    assert run_json("datasets", node)["datasets"][0]["files"] == IMAGES

    train = f"train kinds pets --model {Path(EMBEDDER).absolute()}"
    run(train, node=node)
    os.rename("pets/red", "pets/rose")
    run(train)
    assert "train kinds" in run("infer kinds photos --out rows.csv", 1, node)
    run("train kinds", node=node)
    assert "rose" in run("infer kinds photos --out -", node=node)


def test_get_writes_all_columns_or_nothing(node: str) -> None:
    for job, option in enumerate(["--top 2", "--embeddings"]):
        run(f"infer colors.onnx photos {option}", node=node)
        run(f"wait {job}", node=node)
    Path("mine.csv").write_text("file,label")
    assert "remove it" in run("get 0.csv mine.csv", 1, node)
    run("get 0.csv rows.csv", node=node)
    assert "label2" in Path("rows.csv").read_text()
    assert "results 1" in run("get 1.csv rows.csv", 1, node)
    Path("rows.csv").write_text("corrected")
    assert "has changed" in run("get 0.csv rows.csv", 1, node)


@pytest.mark.parametrize("name", ["rows.csv", "rows.jsonl", "page.html"])
def test_a_file_without_a_record_is_not_replaced(name: str) -> None:
    option = "--out - --report" if name.endswith("html") else "--out"
    run(f"infer colors.onnx photos {option} {name}")
    os.rename(name, f"moved-{name}")
    assert "remove it" in run(f"infer colors.onnx photos {option} moved-{name}", 1)


def test_a_classifier_that_cannot_be_saved_fails() -> None:
    Path(os.environ["XDG_DATA_HOME"], "dlc/models/kinds.toml").mkdir(parents=True)
    assert "kinds.toml" in run(f"train kinds pets --model {EMBEDDER}", 1)


def empty_a_list() -> tuple[str, Callable[[], object]]:
    for color in COLORS:
        Path(f"{color}.lst.txt").write_text("\n".join(map(str, Path("pets", color).iterdir())))
    return "*.lst.txt", lambda: Path("red.lst.txt").write_text("")


def zero_an_archive() -> tuple[str, Callable[[], object]]:
    for color in COLORS:
        files = Path("pets", color).iterdir()
        write_archive(f"{color}.tar", [(file.name, file.read_bytes()) for file in files])
    return "*.tar", lambda: Path("red.tar").write_bytes(bytes(10_240))


def unmount(dataset: str, stray: str) -> tuple[str, Callable[[], object]]:
    def damage() -> None:
        shutil.rmtree("pets/green")
        Path("pets/green", stray).parent.mkdir(parents=True)
        Path("pets/green", stray).write_text("not mounted")

    return dataset, damage


@pytest.mark.parametrize(
    "case",
    [
        empty_a_list,
        zero_an_archive,
        lambda: unmount("pets", "README"),
        lambda: unmount("pets", "notes/README"),
        lambda: unmount("pets/*/*.png", "README"),
    ],
)
def test_prune_removes_nothing_if_a_place_has_lost_all_its_images(
    case: Callable[[], tuple[str, Callable[[], object]]],
) -> None:
    dataset, damage = case()
    infer = f"infer colors.onnx {dataset} --out table/ --prune"
    run(infer)
    damage()
    assert "has no images" in run(infer, 3)
    assert pq.read_table("table")["error"].to_pylist() == [None] * IMAGES


def test_a_directory_that_never_had_images_does_not_stop_pruning() -> None:
    for directory in ["pets/notes", "pets/red/notes"]:
        Path(directory).mkdir()
        Path(directory, "README").write_text("text")
    run("infer colors.onnx pets --out table/")
    Path("pets/red/00.png").unlink()
    pruned = run_json("infer colors.onnx pets --out table/ --prune")
    assert (pruned["rows"], pruned["removed"], pruned["errors"]) == (IMAGES - 1, 1, 0)


def test_labels_that_are_far_from_their_images_are_not_dropped_silently() -> None:
    files = sorted(Path("pets").glob("*/*"))
    images = [(file.name, file.read_bytes()) for file in files]
    labels = [(f"{file.stem}.cls", file.parent.name.encode()) for file in files]
    # An archive is read in sections, and this member ends the first.
    padding = ("padding.bin", bytes(5 << 20))
    write_archive("pets.tar", [*images, *labels[1:], padding, labels[0]])
    assert "tar --sort=name" in run(f"train kinds pets.tar --model {EMBEDDER}", 1)


def test_only_the_images_that_gave_the_rows_are_shown() -> None:
    run(f"infer {EMBEDDER} pets --out vectors/")
    Image.new("RGB", (20, 20), "white").save("pets/red/00.png")
    run(f"search vectors/ --like photos/00.png --top {IMAGES} --report hits.html")
    pictures = re.findall(r"data:image/jpeg;base64,([\w+/=]+)", Path("hits.html").read_text())
    darkest = [np.min(Image.open(io.BytesIO(base64.b64decode(it)))) for it in pictures]
    assert len(darkest) == IMAGES - 1 and max(darkest) < 128

    private = str(Path("pets/red/00.png").absolute())
    forged = pa.table({"file": [private], "error": [None]})
    Path("list.txt").write_text("photos/00.png\n")
    for images in [None, "list.txt"]:
        assert "<img" not in dlc.show(forged, images).html
    assert "<img" in dlc.show(dlc.infer("colors.onnx", "list.txt"), "list.txt").html
    assert "<img" in dlc.show(dlc.infer("colors.onnx", [private])).html


def test_a_cache_that_an_access_list_lets_others_write_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cache = Path("cache/dlc").absolute()
    cache.mkdir(parents=True)
    # user::rwx, user:12345:rwx, group::r-x, mask::rwx, other::r-x
    nobody = 2**32 - 1
    entries = [(1, 7, nobody), (2, 7, 12345), (4, 5, nobody), (16, 7, nobody), (32, 5, nobody)]
    access_list = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *it) for it in entries)
    try:
        os.setxattr(cache, "system.posix_acl_access", access_list)
    except OSError:
        pytest.skip("the file system has no access control lists")
    with pytest.raises(FetchError, match="other users"):
        ownership.check(cache)
    monkeypatch.setenv("XDG_CACHE_HOME", str(cache.parent))
    Path("rows.csv").write_text("an earlier table")
    assert "other users" in run("infer colors.onnx photos --out rows.csv", 1)


def test_no_cell_is_a_formula_and_the_text_comes_back() -> None:
    shutil.copy("photos/00.png", "=1+1.png")
    Path("list.csv").write_text("file,=note,number\n=1+1.png,+A1&B1,-1.5\n")
    keep = "--keep =note --keep number"
    run(f"infer colors.onnx list.csv {keep} --out rows.csv")
    [row] = csv.DictReader(Path("rows.csv").open())
    assert [row["file"], row["'=note"], row["number"]] == ["./=1+1.png", "'+A1&B1", "-1.5"]
    run(f"infer colors.onnx rows.csv --column file {keep} --out again.jsonl")
    row = json.loads(Path("again.jsonl").read_text())
    assert [row["file"], row["=note"]] == ["=1+1.png", "+A1&B1"]
