"""Daft's native runner, whose threads share one subprocess. test_ray.py has the other runner."""

import daft
import psutil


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
