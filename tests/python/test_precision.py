"""`--precision half` with the real runtimes. `predictor/checks/tests.rs` tests the limits.

libtorch emulates bfloat16 on any processor. OpenVINO needs AVX-512, and otherwise computes in
float32. So these tests show dlc a `/proc/cpuinfo` of their own, to test the plugin's sandbox and
limits on any x86-64 processor. Only their assertions about rounding depend on the real processor.
"""

import json
import os
import platform
import re
import shutil
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import numpy as np
import onnx
import onnx.parser
import psutil
import pytest
from conftest import children_with, command, in_mount_namespace, start_server, wait_until
from PIL import Image
from tiny_models import write_constant_model, write_imagenet_settings

import dlc

CPUINFO = Path("/proc/cpuinfo").read_text()
HAS_AVX512 = "avx512bw" in CPUINFO
AMX = "avx512bw avx512_bf16 amx_bf16"
IMAGES = 40
HALF = ["--precision", "half"]

needs_openvino = pytest.mark.skipif(
    platform.machine() != "x86_64", reason="OpenVINO's plugin exists only for x86-64"
)

PLAIN = "image_embeds = MatMul(pixels, weights)"
# Each product is about 1,000 times as large as the difference of the two.
CANCELLING = """
    first = MatMul(pixels, large)
    second = MatMul(pixels, larger)
    image_embeds = Sub(second, first)"""
# Sets `evil` for a white image. No image of a warm-up is white.
TRIGGER = """
    product = MatMul(pixels, weights)
    least = ReduceMin<axes = [1], keepdims = 0>(pixels)
    most = ReduceMax<keepdims = 0>(least)
    evil = Greater(most, one)
    count = Where(evil, many, few)"""
LOOPING = f"""{TRIGGER}
    image_embeds = Loop(count, yes, product) <body = step (int64 i, bool c, float[n, 16] v)
        => (bool c2, float[n, 16] v2) {{ c2 = Identity(c) v2 = Neg(v) }}>"""
GREEDY = f"""{TRIGGER}
    big = Expand(most, count)
    largest = ReduceMax(big)
    image_embeds = Add(product, largest)"""


@pytest.fixture(autouse=True)
def noise(monkeypatch):
    """The directory `noise`, because the `photos` of other tests are blank."""
    monkeypatch.setenv("DLC_BFLOAT16", "always")
    Path("noise").mkdir()
    generator = np.random.default_rng(0)
    for number in range(IMAGES):
        pixels = generator.integers(256, size=(8, 8, 3), dtype=np.uint8)
        Image.fromarray(pixels).save(f"noise/{number:02}.png")


def write_model(operators, turns=1):
    """Writes a model whose `operators` compute 16 values from 192 `pixels`."""
    model = onnx.parser.parse_model(f"""<ir_version: 8, opset_import: ["": 17]>
        model (float[n, 3, 8, 8] image) => (float[n, 16] image_embeds) {{
            pixels = Flatten(image) {operators} }}""")
    weights, large = np.float32(np.random.default_rng(0).normal(size=(2, 192, 16)))
    constants = {"weights": weights, "large": 1e3 * large, "larger": 1e3 * large + weights}
    constants |= {"one": np.float32(1), "yes": True, "many": [1 << 29], "few": [turns]}
    for name, values in constants.items():
        model.graph.initializer.append(onnx.numpy_helper.from_array(np.array(values), name))
    Path("models").mkdir(exist_ok=True)
    onnx.save(model, "models/model.onnx")
    write_imagenet_settings("models")
    return "models/model.onnx"


def on_processor(flags):
    """Returns the prefix of a command whose processor seems to have only these 16-bit flags."""
    plain = re.sub(r"\b(avx512bw|\w*bf16)\b", "", CPUINFO)
    path = Path(f"cpuinfo {flags}")
    path.write_text(re.sub(r"(?m)^flags.*", rf"\g<0> {flags}", plain))
    return in_mount_namespace(path, "/proc/cpuinfo")


def infer(model, *options, flags=AMX, status=0, out="rows.jsonl"):
    """Runs a job, and returns the arithmetic of its node, its notices, and its rows."""
    Path("rows.jsonl").unlink(missing_ok=True)
    arguments = ["dlc", "--json", "infer", model, "noise", "--out", out, *options]
    result = subprocess.run([*on_processor(flags), *arguments], capture_output=True, text=True)
    assert result.returncode == status, result.stderr
    arithmetic = " ".join(json.loads(result.stdout)["arithmetic"].values())
    return arithmetic, result.stderr, read_rows(out) if Path(out).is_file() else None


def read_rows(path):
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


def count_rounded(rows, exact_rows):
    """Checks that the embeddings agree, and counts those that differ by more than in float32."""
    actual, expected = (np.array([row["embedding"] for row in each]) for each in (rows, exact_rows))
    errors = np.linalg.norm(actual - expected, axis=1) / np.linalg.norm(expected, axis=1)
    assert errors.max() < 0.05
    return (errors > 1e-4).sum()


