"""Daft's native runner, whose threads share one subprocess. test_ray.py has the other runner."""

import io

import daft
import numpy as np
import psutil
from PIL import Image


def test_the_rows_are_those_of_infer(case, inputs):
    frame = daft.read_parquet(f"{inputs}/*.parquet")
    case.check(frame.select("id", case.predictor.daft(frame["bytes"])).to_arrow())
    children = psutil.Process().children()
    assert sum("predict" in child.cmdline() for child in children) == 1
    case.predictor.close()


def test_no_rows_and_a_column_without_a_type_give_the_same_columns(case):
    for images in [[None, None], []]:
        frame = daft.from_pydict({"bytes": images})
        rows = frame.select(case.predictor.daft(frame["bytes"])).to_arrow()
        assert rows.column_names == case.predictor.schema.names
        assert rows["error"].null_count == 0 and rows.num_rows == len(images)
    case.predictor.close()


def test_a_named_prediction_is_one_column_of_structs(case, inputs):
    frame = daft.read_parquet(f"{inputs}/*.parquet")
    frame = frame.with_column("predicted", case.predictor.daft(frame["bytes"]))
    case.check(frame.select("id", frame["predicted"].unnest()).to_arrow())
    case.predictor.close()


def without_file_metadata(rows):
    """Clears each row's file format, size and hash, which a decoded image does not have."""
    for row in rows:
        if row.get("metadata"):
            row["metadata"].update(format=None, bytes=None, sha256=None)
    return rows


def test_decoded_images_give_the_rows_of_their_files(case):
    files = [io.BytesIO(), io.BytesIO()]
    for file, mode in zip(files, ["RGB", "LA"]):
        Image.new(mode, (16, 16), "red").save(file, "PNG")
    frame = daft.from_pydict({"bytes": [file.getvalue() for file in files]})
    decoded = daft.functions.decode_image(frame["bytes"], mode=None)
    expected = frame.select(case.predictor.daft(frame["bytes"])).to_pylist()
    rows = frame.select(case.predictor.daft(decoded)).to_pylist()
    assert without_file_metadata(rows) == without_file_metadata(expected)
    case.predictor.close()


def test_each_type_of_pixels_gives_the_same_rows_also_through_arrow(cases):
    predictor = cases["embedder"].predictor
    pixels = np.full((1, 6, 3), [9, 90, 200], np.uint8)
    (expected,) = predictor([Image.fromarray(pixels)]).to_pylist()
    kinds = daft.DataType
    # Only an image shows that a single line of pixels has its channels last.
    for array, kind in [
        (pixels, kinds.image("RGB")),
        (pixels, kinds.image("RGB", 1, 6)),
        (pixels.repeat(5, 0), kinds.tensor(kinds.uint8())),
        (pixels.repeat(5, 0), kinds.tensor(kinds.uint8(), (5, 6, 3))),
    ]:
        frame = daft.from_pydict({"bytes": [array, None]})
        frame = frame.select(frame["bytes"].cast(kind))
        in_daft = frame.select(predictor.daft(frame["bytes"])).to_pylist()
        for row, null in [in_daft, predictor(frame.to_arrow()).to_pylist()]:
            np.testing.assert_allclose(row["embedding"], expected["embedding"], atol=1e-6)
            assert "is null" in null["error"]
    predictor.close()
