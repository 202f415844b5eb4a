"""`search`, and `infer` and `train` on a table of embeddings. test_texts.py has those with CLIP."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import COLORS, command
from PIL import Image
from tiny_models import write_embedder, write_model

import dlc

MODEL = "embedder/model.onnx"
IMAGES = 60


@pytest.fixture(autouse=True)
def pets(workspace):
    """Three classes whose colors overlap, a broken image, and a model that crops."""
    write_embedder(MODEL)
    settings = {"size": {"shortest_edge": 12}, "crop_size": 8, "image_mean": 0.5, "image_std": 0.5}
    Path("embedder/preprocessor_config.json").write_text(json.dumps(settings))
    generator = np.random.default_rng(0)
    for number in range(IMAGES):
        Path("pets", COLORS[number % 3]).mkdir(parents=True, exist_ok=True)
        pixels = generator.integers(0, 170, (2, 3, 3)) + 50 * np.eye(3)[number % 3]
        image = Image.fromarray(np.uint8(pixels)).resize((24, 16))
        image.save(f"pets/{COLORS[number % 3]}/{number:02}.png")
    Path("pets/red/broken.png").write_text("no image")


def run(line, status=0):
    """Returns all that the command has printed."""
    ended = subprocess.run(["dlc", *line.split()], capture_output=True, text=True)
    assert ended.returncode == status, ended.stderr
    return ended.stdout + ended.stderr


def read_sorted(table):
    return pq.read_table(table).sort_by("file")


@pytest.mark.parametrize("table, option", [("table/", ""), ("table.parquet", "--normalize")])
def test_a_probe_gives_the_same_rows_on_a_table_as_on_its_images(table, option):
    run(f"infer {MODEL} pets --out {table} {option}", 3)
    if table == "table/":
        Path("pets").rename("elsewhere")
        assert "skipped 1 error row" in run("train probe table/")
        Path("elsewhere").rename("pets")
    else:
        assert "--dataset" in run(f"train probe {table}", 1)
        run(f"train probe {table} --dataset pets --report probe.html")
        assert "<img" in Path("probe.html").read_text()
    of_images = run("infer probe pets --top 2 --out expected.parquet", 3)
    shutil.rmtree("pets")
    of_table = run(f"infer probe {table} --top 2 --out rows.parquet", 3)

    rows, expected = read_sorted("rows.parquet"), read_sorted("expected.parquet")
    assert rows.schema == expected.schema
    assert rows.select(["file", "label", "error"]) == expected.select(["file", "label", "error"])
    np.testing.assert_allclose(rows["confidence"], expected["confidence"], atol=1e-4)
    assert set(rows["label"].to_pylist()) == {*COLORS, None}
    [accuracy] = re.findall("Accuracy.*", of_images)
    assert (accuracy in of_table) == (table == "table/")
    with pytest.warns(dlc.ErrorRowsWarning):
        assert dlc.infer("probe", table).sort_by("file")["label"] == expected["label"]


def test_a_head_is_refused_on_embeddings_that_are_not_its_own():
    Path("pets/red/broken.png").unlink()
    run(f"infer {MODEL} pets --out table/")
    run("train probe table/")
    # This probe stretches its images, whereas the table's model has cropped them.
    run(f"train stretched pets --model {MODEL}")
    assert "dlc train stretched table/" in run("infer stretched table/ --out rows.csv", 1)
    run("infer stretched pets --embeddings --out stretched.parquet")
    run("train second stretched.parquet --dataset pets")
    assert "another name" in run("train stretched stretched.parquet --dataset pets", 1)
    for model in ["stretched", "second"]:
        run(f"infer {model} stretched.parquet --out rows.csv")

    shutil.copytree("embedder", "other")
    write_model("other/model.onnx", "image_embeds", np.ones((3, 16)))
    run("infer other/model.onnx pets --out other.parquet")
    for table in ["other.parquet", "stretched.parquet"]:
        assert "other weights" in run(f"infer probe {table} --out rows.csv", 1)
    assert "differs" in run("train third table/ --model other/model.onnx", 1)

    shutil.copy("pets/red/00.png", "pets/red/copy.png")
    run("infer other/model.onnx pets --out table/ --allow-change model")
    for line in ["infer probe table/ -o rows.csv", "train third table/", "search table/ cat"]:
        assert "mixes the rows of several models" in run(line, 1)


def test_the_labels_cannot_replace_their_table_and_a_damaged_part_gives_none():
    run(f"infer {MODEL} pets --out table/", 3)
    run(f"infer {MODEL} pets --out table.parquet", 3)
    run("train probe table/")
    for options in ["table.parquet -o ./table.parquet", "table -o table/rows.parquet"]:
        assert "would change the table" in run(f"infer probe {options}", 1)
    assert "would change the table" in run("search table/ cat --report table/hits.html", 1)
    assert "true labels" in run("infer probe table -o pets/labels.csv", 2)
    assert "computed with" in run("infer probe table -o table/", 1)
    assert "--metadata does not apply" in run("infer probe table -o rows.csv --metadata", 2)

    shutil.copy("pets/red/00.png", "pets/red/copy.png")
    [part] = Path("table").glob("*.parquet")
    content = bytearray(part.read_bytes())
    content[len(content) * 2 // 3] ^= 1
    part.write_bytes(content)
    assert "truncated or changed" in run("infer probe table -o rows.csv", 1)
    assert not Path("rows.csv").exists()


def test_a_table_that_does_not_represent_its_dataset_is_refused_or_gets_a_warning():
    run(f"infer {MODEL} pets --out table/", 3)
    Path("pets/red/00.png").rename("pets/blue/00.png")
    printed = run("train probe table/ --dataset pets")
    assert "1 row without an image" in printed and "lacks 1 labelled image" in printed
    manifest = json.loads(Path("table/_manifest.json").read_text())
    Path("table/_manifest.json").write_text(json.dumps(manifest | {"complete": False}))
    assert "is incomplete" in run("infer probe table/ -o rows.csv", 1)
    assert "may lack rows" in run("search table/ --like pets/blue/00.png")

    inputs = pa.table({"image": [Path("photos/00.png").read_bytes()], "embedding": [[0.5] * 16]})
    pq.write_table(inputs, "shard.parquet")
    for table in ["kept/", "kept.parquet"]:
        run(f"infer probe shard.parquet --keep embedding --out {table}")
        assert "--keep" in run(f"infer probe {table} -o rows.csv", 1)


def test_evaluate_takes_the_true_labels_of_a_directory():
    run("infer colors.onnx pets --out table/", 3)
    expected = json.loads(command("--json", "evaluate", "table/", "--dataset", "pets"))
    shutil.rmtree("pets")
    assert json.loads(command("--json", "evaluate", "table/")) == expected
    assert 0.5 < expected["accuracy"] < 1


@pytest.mark.parametrize("seed", range(4))
def test_a_search_has_the_order_of_numpy(seed):
    generator = np.random.default_rng(seed)
    like = "pets/red/00.png"
    query = dlc.infer(MODEL, [like])
    # Few distinct vectors give many ties. A power of two changes their length, and no cosine.
    distinct = np.float32([*generator.normal(size=(40, 16)), np.zeros(16)])
    count = 5_000
    choices = generator.integers(len(distinct), size=count)
    vectors = distinct[choices] * np.float32(2.0 ** generator.integers(-9, 9, (count, 1)))
    is_error = generator.random(count) < 0.1
    columns = {
        "file": [f"{number}.jpg" for number in generator.permutation(count)],
        "error": ["broken" if flag else None for flag in is_error],
        "embedding": [[None] * 16 if flag else list(row) for flag, row in zip(is_error, vectors)],
    }
    table = pa.table(columns, schema=query.select(list(columns)).schema)
    # More rows than the metadata says would look like a concatenation.
    table = table.replace_schema_metadata({**table.schema.metadata, b"rows": str(count)})
    Path("parts").mkdir()
    ends = [0, *sorted(generator.integers(count, size=seed * 2)), count]
    for number, (start, end) in enumerate(zip(ends, ends[1:])):
        pq.write_table(table[start:end], f"parts/{number}.parquet", row_group_size=1_500)

    direction = np.float64(query["embedding"][0].as_py())
    lengths = np.linalg.norm(distinct, axis=1).clip(1e-30) * np.linalg.norm(direction)
    cosines = (distinct @ direction / lengths)[choices]
    order = [row for row in np.argsort(-cosines, kind="stable") if not is_error[row]]
    for top in [1, 300, 10 * count]:
        hits = dlc.search("parts", like=like, top=top)
        assert hits["file"].to_pylist() == [columns["file"][row] for row in order[:top]]
        np.testing.assert_allclose(hits["cosine"], cosines[order[:top]], atol=1e-6)


def test_the_page_of_a_search_shows_the_images_that_it_can_find():
    def count_images(line):
        printed = run(f"search {line} --like query.png --report hits.html")
        assert printed.startswith("1.000  blue/02.png\n")
        page = Path("hits.html").read_text()
        assert page.count("<figure") == 10
        return page.count("<img")

    shutil.copy("pets/blue/02.png", "query.png")
    run(f"infer {MODEL} pets --out table/", 3)
    run(f"infer {MODEL} pets --out table.parquet", 3)
    assert [count_images("table/"), count_images("table.parquet")] == [10, 0]
    Path("pets").rename("moved")
    assert [count_images("table/"), count_images("table.parquet --dataset moved")] == [0, 10]
    hits = dlc.search(pq.read_table("table.parquet"), like="query.png", top=3)
    assert dlc.show(hits, "moved").html.count("<img") == 3

    assert "--like IMAGE" in run("search table/ cat", 1)
    # A shell turns a variable that is not set into an empty text.
    assert subprocess.run(["dlc", "search", "table/", ""], capture_output=True).returncode == 2
    assert "moved/red/broken.png" in run("search table/ --like moved/red/broken.png", 1)
    Path("embedder").rename("new")
    assert "--model" in run("search table/ --like query.png", 1)
    assert count_images("table/ --model new/model.onnx") == 0
