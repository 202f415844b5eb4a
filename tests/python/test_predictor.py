"""`dlc.Predictor` without an engine, and with what engines do to a function."""

import contextlib
import io
import multiprocessing
import os
import pickle
import shutil
import signal
import subprocess
import sys
import threading
from collections import UserDict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import onnx
import pandas as pd
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import COLORS, children_with, is_alive, require_file, wait_until
from PIL import Image
from tiny_models import write_detector, write_embedder

import dlc

PATHS = [f"photos/{number:02}.png" for number in range(12)]
LABELS = COLORS * 4


@pytest.fixture
def predictor():
    predictor = dlc.Predictor("colors.onnx")
    yield predictor
    predictor.close()


def labels(predictor, batch=PATHS):
    return predictor(batch)["label"].to_pylist()


def subprocesses(parent=None):
    return children_with("predict", parent)


@pytest.mark.parametrize(
    "model, options",
    [
        ("colors.onnx", {"top": 2, "embeddings": True}),
        ("colors.onnx", {"task": "multi-label", "threshold": 0.6}),
        ("colors.onnx", {"task": "raw"}),
        ("models/embedder.onnx", {"normalize": True, "full_decode": True}),
        ("boxes/detector.onnx", {"threshold": 0.85}),
    ],
)
def test_the_rows_are_those_of_infer(model, options):
    write_embedder("models/embedder.onnx")
    write_detector("boxes/detector.onnx")
    images = [b"sliced off", None, b"no image", *(Path(path).read_bytes() for path in PATHS)]
    inputs = pa.table({"Error": range(len(images)), "bytes": images}).slice(1)
    pq.write_table(inputs, "inputs.parquet")
    with pytest.warns(dlc.ErrorRowsWarning):
        expected = dlc.infer(model, "inputs.parquet", keep="Error", **options)
    predictor = dlc.Predictor(model, **options)
    rows = predictor(inputs)
    assert rows.column_names == ["input_Error", *predictor.schema.names]
    expected = expected.drop_columns("file")
    assert rows.select(expected.column_names).equals(expected)
    assert rows["error"].null_count == len(PATHS)
    assert predictor(images).schema == predictor([]).schema == predictor.schema
    for count in [0, 1, 2]:
        assert predictor(inputs.slice(0, count)).schema == rows.schema
    if "embedding" in rows.column_names:
        assert np.stack(rows.to_pandas()["embedding"]).shape[0] == rows.num_rows


def test_a_built_in_model_and_a_published_one_need_no_node_afterwards(node, monkeypatch):
    digit = require_file("data/samples/lenet0.png", "make data")
    assert labels(dlc.Predictor("lenet"), [digit]) == ["7"]
    dlc.connect(node).submit("colors.onnx", "./photos")
    monkeypatch.setenv("DLC_NODE", node)
    published = dlc.Predictor("colors")
    monkeypatch.setenv("DLC_NODE", "127.0.0.1:1")
    assert labels(published) == labels(dlc.Predictor("colors.onnx")) == LABELS


def test_it_takes_each_kind_of_batch(predictor):
    contents = [Path(path).read_bytes() for path in PATHS]
    for batch in [
        pa.record_batch({"id": range(12), "path": PATHS}),
        pa.chunked_array([contents[:5], contents[5:]], pa.large_binary()),
        pa.array(contents, pa.binary_view()),
        {"id": np.arange(12), "bytes": np.array(contents, object)},
        UserDict(id=range(12), photo=[Image.open(io.BytesIO(content)) for content in contents]),
        [{"bytes": None, "path": path} for path in PATHS],
        [f"file://{Path(path).absolute()}" for path in PATHS],
        [np.asarray(Image.open(path)) for path in PATHS],
    ]:
        assert labels(predictor, batch) == LABELS
    assert labels(predictor, PATHS * 100) == LABELS * 100
    frame = pd.DataFrame({"path": PATHS, "label": LABELS}).sample(frac=1, random_state=0)
    rows = dlc.Predictor("colors.onnx", "path", keep=["path", "label"])(frame).to_pandas()
    assert list(rows)[:2] == ["path", "input_label"] and rows["label"].equals(frame["label"])


