"""Each cell of an image column gets its own row, and a bad cell does not affect other rows."""

import io
import os
from pathlib import Path

import cv2
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from conftest import COLORS
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as numpy_strategies
from PIL import Image
from sampling import samples
from tiny_models import write_embedder

import dlc

PATHS = [f"photos/{number:02}.png" for number in range(3)]
# The kinds of usable cells, as functions of a path.
KINDS = {
    "path": str,
    "bytes": lambda path: Path(path).read_bytes(),
    "struct": lambda path: {"bytes": Path(path).read_bytes(), "path": path},
    "pillow": Image.open,
    "array": lambda path: np.asarray(Image.open(path)),
}
BATCHES = [
    list,
    lambda cells: {"id": range(len(cells)), "photo": cells},
    lambda cells: pd.DataFrame({"id": range(len(cells)), "image": pd.Series(cells, dtype=object)}),
]


class Tensor(np.ndarray):
    """Stands in for a tensor of torch, which is recognized by this method."""

    permute = np.ndarray.transpose


class BrokenPath:
    def __fspath__(self):
        raise RuntimeError("no path")


@pytest.fixture
def predictor():
    predictor = dlc.Predictor("colors.onnx")
    yield predictor
    predictor.close()


def unusable_cells():
    """Returns cells that must get an error row, each with a part of that error."""
    content = Path(PATHS[0]).read_bytes()
    closed = Image.new("RGB", (8, 8))
    closed.close()
    return [
        (None, "null"),
        (pd.NA, "null"),
        (float("nan"), "null"),
        (5, "type int"),
        (1 << 70, "type int"),
        ([[1, 2], [3, 4]], "type list"),
        (BrokenPath(), "no path"),
        ({}, "neither"),
        ({"bytes": "text", "path": PATHS[0]}, "type str"),
        ({"bytes": None, "path": 7}, "type int"),
        (np.zeros((8, 8, 3)), "float64"),
        (np.zeros((8, 8, 5), np.uint8), "[8, 8, 5]"),
        (np.zeros((2, 8, 8, 3), np.uint8), "[2, 8, 8, 3]"),
        (np.zeros((1, 8, 3), np.uint8), "first or last"),
        (np.zeros((3, 8, 1), np.uint8).view(Tensor), "first or last"),
        (np.zeros((0, 8), np.uint8), "empty"),
        (np.broadcast_to(np.uint8(0), (60_000, 60_000)), "too large"),
        (Image.new("F", (8, 8)), "mode F"),
        (closed, "closed"),
        (Image.open(io.BufferedReader(io.BytesIO(content[:50]))), ""),
        ("", "empty"),
        ("~\0", "NUL"),
        ("~\ud800", ""),
        ("a" * 10_000, ""),
        ("photos", ""),
        ("labels.txt", ""),
    ]


ODD_TEXTS = st.builds(
    "".join,
    st.lists(st.sampled_from(["~", "\0", "\ud800", "\udcff", "file:", "/", "%", "00", "*", "."])),
)
ODD_ARRAYS = numpy_strategies.arrays(
    st.sampled_from(["u1", "<u2", ">u2", "i8", "f4", "?", "U1"]),
    numpy_strategies.array_shapes(min_dims=0, max_dims=4, min_side=0, max_side=5),
)
ODD_VALUES = st.recursive(
    st.none() | st.integers() | st.floats() | st.binary() | st.dates() | ODD_TEXTS | ODD_ARRAYS,
    lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from(["bytes", "path", 0]), inner),
    max_leaves=3,
)


def check_odd_cells(predict, examples):
    expected = {}

    def try_case(data):
        kind = data.draw(st.sampled_from(sorted(KINDS)))
        make_batch = data.draw(st.sampled_from(BATCHES))
        row = data.draw(st.integers(0, len(PATHS) - 1))
        known = st.sampled_from(range(len(unusable_cells())))
        odd = data.draw(ODD_VALUES | known.map(lambda index: unusable_cells()[index][0]))
        cells = [KINDS[kind](path) for path in PATHS]
        if kind not in expected:
            expected[kind] = predict(cells).to_pylist()
            assert [row["label"] for row in expected[kind]] == COLORS
        cells[row] = odd
        rows = predict(make_batch(cells)).select(list(expected[kind][0])).to_pylist()
        assert (rows[row]["error"] is None) != (rows[row]["label"] is None)
        rows[row] = expected[kind][row]
        assert rows == expected[kind]

    for sample in samples(tests=2, max_examples=examples):
        sample(given(st.data())(try_case))()


def test_one_odd_cell_never_affects_the_other_rows_of_a_predictor(predictor):
    check_odd_cells(predictor, examples=400)


@pytest.mark.filterwarnings("ignore::dlc.ErrorRowsWarning")
def test_one_odd_cell_never_affects_the_other_rows_of_a_job():
    check_odd_cells(lambda batch: dlc.infer("colors.onnx", batch), examples=10)


def test_a_batch_of_one_unusable_cell_gives_a_row_with_its_cause(predictor):
    for cell, cause in unusable_cells():
        rows = predictor([cell])
        assert rows.schema == predictor.schema and cause in rows["error"][0].as_py()


@pytest.mark.parametrize("kind", ["path", "array"])
def test_a_job_names_the_cause_of_each_unusable_cell(kind):
    cells, causes = zip(*reversed(unusable_cells()))
    good = [KINDS[kind](path) for path in PATHS * 4]
    with pytest.warns(dlc.ErrorRowsWarning, match="type int"):
        batches = list(dlc.infer_batches("colors.onnx", [*cells, *good], rows=7))
    rows = pa.Table.from_batches(batches)
    assert rows["label"].to_pylist() == [None] * len(cells) + COLORS * 4
    for error, cause in zip(rows["error"].to_pylist(), causes):
        assert cause in error


