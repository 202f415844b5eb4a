"""The key `dlc.model` in the metadata of Parquet files, as pyarrow reads it."""

import json
import subprocess
from pathlib import Path

import pyarrow.parquet as pq
from conftest import command
from numbered_images import infer_command, png, write_number_model
from tiny_models import write_detector, write_embedder

import dlc


def record_of(file):
    return json.loads(pq.read_schema(file).metadata[b"dlc.model"])


def run(*options, model):
    subprocess.run(infer_command("images", *options, model=model), check=True)


def add_image(name, number):
    Path("images").mkdir(exist_ok=True)
    Path("images", f"{name}.png").write_bytes(png(number))


def values_by_model(directory):
    """Returns the first value of each embedding, by the directory of the file's recorded model."""
    values = {}
    for part in Path(directory).glob("*.parquet"):
        embeddings = pq.ParquetFile(part).read()["embedding"].to_pylist()
        model = Path(record_of(part)["name"]).parent.name
        values.setdefault(model, set()).update(round(embedding[0]) for embedding in embeddings)
    return values


def test_every_parquet_file_records_the_first_model():
    write_embedder("embedder/model.onnx")
    command("infer", "embedder/model.onnx", "photos", "--out", "rows.parquet")
    record = record_of("rows.parquet")
    assert record["kind"] == "other" and Path(record["name"]).samefile("embedder/model.onnx")
    assert record["revision"] == record["identity"] and len(record["identity"]) == 64

    command("infer", "embedder/model.onnx", "photos", "--also=color=colors.onnx", "--out", "all/")
    assert record_of(min(Path("all").glob("*.parquet"))) == record
    table = dlc.infer("embedder/model.onnx", ["photos/00.png", "photos/01.png"])
    assert json.loads(table.schema.metadata[b"dlc.model"]) == record

    write_detector("fruit/model.onnx")
    alone = dlc.infer("fruit/model.onnx", "photos")
    chain = dlc.infer("fruit/model.onnx", "photos", each_box="embedder/model.onnx")
    alone, chain = (json.loads(rows.schema.metadata[b"dlc.model"]) for rows in [alone, chain])
    assert chain["identity"] == alone["identity"] != record["identity"]


def test_a_copy_of_the_model_has_the_same_identity():
    for number, directory in enumerate(["first", "second"]):
        write_number_model(f"{directory}/number.onnx")
        add_image(number, number + 1)
        run(model=f"{directory}/number.onnx")
    assert values_by_model("table") == {"first": {1}, "second": {2}}
    assert len({record_of(part)["identity"] for part in Path("table").glob("*.parquet")}) == 1


def test_rows_keep_their_model_when_they_are_rewritten_or_merged():
    write_number_model("old/number.onnx")
    write_number_model("new/number.onnx", factor=-1)
    for number in [1, 2, 3]:
        add_image(number, number)
    run(model="old/number.onnx")

    # The writer rewrites the first part without the pruned row.
    Path("images/1.png").unlink()
    add_image(4, 4)
    run("--allow-change", "model", "--prune", model="new/number.onnx")
    assert values_by_model("table") == {"old": {2, 3}, "new": {-4}}

    # Each run adds a small part, and a table of one node has at most ten of them.
    for number in range(5, 15):
        add_image(number, number)
        run(model="new/number.onnx")
    assert len(list(Path("table").glob("*.parquet"))) <= 10
    values = values_by_model("table")
    assert 3 in values["old"] and all(value > 0 for value in values["old"])
    assert all(value < 0 for value in values["new"])
    assert sorted(map(abs, values["old"] | values["new"])) == list(range(2, 15))


def test_results_records_no_model_for_a_table_that_mixes_models(node):
    write_number_model("old/number.onnx")
    write_number_model("new/number.onnx", factor=-1)
    for number, model in enumerate(["old/number.onnx", "new/number.onnx"]):
        Path(f"photos/new{number}.png").write_bytes(png(number))
        options = {"model": model, "node": node, "out": "tables/rows/"}
        words = infer_command("photos", "--allow-change", "model", **options)
        job = json.loads(subprocess.run(words, check=True, stdout=subprocess.PIPE).stdout)["job"]
        command("--node", node, "results", str(job), f"{number}.parquet")
    assert Path(record_of("0.parquet")["name"]).samefile("old/number.onnx")
    assert b"dlc.model" not in pq.read_schema("1.parquet").metadata