def test_other_arrays_stay_as_they_are_and_nulls_do_not_change_the_column(predictor):
    others = {"mask": np.ones((1, 2, 2), np.uint8), "truth": np.ones((1, 2, 4))}
    rows = dlc.Predictor("colors.onnx", "path")({"path": PATHS[:1], **others})
    assert all(rows[name].to_pylist() == values.tolist() for name, values in others.items())
    frame = pd.DataFrame({"path": PATHS, "bytes": None, "truth": list(np.ones((12, 2, 4)))})
    for batch in [frame, frame[:0], {"path": [], "bytes": [], "truth": []}]:
        assert predictor(batch).column_names == ["path", "truth", *predictor.schema.names]
    assert labels(predictor, [Image.new("RGB", (0, 0)), Image.open(PATHS[0])]) == [None, "red"]


def test_a_path_that_cannot_be_read_costs_one_row(predictor):
    os.mkfifo("pipe.png")
    assert labels(predictor) == LABELS
    os.chdir("photos")
    paths = ["gone.png", "../pipe.png", ".", "a\0b", "s3://photos/a.png", None, "01.png"]
    *errors, last = predictor(paths).to_pylist()
    assert all(row["error"] for row in errors) and last["label"] == "green"


def test_mistakes_are_reported_before_any_worker_starts(predictor):
    Path("broken.onnx").write_bytes(b"no model")
    for model, options, error in [
        ("broken.onnx", {}, dlc.InvalidInputError),
        ("colours", {}, dlc.NotFoundError),
        ("colors.onnx", {"normalize": True}, dlc.InvalidInputError),
        ("colors.onnx", {"weight": 2}, TypeError),
    ]:
        with pytest.raises(error):
            dlc.Predictor(model, **options)
    twice = pa.table([PATHS] * 3, names=["path", "a", "a"])
    for batch in ["photos", pa.array([1, 2]), {"a": PATHS, "b": PATHS}, twice]:
        with pytest.raises(dlc.InvalidInputError):
            predictor(batch)
    assert not subprocesses()


def test_a_copy_needs_neither_a_home_nor_the_model(predictor):
    shutil.rmtree("HOME")
    Path("colors.onnx").unlink()
    code = f"import pickle, sys; print(*pickle.load(sys.stdin.buffer)({PATHS})['label'])"
    worker = [sys.executable, "-W", "error", "-c", code]
    ended = subprocess.run(worker, input=pickle.dumps(predictor), env={}, capture_output=True)
    assert ended.stdout.decode().split() == LABELS and not ended.stderr


def test_copies_and_threads_share_one_subprocess_which_forks_leave_alone(predictor):
    with ThreadPoolExecutor(4) as threads:
        copies = (pickle.loads(pickle.dumps(predictor)) for _ in range(12))
        batches = ([path] * 30 for path in PATHS)
        assert list(threads.map(labels, copies, batches)) == [[label] * 30 for label in LABELS]
    (first,) = subprocesses()
    with multiprocessing.get_context("fork").Pool(2) as forks:
        assert forks.map(labels, [predictor] * 4) == [LABELS] * 4
    assert labels(predictor) == LABELS and subprocesses() == [first]


def test_the_subprocess_ends_with_its_predictor():
    predictor = dlc.Predictor("colors.onnx")
    assert labels(predictor) == LABELS
    (child,) = subprocesses()
    family = [child, *child.children()]
    del predictor
    assert not any(process.is_running() for process in family)


