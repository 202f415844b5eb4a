"""`dlc.infer` on a private node, with each kind of input."""

import os
import re
import shutil
import sys
import tarfile
import warnings
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import COLORS
from PIL import Image
from tiny_models import write_detector, write_embedder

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


@pytest.mark.parametrize(
    "index",
    [
        pd.Index([4, 0, 3, 3, 1]),
        pd.RangeIndex(10, 0, -2),
        pd.Index(list("edcba"), name="label"),
        pd.MultiIndex.from_arrays([NUMBERS, pd.date_range("2026", periods=5, tz="UTC")]),
    ],
)
def test_the_rows_have_the_index_of_their_frame(index):
    frame = pd.DataFrame({"file": PATHS, "label": NUMBERS}, index)
    rows = dlc.infer("colors.onnx", frame, keep=["file", "label"], limit=4).to_pandas()
    assert rows.index.equals(index[:4]) and rows.index.names == index.names
    assert list(rows)[-2:] == ["input_file", "input_label"] and list(rows["label"]) == LABELS[:4]
    batches = dlc.infer_batches("colors.onnx", frame["file"], rows=2)
    assert pd.concat(it.to_pandas() for it in batches).index.equals(index)


def test_pixels_in_memory_give_the_rows_of_their_files():
    write_detector("models/detector.onnx")
    pixels = np.random.default_rng(0).integers(150, 256, (6, 9, 3), np.uint8)
    turned = Image.Exif()
    turned[0x0112] = 6
    paths = []
    for mode in ["RGB", "RGBA", "L", "P", "CMYK", "1"]:
        paths.append(f"{mode}.{'tif' if mode == 'CMYK' else 'png'}")
        Image.fromarray(pixels).convert(mode).save(paths[-1], exif=turned, compression="tiff_lzw")

    def measure(inputs):
        rows = dlc.infer("models/detector.onnx", inputs).to_pylist()
        return [[row["width"], row["height"], row["boxes"][0]["confidence"]] for row in rows]

    expected = measure(paths)
    opened = [Image.open(path) for path in paths]
    for images in [opened, pd.DataFrame({"id": paths, "photo": [it.copy() for it in opened]})]:
        # A file is turned after it has been resized, which rounds differently.
        np.testing.assert_allclose(measure(images), expected, atol=1e-3)
    changed = Image.open(PATHS[0])
    changed.paste("blue", (0, 0, 16, 16))
    assert dlc.infer("colors.onnx", changed)["label"].to_pylist() == ["blue"]


def test_a_list_of_directories_or_shards_is_one_dataset():
    for directory in ["a [1]/x,y", "a [1]/{z}", "b", "left out"]:
        Path(directory).mkdir(parents=True)
        shutil.copy(PATHS[0], directory)
        with tarfile.open(f"{directory}.tar", "w") as shard:
            shard.add(PATHS[0], "0.png")
    chosen = ["a [1]/x,y", "a [1]/{z}", "b"]
    files = dlc.infer("colors.onnx", list(map(Path, chosen)))["file"].to_pylist()
    assert files == [f"{directory}/07.png" for directory in chosen]
    assert dlc.infer("colors.onnx", chosen[:2], out="rows").rows == 2
    with pytest.warns(dlc.ErrorRowsWarning, match="gone.tar"):
        table = dlc.infer("colors.onnx", [f"{name}.tar" for name in [*chosen, "gone"]])
    assert table.drop_columns("error").drop_null()["file"].to_pylist() == [
        f"{name}.tar/0.png" for name in chosen
    ]


def test_embeddings_have_a_fixed_size_also_after_an_error():
    write_embedder("models/embedder.onnx")
    with pytest.warns(dlc.ErrorRowsWarning):
        table = dlc.infer("models/embedder.onnx", [None, *PATHS])
    assert table["embedding"].type == pa.list_(pa.float32(), 16)
    assert np.stack(table.to_pandas()["embedding"]).shape == (6, 16)