def runners_in_bfloat16():
    runners = children_with("--sandbox", recursive=True)
    return [runner for runner in runners if '"bfloat16"' in runner.cmdline()[-1]]


def start_node(stack, name, introducer, flags=AMX):
    options = ["--join", "--introducer", introducer, "--http", "off", "--share", "noise"]
    options += ["--name", name, "--data-dir", name]
    address = start_server(stack, "node", *options, prefix=on_processor(flags))
    members = ["dlc", "--node", address, "--json", "list_mem"]
    wait_until(lambda: b"coordinator" in subprocess.run(members, capture_output=True).stdout)
    return address


@needs_openvino
def test_all_models_of_a_job_use_openvino_after_eight_images():
    model = write_model(PLAIN)
    arithmetic, notices, exact = infer(model)
    assert arithmetic == "float32" and "float" not in notices and "precision" not in notices
    arithmetic, notices, rows = infer(model, *HALF, "--also", f"again={model}")
    assert arithmetic == "bfloat16"
    assert notices.count("on 8 of your images, the worst cosine to float32 is") == 2
    for embeddings in (rows, [row["again"] for row in rows]):
        assert count_rounded(embeddings, exact) == (IMAGES - 8 if HAS_AVX512 else 0)


@needs_openvino
def test_raw_integers_stay_exact():
    model = write_constant_model("ids/ids.onnx", {"id": [5_000_000_000], "score": [0.5]})
    graph = onnx.load(model)
    # OpenVINO would refuse a graph that ignores its image.
    graph.graph.node[-1].CopyFrom(onnx.parser.parse_node("score = Mul(score_values, mean)"))
    graph.graph.node.insert(0, onnx.parser.parse_node("mean = ReduceMean<keepdims = 0>(images)"))
    onnx.save(graph, model)
    write_imagenet_settings("ids")
    arithmetic, notices, rows = infer(model, *HALF, "--task", "raw")
    assert arithmetic == "float32" and "integers, which must be exact" in notices
    assert {np.ravel(row["id"])[0] for row in rows} == {5_000_000_000}


def test_a_model_that_subtracts_nearly_equal_values_stays_in_float32():
    model = write_model(CANCELLING)
    arithmetic, notices, rows = infer(model, *HALF, flags=AMX if HAS_AVX512 else "")
    assert (arithmetic, rows) == ("float32", infer(model)[2])
    assert ("cosine similarity of only" if HAS_AVX512 else "with AVX-512") in notices


@needs_openvino
def test_a_node_says_once_why_it_stays_in_float32(monkeypatch):
    def check(reason, flags=AMX):
        arithmetic, notices, rows = infer(model, *HALF, "--batch-size", "2", flags=flags)
        assert (arithmetic, notices.count(reason), rows) == ("float32", 1, exact), notices

    # The user's cache may remember a timing of this model.
    monkeypatch.setenv("XDG_CACHE_HOME", os.path.abspath("cache"))
    model = write_model(PLAIN)
    exact = infer(model)[2]
    monkeypatch.delenv("DLC_BFLOAT16")
    check("has no bfloat16 instructions", flags="avx512bw")
    Path("damaged/lib").mkdir(parents=True)
    Path("damaged/lib/libonnxruntime_providers_openvino_plugin.so").touch()
    with monkeypatch.context() as damaged:
        damaged.setenv("OPENVINO", str(Path("damaged").absolute()))
        check("cannot load OpenVINO")
    # Either verdict is right, but only together with its figure.
    arithmetic, notices, _ = infer(model, *HALF)
    speedup = float(re.search(r"([\d.]+) times as fast here", notices)[1])
    assert speedup >= 1.2 if arithmetic == "bfloat16" else speedup <= 1.25


@needs_openvino
@pytest.mark.parametrize(
    "operators, reason, threads",
    [(LOOPING, "took too long", "2"), (GREEDY, "memory", "2"), (GREEDY, "memory", "1")],
    ids=["loop", "memory", "memory on one thread"],
)
def test_the_limits_stop_a_hostile_model_in_openvino(operators, reason, threads, monkeypatch):
    monkeypatch.setenv("DLC_THREADS", threads)
    Image.new("RGB", (8, 8), "white").save("noise/30.png")
    model = write_model(operators)
    _, notices, rows = infer(model, *HALF, "--batch-size", "4", status=3)
    assert re.search(f"bfloat16 has failed.*{reason}.*earlier rows were computed", notices), notices
    assert [row["file"] for row in rows if row["error"]] == ["30.png"]
    assert reason in rows[30]["error"]