def test_nothing_outlives_a_killed_parent_even_if_its_fork_does():
    code = f"""
import os, sys, dlc
predictor = dlc.Predictor("colors.onnx")
predictor({PATHS})
if os.fork():
    print(flush=True)
sys.stdin.read()"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", code], **pipes) as parent:
        parent.stdout.readline()
        (child,) = subprocesses(parent.pid)
        family = [child, *child.children()]
        parent.kill()
        wait_until(lambda: not any(map(is_alive, family)))


def test_a_killed_runner_is_replaced(predictor):
    assert labels(predictor) == LABELS
    (child,) = subprocesses()
    child.children()[0].kill()
    assert labels(predictor) == LABELS and subprocesses() == [child]


def test_a_runner_that_fails_without_exiting_is_replaced(predictor):
    assert labels(predictor) == LABELS
    (child,) = subprocesses()
    runner = child.children()[0]
    # The runner can no longer create the timer that limits a batch.
    runner.rlimit(psutil.RLIMIT_SIGPENDING, (0, 0))
    assert labels(predictor) == LABELS and not is_alive(runner)


def test_an_image_that_crashes_every_decoder_costs_one_row(predictor):
    """Simulates a decoder's crash by killing whichever process holds the large image."""
    Image.new("RGB", (7000, 7000)).save("large.png", compress_level=1)
    assert labels(predictor) == LABELS
    with ThreadPoolExecutor(1) as thread:
        call = thread.submit(predictor, [PATHS[0], "large.png", PATHS[1]])
        while not call.done():
            for process in psutil.Process().children(recursive=True):
                with contextlib.suppress(psutil.NoSuchProcess):
                    # Until a new child has started its program, it shares the memory of its parent.
                    if process.exe() == psutil.Process().exe():
                        continue
                    memory = process.memory_info()
                    if memory.rss - memory.shared > 90 << 20:
                        process.send_signal(signal.SIGABRT)
    first, crashed, last = call.result().to_pylist()
    assert (first["label"], last["label"]) == ("red", "green") and crashed["error"]


def test_an_interrupted_call_does_not_shift_the_next_rows(predictor):
    assert labels(predictor) == LABELS
    (child,) = subprocesses()
    child.suspend()
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    main = threading.main_thread().ident

    def interrupt_once_it_waits():
        wait_until(lambda: sys._current_frames()[main].f_code.co_name == "_receive")
        signal.pthread_kill(main, signal.SIGINT)

    with ThreadPoolExecutor(1) as thread, pytest.raises(KeyboardInterrupt):
        thread.submit(interrupt_once_it_waits)
        predictor(PATHS[:1])
    signal.signal(signal.SIGINT, previous)
    assert labels(predictor, PATHS[1:]) == LABELS[1:] and not is_alive(child)


def test_it_keeps_to_the_assigned_cores(predictor, monkeypatch):
    def count_threads():
        assert labels(predictor) == LABELS
        (child,) = subprocesses()
        names = Path(f"/proc/{child.pid}/task").glob("*/comm")
        return sum(name.read_text().startswith("compute-") for name in names)

    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    # A thread sets its name when it first runs, and another may have done all the work by then.
    wait_until(lambda: count_threads() >= min(2, len(os.sched_getaffinity(0))))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    assert count_threads() == 1


def test_a_device_that_is_missing_fails_the_call(predictor, monkeypatch):
    monkeypatch.setenv("DLC_DEVICE", "cuda:99")
    with pytest.raises(dlc.DlcError, match="cannot use CUDA"):
        predictor(PATHS)


def test_a_uri_that_names_two_files_gets_the_label_of_neither():
    Path("photos/00.png").rename("a b.png")
    uris = [Path("a b.png").absolute().as_uri()]
    predictor = dlc.Predictor("colors.onnx")
    assert predictor(uris)["label"].to_pylist() == ["red"]
    Path("photos/01.png").rename("a%20b.png")
    assert "two files" in predictor(uris)["error"][0].as_py()


def test_two_gray_tensors_are_not_one_image_with_alpha(predictor):
    class Tensor(np.ndarray):
        permute = np.ndarray.transpose

    assert len(predictor(np.zeros((2, 16, 16), np.uint8).view(Tensor))) == 2
    assert predictor([np.zeros((16, 16, 2), np.uint8)])["error"].to_pylist() == [None]


def test_a_row_does_not_depend_on_the_other_images_of_its_batch():
    text = """<ir_version: 8, opset_import: ["" : 17]>
    mixing (float[4, 3, 8, 8] x) => (float[4, 192] y) {
        values = Flatten(x)
        largest = ReduceMax(values)
        y = Sub(values, largest)
    }"""
    onnx.save(onnx.parser.parse_model(text), "mixing.onnx")
    images = [Image.new("L", (8, 8), level) for level in range(0, 240, 10)]
    rows = dlc.Predictor("mixing.onnx", task="embedding")(images)
    assert list(map(max, rows["embedding"].to_pylist())) == [0] * len(images)