def test_a_submitted_job_gets_no_file_that_is_not_an_image(cluster):
    cells = [Path(PATHS[0]).read_bytes(), {"path": "labels.txt"}, np.zeros((8, 8)), PATHS[1]]
    with pytest.warns(dlc.ErrorRowsWarning, match="not an image.*float64"):
        rows = cluster.submit("colors.onnx", cells).to_arrow()
    assert rows["label"].to_pylist() == ["red", None, None, "green"]
    assert "empty" in rows["error"][1].as_py()


def test_only_the_column_of_the_images_may_lose_a_cell_when_it_is_kept(predictor):
    batch = {"path": [PATHS[0], 5], "note": ["a", "b"]}
    with pytest.warns(dlc.ErrorRowsWarning):
        rows = dlc.infer("colors.onnx", batch, keep=["path", "note"])
    assert rows["path"].to_pylist() == [PATHS[0], None]
    batch = {"path": PATHS[:2], "note": ["a", 5]}
    for predict in [predictor, lambda batch: dlc.infer("colors.onnx", batch, keep="note")]:
        with pytest.raises(dlc.InvalidInputError, match="'note'"):
            predict(batch)


def test_odd_cells_do_not_change_which_column_is_read(predictor):
    tie = {"id": ["a", "b"], "path": [PATHS[0], b"no image"]}
    assert predictor(tie)["label"].to_pylist() == ["red", None]
    numbers = {"content": [7], "bytes": [Path(PATHS[0]).read_bytes()]}
    assert predictor(numbers)["content"].to_pylist() == [7]
    with pytest.warns(dlc.ErrorRowsWarning, match="float64"):
        dlc.infer("colors.onnx", {"path": PATHS[:1], "image": [np.zeros((8, 8))]})


def test_invalid_text_in_a_typed_column_costs_one_row(predictor):
    in_arrow = pa.array([b"\xff", PATHS[0].encode()]).view(pa.string())
    for paths in [in_arrow, np.array(["\ud800", PATHS[0]])]:
        assert predictor(paths)["label"].to_pylist() == [None, "red"]
        with pytest.warns(dlc.ErrorRowsWarning):
            assert dlc.infer("colors.onnx", paths)["label"].to_pylist() == [None, "red"]


@pytest.mark.parametrize("dtype", [np.uint8, np.uint16])
def test_gray_and_16_bit_arrays_give_the_rows_of_their_png_files(dtype):
    write_embedder("models/embedder.onnx")
    predictor = dlc.Predictor("models/embedder.onnx")
    color = np.random.default_rng(0).integers(0, np.iinfo(dtype).max, (6, 9, 3), dtype)
    gray = color[..., 0]
    cv2.imwrite("gray.png", gray)
    cv2.imwrite("color.png", color[..., ::-1])
    grays = [gray, gray[..., None], gray[None], gray.astype(gray.dtype.newbyteorder(">"))]
    grays += [array.view(Tensor) for array in grays]
    if dtype == np.uint16:
        grays.append(Image.frombytes("I;16L", (9, 6), gray.tobytes()))
    colors = [color, np.moveaxis(color, 2, 0).view(Tensor)]
    expected = predictor(["gray.png"] * len(grays) + ["color.png"] * len(colors))["embedding"]
    assert predictor(grays + colors)["embedding"].equals(expected)
    assert predictor({"id": [0], "pixels": [gray]})["embedding"][0] == expected[0]
    tensors = pa.FixedShapeTensorArray.from_numpy_ndarray(np.stack([color, color]))
    for rows in [predictor(tensors), dlc.infer("models/embedder.onnx", tensors)]:
        assert rows["embedding"][0].as_py() == pytest.approx(expected[-1].as_py())


def test_an_arrow_tensor_with_permuted_axes_gets_an_error_row(predictor):
    kind = pa.fixed_shape_tensor(pa.uint8(), [3, 8, 6], permutation=[1, 2, 0])
    tensors = pa.ExtensionArray.from_storage(kind, pa.array([[0] * 144], kind.storage_type))
    assert "permuted" in predictor(tensors)["error"][0].as_py()


def test_a_tensor_is_one_image_only_in_the_layout_of_torch(predictor):
    planes = np.zeros((3, 16, 16), np.uint8)
    with pytest.raises(dlc.InvalidInputError, match="several gray images"):
        predictor(planes.T.view(Tensor))
    assert len(predictor(planes.view(Tensor))) == len(predictor([planes.view(Tensor)])) == 1
    for batch in [planes, list(planes.view(Tensor)), {"image": planes.view(Tensor)}]:
        assert predictor(batch)["error"].to_pylist() == [None] * 3


def test_a_file_uri_is_read_in_each_spelling(predictor):
    file = Path(PATHS[0]).rename("ä b#1.png").absolute()
    path = file.as_uri()[len("file://") :]
    not_utf8 = Path(PATHS[1]).rename(os.fsdecode(b"\xff.png")).absolute()
    uris = [f"file://{path}", f"file:{path}", f"file://localhost{path}", f"file://{file}"]
    uris += [not_utf8.as_uri(), f"file:/{path}"]
    expected = ["red"] * 4 + ["green", None]
    structs = pa.array([{"bytes": None, "path": uri} for uri in uris])
    assert predictor(uris)["label"].to_pylist() == expected
    assert predictor(structs)["label"].to_pylist() == expected
    with pytest.warns(dlc.ErrorRowsWarning, match="another machine"):
        assert dlc.infer("colors.onnx", structs)["label"].to_pylist() == expected