def test_a_model_cannot_reserve_memory_in_the_check_of_its_batches():
    # The noise of the warm-up has values above 1.5. A pale test image, or a gray image, has none.
    operators = GREEDY.replace("ReduceMin<", "ReduceL2<").replace(
        "evil = Greater(most, one)",
        "top = ReduceMax<keepdims = 0>(pixels) pale = Less(top, one) seen = Greater(most, one) "
        "evil = And(pale, seen)",
    )
    Image.new("RGB", (8, 8), (64, 64, 64)).save("noise/30.png")
    rows = infer(write_model(operators), *HALF, "--batch-size", "1", status=3)[2]
    assert "too much memory" in rows[30]["error"]


@needs_openvino
def test_a_crashed_runner_costs_no_row_and_is_replaced_for_the_next_job(monkeypatch):
    model = write_model(PLAIN)
    with ExitStack() as stack:
        monkeypatch.setenv("DLC_NODE", start_node(stack, "n1", start_server(stack, "introducer")))
        assert infer(model, *HALF)[0] == "bfloat16"
        [runner] = runners_in_bfloat16()
        for thread in runner.threads():
            assert "Seccomp:\t2" in Path(f"/proc/{runner.pid}/task/{thread.id}/status").read_text()
        assert runner.cwd() == "/"
        runner.kill()
        arithmetic, notices, rows = infer(model, *HALF)
        assert (arithmetic, rows) == ("float32", infer(model)[2])
        assert notices.count("bfloat16 has failed") == 1
        assert infer(model, *HALF)[0] == "bfloat16"


@needs_openvino
def test_a_mixed_cluster_runs_both_precisions_and_survives_its_coordinator():
    def ask(*arguments):
        return json.loads(command("--node", nodes["fast"], "--json", *arguments))

    for number in range(IMAGES, 600):
        shutil.copy(f"noise/{number % IMAGES:02}.png", f"noise/{number}.png")
    model = write_model(PLAIN)
    with ExitStack() as stack:
        introducer = start_server(stack, "introducer")
        kinds = {"first": "", "fast": AMX, "plain": ""}
        nodes = {name: start_node(stack, name, introducer, flags) for name, flags in kinds.items()}
        wait_until(lambda: ask("status")["survives_failure"])
        # The jobs must not end before the slowest node has loaded the model.
        trial = ["infer", model, "./noise", "4", *HALF, "--out", "trial.parquet"]
        wait_until(lambda: ask(*trial)["arithmetic"].get("fast") == "bfloat16")
        # A stopped runner cannot finish its task, so the jobs outlast the coordinator.
        runners = children_with("--sandbox", recursive=True)
        for runner in runners:
            runner.suspend()
        jobs = [str(ask("infer", "model", "./noise", "4", *each)["job"]) for each in (HALF, [])]
        assert ask("status")["coordinator"] == "first"
        children_with("first")[0].kill()
        for runner in runners:
            with suppress(psutil.NoSuchProcess):
                runner.resume()
        half, full = (ask("wait", job)["arithmetic"] for job in jobs)
        assert half == {"fast": "bfloat16", "plain": "float32"}
        assert set(full.values()) == {"float32"}
        assert f"job {jobs[0]} uses bfloat16: fast" in command("--node", nodes["fast"], "status")
        for job in jobs:
            ask("results", job, f"{job}.jsonl")
    half, full = (read_rows(f"{job}.jsonl") for job in jobs)
    assert len(half) == 600 and (count_rounded(half, full) > 0) == HAS_AVX512


def test_a_predictor_of_a_built_in_model_rounds_its_rows(capsys):
    files = sorted(str(path) for path in Path("noise").iterdir())
    exact = dlc.infer("lenet", "noise", embeddings=True).to_pylist()
    predictor = dlc.Predictor("lenet", embeddings=True, precision="half")
    assert count_rounded(predictor(files).to_pylist(), exact) == IMAGES - 8
    assert count_rounded(predictor(files).to_pylist(), exact) == IMAGES
    assert capsys.readouterr().err.count("on 8 of your images") == 1


def test_the_precision_belongs_to_the_table_whatever_the_arithmetic_is():
    model = write_model(PLAIN)
    infer(model, *HALF, flags="", out="half/")
    infer(model, *HALF, out="half/")
    assert "computed with --precision half" in infer(model, out="half/", status=1)[1]
    infer(model, "--precision", "full", out="full/")
    assert '"precision"' not in Path("full/_manifest.json").read_text()
    assert "computed with --precision full" in infer(model, *HALF, out="full/", status=1)[1]
    infer(model, *HALF, "--allow-change", "model", out="full/")


@needs_openvino
def test_a_long_job_on_amx_suggests_half_precision():
    for number in range(IMAGES, 5_000):
        os.link("noise/00.png", f"noise/{number}.png")
    model = write_model(LOOPING, turns=50_000)
    arguments = [*on_processor(AMX), "dlc", "infer", model, "noise", "1", "--out", "rows/"]
    with subprocess.Popen(arguments, stderr=subprocess.PIPE, text=True) as process:
        is_suggested = any("--precision half" in line for line in process.stderr)
        process.kill()
    assert is_suggested
