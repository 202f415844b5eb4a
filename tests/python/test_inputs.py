"""`dlc.infer` on a private node, with each kind of input."""

import os
from pathlib import Path

import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import COLORS

import dlc

# Neither sorted nor distinct.
NUMBERS = [7, 2, 2, 9, 0]
PATHS = [f"photos/{number:02}.png" for number in NUMBERS]
LABELS = [COLORS[number % 3] for number in NUMBERS]
TABLES = [pa.table, pd.DataFrame, pl.DataFrame]


def test_a_directory_gives_a_row_per_image():
    table = dlc.infer("colors.onnx", Path("photos"), top=2, batch_size=5)
    assert table["file"].to_pylist() == sorted(os.listdir("photos"))
    assert table["label"].to_pylist() == COLORS * 4
    assert len(table["top"][0]) == 2


@pytest.mark.parametrize("convert", [list, pa.array, pd.Series, lambda paths: map(Path, paths)])
def test_the_rows_of_a_list_keep_its_order_and_spelling(convert):
    table = dlc.infer("colors.onnx", convert(PATHS))
    assert table["file"].to_pylist() == PATHS
    assert table["label"].to_pylist() == LABELS


@pytest.mark.parametrize("make_table", TABLES)
@pytest.mark.parametrize("make_cell", [str, lambda path: Path(path).read_bytes()])
def test_a_table_has_paths_or_encoded_images(make_table, make_cell):
    inputs = make_table({"id": NUMBERS, "image": [make_cell(path) for path in PATHS]})
    table = dlc.infer("colors.onnx", inputs, keep="id")
    assert table.select(["id", "label"]).to_pydict() == {"id": NUMBERS, "label": LABELS}


def test_kept_columns_have_their_own_types():
    waits = pd.to_timedelta(NUMBERS, unit="s")
    frame = pd.DataFrame({"path": PATHS, "wait": waits, "junk": [1, "a", {}, 2.0, None]})
    table = dlc.infer("colors.onnx", frame.rename_axis("row"), keep=["row", "wait"])
    assert table["wait"].to_pylist() == list(waits) and table["row"].to_pylist() == [0, 1, 2, 3, 4]
    dlc.infer("colors.onnx", frame, keep="wait", out="rows")
    assert sorted(pd.read_parquet("rows")["wait"]) == sorted(waits)


def test_a_limit_takes_the_first_inputs_and_is_refused_for_parts():
    table = dlc.infer("colors.onnx", {"id": NUMBERS, "image": PATHS}, keep="id", limit=2)
    assert table["id"].to_pylist() == NUMBERS[:2]
    with pytest.raises(dlc.InvalidInputError, match="--limit cannot be used"):
        dlc.infer("colors.onnx", "photos", limit=2, out="rows")


def test_the_name_of_a_file_cannot_pass_for_a_message():
    name = 'a\n{"error": b\n{"progress": 1}\n.png'
    with pytest.warns(dlc.ErrorRowsWarning):
        table = dlc.infer("colors.onnx", [PATHS[0], name], progress=True)
    assert table["file"].to_pylist() == [PATHS[0], name]


def test_batches_have_the_kept_columns_of_their_rows():
    images = [{"bytes": Path(path).read_bytes(), "path": None} for path in PATHS]
    inputs = pa.table({"id": NUMBERS, "image": images})
    batches = list(dlc.infer_batches("colors.onnx", inputs, rows=2, keep=["id"]))
    assert [batch["id"].to_pylist() for batch in batches] == [[7, 2], [2, 9], [0]]


def test_what_has_no_result_raises_a_warning_at_the_callers_line():
    Path("photos/broken.png").write_bytes(b"\x89PNG\r\n\x1a\n")
    Path("photos/notes.txt").write_text("no image")
    with pytest.warns(dlc.DlcWarning) as caught:
        table = dlc.infer("colors.onnx", "photos")
    assert [it.category for it in caught] == [dlc.ErrorRowsWarning, dlc.SkippedFilesWarning]
    assert "broken.png" in str(caught[0].message) and "notes.txt" in str(caught[1].message)
    assert caught[0].filename == __file__
    assert table["error"].null_count == 12 and table.num_rows == 13


@pytest.mark.parametrize("cell", [PATHS[0], lambda: Path(PATHS[0]).read_bytes()])
def test_a_null_gets_an_error_row_in_its_place(cell):
    cell = cell() if callable(cell) else cell
    with pytest.warns(dlc.ErrorRowsWarning):
        table = dlc.infer("colors.onnx", [cell, None, cell])
    assert table["label"].to_pylist() == [LABELS[0], None, LABELS[0]]


def test_a_second_run_computes_only_new_inputs():
    assert dlc.infer("colors.onnx", PATHS[:2], out=Path("rows")).computed == 2
    summary = dlc.infer("colors.onnx", [*PATHS[:2], PATHS[3]], out="rows")
    assert (summary.rows, summary.computed) == (3, 1)
    assert pq.read_table("rows").num_rows == 3


@pytest.mark.parametrize(
    "model, inputs, options, error, text",
    [
        ("colours", "photos", {}, dlc.NotFoundError, "colours"),
        ("colors.onnx", "fotos/", {}, dlc.InvalidInputError, "fotos"),
        ("colors.onnx", [], {}, dlc.InvalidInputError, "empty"),
        ("colors.onnx", 7, {}, dlc.InvalidInputError, "list or a table"),
        ("colors.onnx", "photos", {"top": 0}, dlc.InvalidInputError, "--top"),
        ("colors.onnx", "photos", {"topk": 1}, TypeError, "topk"),
        ("colors.onnx", "photos", {"out": "a.parquet"}, dlc.InvalidInputError, "directory"),
        ("colors.onnx", {"a": [b""], "b": [b""]}, {}, dlc.InvalidInputError, "`column`"),
        ("colors.onnx", {"image": ["a"], "mask": [b""]}, {}, dlc.InvalidInputError, "`column`"),
        ("colors.onnx", [b"", "a.png"], {}, dlc.InvalidInputError, "bytes and str"),
        ("colors.onnx", b"PNG", {}, dlc.InvalidInputError, "list of int"),
        ("colors.onnx", pl.LazyFrame({"a": PATHS}), {}, dlc.InvalidInputError, "collect"),
        ("colors.onnx", {"a": PATHS}, {"keep": "id"}, dlc.InvalidInputError, "'id'"),
    ],
)
def test_errors_have_types_and_name_the_cause(model, inputs, options, error, text):
    with pytest.raises(error, match=text):
        dlc.infer(model, inputs, **options)
