"""`duplicates` against NumPy, and `train` with today's labels."""

# The shared helpers have no annotations, and the type checker has neither pytest nor the wheel.
# mypy: allow-untyped-calls, allow-untyped-decorators, disable-error-code="import-not-found"
# mypy: disable-error-code="import-untyped"
from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import COLORS
from PIL import Image
from scipy.sparse.csgraph import connected_components
from tiny_models import write_embedder

import dlc
from dlc._programs import DLC

EMBEDDER = "embedder/model.onnx"
LENGTH = 16


@pytest.fixture(autouse=True)
def embedder(workspace: None) -> None:
    write_embedder(EMBEDDER, LENGTH)


def run(line: str, status: int = 0) -> Any:
    command = [DLC, "--json", *line.split()]
    ended = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert ended.returncode == status, ended.stderr
    return ended.stderr if status else json.loads(ended.stdout)


def kept_files(table: str) -> list[str]:
    run(f"duplicates {table} -o rows.parquet --threshold 0.999")
    return [row["file"] for row in pq.read_table("rows.parquet").to_pylist() if row["keep"]]


def table_of(vectors: Any, prefix: str = "") -> pa.Table:
    """Returns a table of the embedder with these `vectors`."""
    real = dlc.infer(EMBEDDER, "photos")
    columns = {
        "file": [f"{prefix}{row}.png" for row in range(len(vectors))],
        "embedding": vectors.tolist(),
        "error": [None] * len(vectors),
    }
    rows = str(len(vectors))
    return pa.table(columns, real.schema.with_metadata(real.schema.metadata | {b"rows": rows}))


