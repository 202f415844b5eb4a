"""Spark with two executors of one core, each in a JVM of its own."""

import json

import pyarrow as pa
import pytest
import workers
from pyspark.sql import SparkSession

SETTINGS = {
    "spark.ui.enabled": "false",
    "spark.sql.execution.arrow.maxRecordsPerBatch": 16,
    "spark.driver.host": "127.0.0.1",
}


@pytest.fixture(scope="module")
def frame(inputs, tmp_path_factory):
    builder = SparkSession.builder.master("local-cluster[2,1,1024]").config(map=SETTINGS)
    warehouse = tmp_path_factory.mktemp("warehouse")
    with builder.config("spark.sql.warehouse.dir", str(warehouse)).getOrCreate() as session:
        yield session.read.parquet(inputs).repartition(6)


def test_the_rows_are_those_of_infer(case, frame):
    schema = case.predictor.spark_schema(frame.schema)
    case.check(frame.mapInArrow(case.predictor.batches, schema).toArrow())
    assert frame.filter("id < 0").mapInArrow(case.predictor.batches, schema).collect() == []


def test_other_columns_keep_their_types(cases, frame):
    predictor = cases["embedder"].predictor
    others = ["'a' AS Error", "timestamp '2026-01-02 03:04:05' AS time", "map('k', array(id)) AS m"]
    frame = frame.filter("id = 5").selectExpr(*others, "bytes")
    (row,) = frame.mapInArrow(predictor.batches, predictor.spark_schema(frame.schema)).collect()
    assert row[:3] == frame.first()[:3] and row.input_Error == "a" and len(row.embedding) == 16


def test_the_weights_are_broadcast_and_loaded_once(large_predictor, frame):
    def observe(batches):
        from pyspark.core.broadcast import _broadcastRegistry

        list(large_predictor.batches(batches))
        row = {**workers.describe_subprocess(), "broadcasts": len(_broadcastRegistry)}
        yield pa.RecordBatch.from_pylist([row])

    schema = "worker long, subprocess long, settings string, broadcasts long"
    rows = frame.mapInArrow(observe, schema).toArrow().to_pylist()
    workers.check_loaded_once(rows)
    assert {(row["settings"], row["broadcasts"]) for row in rows} == {
        (json.dumps(["1", "cpu", ""]), 1)
    }


def test_a_job_survives_a_killed_worker(cases, frame, tmp_path):
    predictor = cases["detector"].predictor

    def predict(batches):
        for rows in predictor.batches(batches):
            workers.die_once(tmp_path / "killed")
            yield rows

    rows = frame.mapInArrow(predict, predictor.spark_schema(frame.schema))
    cases["detector"].check(workers.run_and_check_orphans(rows.toArrow, tmp_path / "killed"))
