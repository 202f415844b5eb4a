"""Daft's native runner, whose threads share one subprocess. test_ray.py has the other runner."""

import io

import daft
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


def test_decoded_images_give_the_rows_of_their_files(case):
    files = [io.BytesIO(), io.BytesIO()]
    for file, mode in zip(files, ["RGB", "LA"]):
        Image.new(mode, (16, 16), "red").save(file, "PNG")
    frame = daft.from_pydict({"bytes": [file.getvalue() for file in files]})
    decoded = daft.functions.decode_image(frame["bytes"], mode=None)
    expected = frame.select(case.predictor.daft(frame["bytes"])).to_pylist()
    assert frame.select(case.predictor.daft(decoded)).to_pylist() == expected
    case.predictor.close()
