"""Ray Data, and Daft on Ray, on two nodes with one CPU each. The second advertises two GPUs."""

import json
import pickle
import subprocess
import sys

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import ray
import workers
from PIL import Image
from ray.cluster_utils import Cluster


@pytest.fixture(scope="module", autouse=True)
def cluster():
    cluster = Cluster()
    cluster.add_node(num_cpus=1, include_dashboard=False)
    cluster.add_node(num_cpus=1, num_gpus=2)
    ray.init(cluster.address)
    yield cluster
    ray.shutdown()
    cluster.shutdown()


def collect(dataset):
    return pa.concat_tables(dataset.iter_batches(batch_size=None, batch_format="pyarrow"))


def read(inputs):
    return ray.data.read_parquet(inputs).repartition(8)


def test_the_rows_are_those_of_infer(case, inputs):
    rows = ray.data.read_parquet(inputs).map_batches(case.predictor, batch_format="pyarrow")
    case.check(collect(rows))


def test_other_formats_and_empty_blocks_work_too(cases, inputs):
    case = cases["classifier"]
    for batch_format in ["numpy", "pandas"]:
        rows = read(inputs).map_batches(case.predictor, batch_format=batch_format, batch_size=7)
        case.check(collect(rows))
    decoded = ray.data.from_items([{"bytes": np.full((9, 9, 3), [0, 0, 255], np.uint8)}] * 2)
    rows = decoded.map_batches(case.predictor, batch_format="pyarrow")
    assert collect(rows)["label"].to_pylist() == ["2", "2"]
    nothing = read(inputs).filter(lambda _: False)
    assert nothing.map_batches(case.predictor, batch_format="pyarrow").count() == 0


def test_a_gray_image_among_color_images_gets_the_row_of_its_file(cases, tmp_path):
    predictor = cases["embedder"].predictor
    for number, mode in enumerate(["RGB", "L", "RGBA"]):
        Image.new("RGB", (12, 9), "orange").convert(mode).save(tmp_path / f"{number}.png")
    images = ray.data.read_images(str(tmp_path), include_paths=True).sort("path")
    images = images.rename_columns({"image": "bytes"}).repartition(1)
    for batch_format in ["pyarrow", "numpy", "pandas"]:
        rows = collect(images.map_batches(predictor, batch_format=batch_format))
        expected = predictor({"bytes": rows["path"]})
        assert rows["error"].null_count == 3
        np.testing.assert_allclose(rows["embedding"].to_pylist(), expected["embedding"].to_pylist())
    predictor.close()


def test_a_worker_maps_the_weights_and_loads_them_once(large_predictor, inputs):
    def observe(batch):
        large_predictor(batch)
        address = large_predictor._package.address
        regions = psutil.Process().memory_maps(grouped=False)
        starts = {int(region.addr.split("-")[0], 16): region.path for region in regions}
        path = starts[max(start for start in starts if start <= address)]
        node = ray.get_runtime_context().get_node_id()
        return pa.Table.from_pylist([{**workers.describe_subprocess(), "path": path, "node": node}])

    rows = collect(read(inputs).map_batches(observe, batch_format="pyarrow")).to_pylist()
    workers.check_loaded_once(rows)
    assert all("plasma" in row["path"] for row in rows) and len({row["node"] for row in rows}) == 2
    assert {row["settings"] for row in rows} == {json.dumps(["1", "cpu", ""])}


def test_a_task_sees_only_its_gpu(cases):
    @ray.remote(num_gpus=1)
    def observe(predictor):
        predictor([b""])
        return workers.describe_subprocess()["settings"], ray.get_gpu_ids()

    settings, (gpu,) = ray.get(observe.remote(cases["embedder"].predictor))
    assert json.loads(settings) == ["1", "unset", str(gpu)]


def test_a_job_survives_a_killed_worker(cases, inputs, tmp_path):
    predictor = cases["detector"].predictor

    def predict(batch):
        rows = predictor(batch)
        workers.die_once(tmp_path / "killed")
        return rows

    rows = read(inputs).map_batches(predict, batch_format="pyarrow")
    cases["detector"].check(
        workers.run_and_check_orphans(lambda: collect(rows), tmp_path / "killed")
    )


def test_daft_on_ray_sends_no_weights_with_its_tasks(cluster, large_predictor, inputs, tmp_path):
    """Runs in a subprocess, because a process can choose Daft's runner only once."""
    code = """
import pickle, sys, daft, pyarrow.parquet, ray.cloudpickle
address, inputs, output = sys.argv[1:]
daft.set_runner_ray(address)
frame = daft.read_parquet(inputs + "/*.parquet")
rows = pickle.load(sys.stdin.buffer).daft(frame["bytes"])
assert len(ray.cloudpickle.dumps(rows)) < 100_000
pyarrow.parquet.write_table(frame.select("id", rows).to_arrow(), output)"""
    driver = [sys.executable, "-c", code, cluster.address, inputs, tmp_path / "rows.parquet"]
    subprocess.run(driver, input=pickle.dumps(large_predictor), check=True, timeout=180)
    rows = pq.read_table(tmp_path / "rows.parquet").sort_by("id")
    expected = large_predictor(pq.read_table(inputs).sort_by("id"))
    assert rows["label"].to_pylist() == expected["label"].to_pylist()