def test_a_failure_after_the_job_loses_no_rows(capsys):
    with warnings.catch_warnings(), pytest.raises(dlc.ErrorRowsWarning):
        warnings.simplefilter("error")
        dlc.infer("colors.onnx", [None, *PATHS])
    saved = Path(re.search("saved in (.*)", capsys.readouterr().err)[1])
    assert pq.read_table(saved)["label"].to_pylist() == [None, *LABELS]
    shutil.rmtree(saved.parent)
    with pytest.raises(dlc.InvalidInputError, match="`rows`"):
        next(dlc.infer_batches("no model", "photos", rows=0))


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
def test_a_null_gets_an_error_row_in_its_place(cell, capsys):
    cell = cell() if callable(cell) else cell
    with pytest.warns(dlc.ErrorRowsWarning):
        table = dlc.infer("colors.onnx", [cell, None, cell])
    assert table["label"].to_pylist() == [LABELS[0], None, LABELS[0]]
    # The job gets an empty file in place of a null among images.
    assert "the file is empty" not in capsys.readouterr().err


def test_out_may_be_a_single_file():
    assert dlc.infer("colors.onnx", "photos", out="rows.parquet", limit=3).rows == 3
    assert Path("rows.parquet").is_file()
    assert pq.read_table("rows.parquet")["label"].to_pylist() == COLORS
    dlc.infer("colors.onnx", [Path(path).read_bytes() for path in PATHS], out=Path("rows.csv"))
    assert pd.read_csv("rows.csv")["label"].to_list() == LABELS
    with pytest.raises(dlc.InvalidInputError, match="write_parquet"):
        dlc.Cluster().submit("colors.onnx", "photos", out="rows.parquet")
    with pytest.raises(dlc.InvalidInputError, match="which encoded images lack"):
        dlc.Cluster().submit("colors.onnx", [Path(PATHS[0]).read_bytes()], out="table/")
    with pytest.raises(dlc.InvalidInputError, match="cannot write the format of rows.tsv"):
        dlc.infer("colors.onnx", "photos", out="rows.tsv")


def test_a_dataset_of_torchvision_is_refused_before_it_is_loaded(monkeypatch):
    class ImageFolder:
        def __len__(self):
            return 1_000_000

        def __getitem__(self, index):
            assert index == 0
            return Image.new("RGB", (16, 16)), 0

    # These tests run without torch.
    monkeypatch.setitem(sys.modules, "torch.utils.data", SimpleNamespace(Dataset=ImageFolder))
    with pytest.raises(dlc.InvalidInputError, match="the `root` of an `ImageFolder`"):
        dlc.infer("colors.onnx", ImageFolder())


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
        ("colors.onnx", {"a": [b""], "b": [b""]}, {}, dlc.InvalidInputError, "`column`"),
        ("colors.onnx", {"image": ["a"], "mask": [b""]}, {}, dlc.InvalidInputError, "`column`"),
        ("colors.onnx", np.arange(2), {}, dlc.InvalidInputError, "no paths or images"),
        ("colors.onnx", np.zeros((2, 8, 8, 3)), {}, dlc.InvalidInputError, "uint8"),
        ("colors.onnx", ["photos", "fotos"], {}, dlc.InvalidInputError, "only existing"),
        ("colors.onnx", ["0.tar", "1.tar", PATHS[0]], {}, dlc.InvalidInputError, "only existing"),
        ("colors.onnx", ["s3://a/0.tar", "s3://b/0.tar"], {}, dlc.InvalidInputError, "one bucket"),
        ("colors.onnx", ["photos/*.png"], {}, dlc.InvalidInputError, "globs"),
        (object(), "photos", {}, TypeError, "from_torch"),
        ("colors.onnx", pl.LazyFrame({"a": PATHS}), {}, dlc.InvalidInputError, "collect"),
        ("colors.onnx", {"a": PATHS}, {"keep": "id"}, dlc.InvalidInputError, "'id'"),
    ],
)
def test_errors_have_types_and_name_the_cause(model, inputs, options, error, text):
    with pytest.raises(error, match=text):
        dlc.infer(model, inputs, **options)