def generate(seed: int, rows: int) -> Any:
    """Returns vectors with chains of ever less similar copies."""
    random = np.random.default_rng(seed)
    vectors = random.normal(size=(rows, LENGTH)).astype(np.float32)
    for copy in random.choice(rows, rows // 4):
        vectors[copy] = vectors[random.integers(rows)] + random.random() * 0.4 * vectors[copy]
    return vectors


def cosines_of(vectors: Any) -> Any:
    units = vectors / np.linalg.norm(vectors.astype(float), axis=1, keepdims=True)
    return units @ units.T - 3 * np.eye(len(vectors))


@pytest.mark.parametrize("seed, rows", [(0, 1), (1, 40), (2, 1300)])
def test_the_groups_are_those_of_numpy(seed: int, rows: int) -> None:
    vectors = generate(seed, rows)
    found = dlc.duplicates(table_of(vectors), threshold=0.95).to_pydict()
    cosines = cosines_of(vectors)
    _, components = connected_components(cosines >= 0.95)
    groups = np.array([-1 if group is None else group for group in found["group"]])
    expected = (components[:, None] == components) & (cosines > -1.5)
    assert np.array_equal((groups[:, None] == groups) & (groups >= 0) & (cosines > -1.5), expected)
    assert sorted(components[found["keep"]]) == sorted(set(components))
    if rows > 1:
        nearest = [int(name.removesuffix(".png")) for name in found["nearest"]]
        assert np.allclose(cosines[range(rows), nearest], cosines.max(axis=1), atol=1e-5)
        assert np.allclose(found["cosine"], cosines.max(axis=1), atol=1e-5)


def test_only_the_images_of_the_other_table_count_with_against() -> None:
    vectors = generate(3, 900)
    own, other = table_of(vectors[:600]), table_of(vectors[600:], "test/")
    found = dlc.duplicates(own, against=other, threshold=0.95).to_pydict()
    assert found["keep"] == (cosines_of(vectors)[:600, 600:].max(axis=1) < 0.95).tolist()
    assert all(name.startswith("test/") for name in found["nearest"])


def test_the_command_needs_a_threshold_and_a_current_table_and_shows_its_groups() -> None:
    run(f"infer {EMBEDDER} photos -o table/")
    assert "--threshold" in run("duplicates table/ -o rows.csv", 1)
    summary = run("duplicates table/ -o rows.csv --threshold 0.999 --report page.html")
    assert summary == {"rows": 12, "groups": 3, "duplicates": 9, "threshold": 0.999}
    assert Path("page.html").read_text().count("data:image/jpeg") == 12
    shutil.move("photos/00.png", "photos/moved.png")
    assert "last copy" in run("duplicates table/ -o rows.csv --threshold 0.999", 1)
    run(f"infer {EMBEDDER} photos -o table/")
    assert "--prune" in run("duplicates table/ -o rows.csv --threshold 0.999", 1)


@pytest.mark.parametrize(
    ("out", "table"),
    [("t/", "t/"), ("t/ --append", "t/"), ("t.parquet", "t.parquet --dataset photos")],
)
def test_a_symbolic_link_is_not_kept_instead_of_its_target(out: str, table: str) -> None:
    Path("photos/a.png").symlink_to("00.png")
    run(f"infer {EMBEDDER} photos -o {out}")
    assert kept_files(table) == ["00.png", "01.png", "02.png"]


def test_a_wrong_dataset_hides_no_link() -> None:
    Path("photos/a.png").symlink_to("00.png")
    Path("empty").mkdir()
    Path("list.txt").write_text("photos/00.png\n")
    run(f"infer {EMBEDDER} photos -o t.parquet")
    run(f"infer {EMBEDDER} photos -o t/ --append")
    for wrong in ["empty", "list.txt"]:
        command = f"duplicates t.parquet -o rows.csv --threshold 0.999 --dataset {wrong}"
        assert "is not found" in run(command, 1)
        assert kept_files(f"t/ --dataset {wrong}") == ["00.png", "01.png", "02.png"]


def test_a_linked_shard_needs_no_dataset() -> None:
    shutil.make_archive("blob", "tar", "photos")
    Path("shards").mkdir()
    Path("shards/0.tar").symlink_to("../blob.tar")
    run(f"infer {EMBEDDER} shards -o t.parquet")
    assert len(kept_files("t.parquet")) == 3


@pytest.mark.parametrize(("link", "target"), [("a.tar", "album/0.tar"), ("a", "album")])
def test_the_members_of_a_shard_are_kept_before_those_of_its_link(link: str, target: str) -> None:
    shutil.make_archive("shards/album/0", "tar", "photos")
    Path("shards", link).symlink_to(target)
    run(f"infer {EMBEDDER} shards/**/*.tar -o t/")
    kept = kept_files("t/")
    pictures = {Path("photos", Path(file).name).read_bytes() for file in kept if "album" in file}
    assert len(pictures) == 3
    # Rewriting `album/0.tar` would rewrite `a/0.tar`, so all its members are kept.
    assert len(kept) == (3 + 12 if link == "a" else 3)

    run(f"infer {EMBEDDER} shards/**/*.tar -o t.parquet")
    assert "symbolic links" in run("duplicates t.parquet -o rows.csv --threshold 0.999", 1)
    assert kept_files("t.parquet --dataset shards/**/*.tar") == kept
    Path("shards").rename("elsewhere")
    assert len(kept_files("t/")) == 3 + 12


@pytest.mark.parametrize(("link", "target"), [("a.png", "album/00.png"), ("a", "album")])
def test_a_single_file_needs_its_dataset_only_if_that_has_links(link: str, target: str) -> None:
    Path("all").mkdir()
    Path("photos").rename("all/album")
    Path("all/unrelated.txt").symlink_to("album/00.png")
    Path("list.txt").write_text("all/album/00.png\nall/album/03.png\n")
    run(f"infer {EMBEDDER} list.txt -o plain.parquet")
    assert kept_files("plain.parquet") == ["all/album/00.png"]

    Path("all", link).symlink_to(target)
    table = dlc.infer(EMBEDDER, "all/**/*.png")
    with pytest.raises(dlc.InvalidInputError, match="symbolic links"):
        dlc.duplicates(table, threshold=0.999)
    assert len(dlc.duplicates(table, against="plain.parquet", threshold=0.999)) == len(table)
    found = dlc.duplicates(table, threshold=0.999, dataset="all").to_pylist()
    kept = [row["file"] for row in found if row["keep"]]
    # Deleting `a/00.png` would delete `album/00.png`.
    folders = ["a", "album"] if link == "a" else ["album"]
    assert kept == [f"{folder}/0{number}.png" for folder in folders for number in range(3)]


def test_a_vanished_file_is_not_kept_instead_of_its_copy() -> None:
    os.utime("photos/00.png", (0, 0))
    run(f"infer {EMBEDDER} photos -o t.parquet")
    run(f"infer {EMBEDDER} photos -o t/ --append")
    assert "last copy" in run("duplicates t.parquet -o rows.csv --threshold 0.999 --dataset .", 1)
    Path("photos/00.png").unlink()
    for table in ["t.parquet --dataset photos", "t/"]:
        assert kept_files(table) == ["01.png", "02.png", "03.png"]
    shutil.copy("photos/01.png", "photos/03.png")
    assert "was changed" in run("duplicates t/ -o rows.csv --threshold 0.999", 1)


def test_a_changed_file_of_a_list_is_refused() -> None:
    Path("list.txt").write_text("photos/00.png\nphotos/03.png\n")
    run(f"infer {EMBEDDER} list.txt -o t/")
    assert kept_files("t/") == ["photos/00.png"]
    shutil.copy("photos/01.png", "photos/00.png")
    assert "was changed" in run("duplicates t/ -o rows.csv --threshold 0.999", 1)
    shutil.rmtree("photos")
    assert kept_files("t/") == ["photos/00.png"]


def delete_duplicates(table: str, directory: str) -> set[bytes]:
    """Deletes the files whose `keep` is false, and returns the contents of the others."""
    kept = kept_files(table)
    for file in pq.read_table("rows.parquet")["file"].to_pylist():
        if file not in kept:
            Path(directory, file.removeprefix("file://")).unlink(missing_ok=True)
    return {Path(directory, file.removeprefix("file://")).read_bytes() for file in kept}


@pytest.mark.parametrize("out", ["t/", "t.parquet"])
@pytest.mark.parametrize(
    "alias", ["link/00.png", "./photos/00.png", "a.png", "b.png", "file://{}/a.png"]
)
def test_no_further_name_of_a_file_costs_its_picture(alias: str, out: str) -> None:
    picture = Path("photos/00.png").read_bytes()
    Path("link").symlink_to("photos")
    Path("a.png").symlink_to("photos/00.png")
    Path("b.png").symlink_to("long.png")
    Path("long.png").symlink_to("photos/00.png")
    others = {"b.png": "long.png", "file://{}/a.png": "file://{}/photos/00.png"}
    entries = [alias, others.get(alias, "photos/00.png")]
    Path("list.txt").write_text("\n".join(entry.format(Path.cwd()) for entry in entries))
    run(f"infer {EMBEDDER} list.txt -o {out}")
    if out == "t.parquet":
        assert "symbolic links" in run("duplicates t.parquet -o rows.csv --threshold 0.999", 1)
    assert delete_duplicates(f"{out} --dataset list.txt", ".") == {picture}


def test_a_table_without_its_images_keeps_the_target_of_a_link() -> None:
    Path("photos/a.png").symlink_to("00.png")
    os.utime("photos/09.png", (0, 0))
    run(f"infer {EMBEDDER} photos -o t/")
    Path("photos").rename("elsewhere")
    assert len(delete_duplicates("t/", "elsewhere")) == 3
    assert not Path("elsewhere/09.png").exists()


@pytest.mark.parametrize("out", ["t/", "t.parquet"])
def test_a_lost_list_costs_no_picture(out: str) -> None:
    Path("photos/list.txt").write_text(f"00.png\n{Path('photos/00.png').absolute()}\n")
    run(f"infer {EMBEDDER} photos/list.txt -o {out}")
    Path("photos/list.txt").unlink()
    if out == "t/":
        assert len(kept_files(out)) == 2
    else:
        assert "--out DIR/" in run(f"duplicates {out} -o rows.csv --threshold 0.999", 1)


@pytest.mark.parametrize(
    ("out", "table"),
    [("t/", "t/"), ("t/ --append", "t/"), ("t.parquet", "t.parquet --dataset */list.txt")],
)
def test_names_of_lists_in_several_directories_are_refused(out: str, table: str) -> None:
    Path("photos/a.png").symlink_to("00.png")
    Path("photos/list.txt").write_text("00.png\na.png\n")
    run(f"infer {EMBEDDER} */list.txt -o {out}")
    assert "one list" in run(f"duplicates {table} -o rows.csv --threshold 0.999", 1)
    assert kept_files(f"{table.split()[0]} --dataset photos/list.txt") == ["00.png"]


@pytest.mark.parametrize("suffix", ["tar", "parquet"])
def test_the_member_of_a_vanished_shard_is_not_kept(suffix: str) -> None:
    Path("shards").mkdir()
    shard = Path(f"shards/0.{suffix}")
    if suffix == "tar":
        shutil.make_archive("shards/0", "tar", "photos")
    else:
        images = [Path(f"photos/{number:02}.png").read_bytes() for number in range(12)]
        pq.write_table(pa.table({"image": images}), shard)
    run(f"infer {EMBEDDER} shards -o t/")
    run(f"infer {EMBEDDER} shards -o appended/ --append")
    assert len(kept_files("t/")) == 3
    shutil.copy(shard, f"shards/train-0.{suffix}")
    for out in ["t/", "appended/ --append"]:
        run(f"infer {EMBEDDER} shards -o {out}")
    shard.unlink()
    assert "last copy" in run("duplicates t/ -o rows.csv --threshold 0.999", 1)
    assert [file[:7] for file in kept_files("appended/")] == ["train-0"] * 3


def test_the_named_dataset_is_examined_although_the_recorded_one_exists() -> None:
    run(f"infer {EMBEDDER} photos -o t/")
    shutil.copytree("photos", "copy")
    Path("copy/00.png").unlink()
    assert "last copy" in run("duplicates t/ --dataset copy -o rows.csv --threshold 0.999", 1)


def test_a_file_that_is_made_from_a_directory_may_have_links() -> None:
    Path("photos/a.png").symlink_to("00.png")
    run(f"infer {EMBEDDER} photos -o t/")
    pq.write_table(pq.read_table("t/"), "t.parquet")
    assert "symbolic links" in run("duplicates t.parquet -o rows.csv --threshold 0.999", 1)
    assert kept_files("t.parquet --dataset photos") == ["00.png", "01.png", "02.png"]


def test_the_only_match_in_the_other_table_must_still_exist() -> None:
    Path("train").mkdir()
    shutil.copy("photos/00.png", "train")
    run(f"infer {EMBEDDER} train -o train-table/")
    run(f"infer {EMBEDDER} photos/0[012].png -o test-table/")
    assert kept_files("train-table/ --against test-table/") == []
    Path("photos/00.png").unlink()
    command = "duplicates train-table/ --against test-table/ -o rows.csv --threshold 0.999"
    assert "last copy" in run(command, 1)


def test_a_copy_of_the_dataset_is_compared_by_its_content() -> None:
    run(f"infer {EMBEDDER} photos -o t/")
    shutil.copytree("photos", "copy", copy_function=shutil.copy)
    shutil.rmtree("photos")
    assert kept_files("t/ --dataset copy") == ["00.png", "01.png", "02.png"]
    shutil.copy("copy/01.png", "copy/00.png")
    assert "was changed" in run("duplicates t/ --dataset copy -o rows.csv --threshold 0.999", 1)


def test_moved_images_are_examined_where_they_are() -> None:
    run(f"infer {EMBEDDER} photos -o t/ --append")
    Path("photos").rename("moved")
    Path("photos").mkdir()
    Path("photos/README").touch()
    Path("moved/00.png").unlink()
    assert "03.png" in kept_files("t/ --dataset moved")


def test_a_rewritten_table_needs_its_dataset_only_for_identical_images() -> None:
    Path("photos/a.png").symlink_to("00.png")
    pq.write_table(dlc.infer(EMBEDDER, "photos").replace_schema_metadata(), "t.parquet")
    table = f"t.parquet --model {EMBEDDER}"
    assert "symbolic links" in run(f"duplicates {table} -o rows.csv --threshold 0.999", 1)
    assert kept_files(f"{table} --dataset photos") == ["00.png", "01.png", "02.png"]

    similar = np.eye(2, LENGTH, dtype=np.float32) + 1
    pq.write_table(table_of(similar).replace_schema_metadata(), "t.parquet")
    assert run(f"duplicates {table} -o rows.csv --threshold 0.9")["duplicates"] == 1


def test_the_links_of_an_upload_are_noticed(node: str) -> None:
    Path("photos/a.png").symlink_to("00.png")
    run(f"--node {node} upload_data photos --name uploaded")
    # The command that writes the table cannot see the directory, as on another machine.
    Path("photos").rename("elsewhere")
    run(f"--node {node} infer {EMBEDDER} uploaded -o t.parquet")
    Path("elsewhere").rename("photos")
    assert "symbolic links" in run("duplicates t.parquet -o rows.csv --threshold 0.999", 1)
    assert kept_files("t.parquet --dataset photos") == ["00.png", "01.png", "02.png"]


def test_an_image_that_a_list_repeats_is_no_duplicate_of_itself() -> None:
    Path("list.txt").write_text("photos/00.png\nphotos/01.png\nphotos/00.png\n")
    run(f"infer {EMBEDDER} list.txt -o table/")
    assert dlc.duplicates("table/", threshold=0.999)["keep"].to_pylist() == [True, True]


def test_the_labels_of_a_changed_parquet_shard_are_not_matched_by_position() -> None:
    images = [Path(f"photos/{number:02}.png").read_bytes() for number in range(12)]
    shard = pa.table({"image": images, "label": COLORS * 4})
    pq.write_table(shard, "shard.parquet")
    run("infer colors.onnx shard.parquet -o table/")
    assert run("evaluate table/")["accuracy"] == 1
    pq.write_table(shard[1:], "shard.parquet")
    assert "other rows" in run("evaluate table/", 1)


def test_a_table_is_trained_with_the_labels_that_its_dataset_has_today() -> None:
    Path("pets").mkdir()
    for number in range(18):
        color = 250 * np.eye(3)[number % 3] + 9 * (number // 3) * np.eye(3)[(number + 1) % 3]
        Image.new("RGB", (8, 8), tuple(map(int, color))).save(f"pets/{number}.png")

    def write_labels(names: list[str]) -> None:
        lines = [f"{number}.png,{names[number % 3]}\n" for number in range(18)]
        Path("pets/labels.csv").write_text("file,label\n" + "".join(lines))

    write_labels(COLORS)
    run(f"infer {EMBEDDER} pets -o table/")
    write_labels(["a", "b", "c"])
    assert dlc.train("kinds", "table/")["labels"] == ["a", "b", "c"]
    in_memory = dlc.infer(EMBEDDER, "pets")
    assert dlc.train("kinds", in_memory, dataset="pets")["accuracy"] == 1
    Path("pets").rename("unmounted")
    assert dlc.train("kinds", "table/")["labels"] == sorted(COLORS)
