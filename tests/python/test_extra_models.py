"""`--also`: one job with several models, compared with a job of its own for each model."""

import http.server
import json
import signal
import subprocess
import sys
import threading
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import onnx
import pyarrow.parquet as pq
import pytest
from conftest import ROOT, children_with, command, start_server, wait_until
from hypothesis import given
from hypothesis import strategies as st
from PIL import Image
from sampling import samples
from tiny_models import write_detector, write_embedder, write_model

import dlc

pytestmark = pytest.mark.filterwarnings("ignore::dlc.ErrorRowsWarning")

ORIENTATION = 0x112
# The role of the one output of each task, and its shape without the batch.
OUTPUTS = {
    "classification": ('role = "scores", activation = "softmax",', [5]),
    "multi-label": ('role = "scores", activation = "sigmoid",', [5]),
    "embedding": ('role = "embedding",', [12]),
    "raw": ("", [2, 3]),
    "segmentation": ('role = "map",', [3, 4, 4]),
    "depth": ('role = "map",', [1, 4, 4]),
}


@st.composite
def model_settings(draw):
    """Draws a task, the side of the input, and the other settings of that input."""
    task = draw(st.sampled_from([*OUTPUTS, "detection"]))
    # A large JPEG is decoded at another scale for each of these sides.
    side = draw(st.sampled_from([8, 64, 128]))
    fits = [f"resize = [{side}, {side}]", 'fit = "letterbox"']
    if task not in ["segmentation", "depth"]:
        fits += [f"resize = {side}", f"resize = {2 * side}"]
    resampling = draw(st.sampled_from(["bilinear", "bicubic", "linear"]))
    alpha = draw(st.sampled_from(['"convert"', "{ background = [255, 0, 255] }"]))
    fit = draw(st.sampled_from(fits))
    return task, side, f'{fit}, filter = "{resampling}", modes = {{ rgba = {alpha} }}'


def write_sensitive_model(name, task, side, settings):
    """Writes a model whose output depends on each pixel, and returns its path."""
    path = Path(name, f"{name}.onnx")
    path.parent.mkdir(exist_ok=True)
    path.with_suffix(".toml").unlink(missing_ok=True)
    if task == "detection":
        write_detector(path)
        return str(path)
    role, shape = OUTPUTS[task]
    # A batch of one keeps the order of the additions, so that even the maps are equal.
    model = onnx.parser.parse_model(f"""<ir_version: 8, opset_import: ["" : 17]>
        model (float[1, 3, {side}, {side}] x) => (float{[1, *shape]} y) {{
            flat = Flatten(x) values = MatMul(flat, weights) y = Reshape(values, shape)
        }}""")
    weights = np.random.default_rng(side).normal(0, 1 / side, (3 * side**2, np.prod(shape)))
    for key, value in {"weights": np.float32(weights), "shape": np.int64([1, *shape])}.items():
        model.graph.initializer.append(onnx.numpy_helper.from_array(value, key))
    onnx.save(model, path)
    path.with_suffix(".toml").write_text(f"""
        name = "{name}"
        architecture = "onnx"
        weights = "{path.name}"
        task = "{task}"
        input = {{ channels = 3, height = {side}, width = {side}, {settings} }}
        mean = [0.5, 0.5, 0.5]
        std = [0.5, 0.5, 0.5]
        outputs = [{{ {role} name = "y", shape = {shape} }}]
    """)
    return str(path)


def write_hard_images():
    """Adds large, rotated, transparent and broken images to `photos`."""
    random = np.random.default_rng(0)
    for number in range(8):
        coarse = Image.fromarray(random.integers(0, 256, (40, 40, 4), np.uint8))
        exif = Image.Exif()
        exif[ORIENTATION] = number + 1
        size = tuple(random.integers(150, 1_300, 2))
        large = coarse.convert({5: "L", 6: "CMYK"}.get(number, "RGB")).resize(size)
        large.save(f"photos/{number}.jpg", exif=exif, progressive=number % 4 == 3)
        coarse.resize((50, 31)).save(f"photos/{number}.{['png', 'webp'][number % 2]}", exif=exif)
    # A model with a center crop does not need the missing end of this file.
    whole = Path("photos/0.jpg").read_bytes()
    Path("photos/cut.jpg").write_bytes(whole[: len(whole) * 19 // 20])
    Path("photos/empty.jpg").write_bytes(b"")


def approximately(value):
    if isinstance(value, dict):
        return {key: approximately(item) for key, item in value.items()}
    if isinstance(value, list):
        return [approximately(item) for item in value]
    return pytest.approx(value, rel=1e-6, abs=1e-6) if isinstance(value, float) else value


def by_file(table):
    rows = {row.pop("file"): row for row in table.to_pylist()}
    assert len(rows) == table.num_rows
    return rows


def check_like_separate_jobs(table, first, also, **options):
    """Asserts that `table` matches a separate job for each model. Returns the names of the files
    that some models accept and other models refuse."""
    own = by_file(dlc.infer(first, "./photos", **options))
    extras = {column: by_file(dlc.infer(model, "./photos")) for column, model in also.items()}
    rows = by_file(table)
    assert rows.keys() == own.keys()
    disputed = []
    for file, row in rows.items():
        errors = {f"(--also {name})": extras[name][file].pop("error") for name in also}
        errors[Path(first).stem] = own[file]["error"]
        if not any(errors.values()):
            assert row == approximately(
                {**own[file], **{name: extras[name][file] for name in also}}
            )
            assert all(list(row[name]) == list(extras[name][file]) for name in also)
            continue
        assert all(row[name] is None for name in also)
        if len(set(errors.values())) == 1:
            assert row["error"] == own[file]["error"]
        else:
            assert any(row["error"].endswith(f"{name}: {error}") for name, error in errors.items())
            disputed.append(file)
    return disputed


def test_each_model_gives_the_values_of_a_job_of_its_own():
    write_hard_images()

    def check(models, full_decode):
        first, *others = (write_sensitive_model(f"m{at}", *it) for at, it in enumerate(models))
        also = {f"column_{9 - number}": model for number, model in enumerate(others)}
        table = dlc.infer(first, "./photos", also=also, full_decode=full_decode)
        assert table.column_names[-len(also) :] == list(also)
        check_like_separate_jobs(table, first, also, full_decode=full_decode)

    for sample in samples(1, max_examples=8):
        sample(given(st.lists(model_settings(), min_size=2, max_size=9), st.booleans())(check))()


def test_an_error_names_the_model_that_has_refused_the_image():
    write_hard_images()
    center = write_sensitive_model("center", "embedding", 8, "resize = 32")
    whole = write_sensitive_model("whole", "raw", 8, "resize = [8, 8]")
    # Damage outside the crop of one model is an error for both.
    for first, extra in [(center, whole), (whole, center)]:
        table = dlc.infer(first, "./photos", also={"other": extra})
        assert check_like_separate_jobs(table, first, {"other": extra}) == []
        assert by_file(table)["cut.jpg"]["error"]

    # Only a red image makes this model overflow.
    write_model("picky.onnx", "logits", [[1.55e38, 0, 0], [0, 1, 0], [0, 0, 1]])
    for first, extra in [(whole, "picky.onnx"), ("picky.onnx", whole)]:
        table = dlc.infer(first, "./photos", also={"other": extra})
        disputed = check_like_separate_jobs(table, first, {"other": extra})
        assert disputed == ["00.png", "03.png", "06.png", "09.png"]


@pytest.mark.parametrize("options", [{"tile": 8}, {"each_box": "colors.onnx", "top": 2}])
def test_the_first_model_may_have_tiles_or_a_second_model(options):
    write_detector("fruit/fruit.onnx")
    Image.new("RGB", (20, 12), "red").save("photos/wide.png")
    for also in [{"color": "colors.onnx"}, {}]:
        table = dlc.infer("fruit/fruit.onnx", "./photos", also=also, metadata=True, **options)
        assert list(by_file(table)["wide.png"]["metadata"].values())[:2] == [20, 12]
        check_like_separate_jobs(table.drop(["metadata"]), "fruit/fruit.onnx", also, **options)


def test_each_url_is_requested_once():
    requests = Counter()

    class Handler(http.server.SimpleHTTPRequestHandler):
        def log_request(self, *_):
            requests[self.path] += 1

    write_embedder("vectors/model.onnx")
    paths = [f"/photos/{number:02}.png" for number in range(12)]
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, ExitStack() as stack:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        host = f"http://127.0.0.1:{server.server_port}"
        Path("photos/list.txt").write_text("".join(f"{host}{path}\n" for path in paths))
        options = ["--join", "--introducer", start_server(stack, "introducer"), "--http", "off"]
        options += ["--share", "photos", "--share", f"{host}/photos"]
        address = start_server(stack, "node", *options)
        members = ["dlc", "--node", address, "--json", "list_mem"]
        wait_until(lambda: b'"coordinator"' in subprocess.run(members, capture_output=True).stdout)
        cluster = dlc.connect(address)
        also = {"a": "./vectors", "b": "colors.onnx"}
        job = cluster.submit("colors.onnx", "./photos/list.txt", also=also, metadata=True)
        table = job.wait().to_arrow()
    assert table["error"].null_count == len(paths)
    assert requests == Counter(paths)


def test_json_lines_and_a_predictor_have_the_rows_of_parquet():
    write_detector("fruit/model.onnx")
    options = {"also": {"objects": "./fruit", "again": "colors.onnx"}, "metadata": True}
    table = dlc.infer("colors.onnx", "./photos", **options)
    arguments = ["--also=objects=./fruit", "--also=again=colors.onnx", "--metadata"]
    command("infer", "colors.onnx", "./photos", *arguments, "--out", "rows.jsonl")
    lines = Path("rows.jsonl").read_text().splitlines()
    assert [json.loads(line) for line in lines] == approximately(table.to_pylist())

    rows = dlc.Predictor("colors.onnx", **options)(sorted(Path("photos").iterdir()))
    assert rows.to_pylist() == approximately(table.drop(["file"]).to_pylist())


def test_the_gallery_shows_the_first_model_whatever_the_other_columns_are_called():
    also = dict.fromkeys(["boxes", "areas", "top", "mask"], "colors.onnx")
    tables = [dlc.infer("colors.onnx", "./photos", also=extras) for extras in [also, None]]
    assert dlc.show(tables[0], "./photos").html == dlc.show(tables[1], "./photos").html


@pytest.mark.parametrize(
    "arguments, advice",
    [
        ("--also Label=colors.onnx", "another column `Label`"),
        ("--also error=colors.onnx", "another column `error`"),
        ("--also a=colors.onnx --also A=colors.onnx", "another column `A`"),
        ("--also metadata=colors.onnx --metadata", "another column `metadata`"),
        ("--also id=colors.onnx --keep id", "another column `id`"),
        ("--also a.b=colors.onnx", "letters, digits"),
        ("--also colors.onnx", "the name of a column and a model"),
        (" ".join(f"--also m{number}=colors.onnx" for number in range(9)), "the limit is 8"),
    ],
)
def test_unusable_columns_are_refused_before_the_job(arguments, advice):
    Path("list.csv").write_text("path,id\nphotos/00.png,1\n")
    line = ["dlc", "infer", "colors.onnx", "list.csv", *arguments.split(), "--out", "rows/"]
    ended = subprocess.run(line, capture_output=True, text=True, check=False)
    assert ended.returncode in (1, 2) and advice in ended.stderr
    assert not list(Path().glob("rows/*"))


def test_a_bundle_survives_its_coordinator_and_continues_its_table(node, monkeypatch):
    for number in range(300):
        Image.new("RGB", (16, 16), (number % 256, 40, number // 2)).save(f"photos/a{number}.png")
    members = json.loads(command("--node", node, "--json", "list_mem"))["members"]
    by_role = {member["role"]: member for member in members}
    [coordinator] = children_with(by_role["coordinator"]["name"])
    address = by_role["standby"]["addr"]
    write_embedder("vectors/model.onnx")
    depth = write_sensitive_model("depth", "depth", 8, "resize = [8, 8]")
    also = {"vector": "./vectors", "depth": depth}

    def submit(**changes):
        options = {"also": also, "metadata": True, "batch_size": 1, **changes}
        return dlc.connect(address).submit("colors.onnx", "./photos", out="tables/t/", **options)

    job = submit()
    command("--node", address, "pause", str(job.id))
    assert job.status().rows < 312
    command("--node", address, "resume", str(job.id))
    coordinator.send_signal(signal.SIGKILL)
    times = json.loads(command("--node", address, "--json", "wait", str(job.id)))["models"]
    assert [model["column"] for model in times if model["seconds"] > 0] == [None, *also]

    # A changed image makes the writer decode its part, and encode the other rows again.
    for name in ["00.png", "new.png"]:
        Image.new("RGB", (9, 9), "pink").save(f"photos/{name}")
    assert submit().summary().computed == 2
    write_model("vectors/other.onnx", "image_embeds", np.ones((3, 16)))
    for changes, reason in [
        ({"also": {**also, "vector": "vectors/other.onnx"}}, "weights for --also vector"),
        ({"also": {**also, "vector": depth}, "allow_change": "model"}, "has other outputs"),
        ({"also": None}, "--also"),
        ({"metadata": False}, "--metadata"),
    ]:
        with pytest.raises(dlc.DlcError, match=reason):
            submit(**changes)
    monkeypatch.setenv("DLC_NODE", "private")
    check_like_separate_jobs(pq.read_table("tables/t"), "colors.onnx", also, metadata=True)


def test_the_refusal_of_an_extra_model_shows_how_to_choose_its_task():
    signature = "(float[n, 3, 8, 8] x) => (float[n] quality)"
    body = "quality = ReduceMean<axes = [1, 2, 3], keepdims = 0>(x)"
    text = f'<ir_version: 8, opset_import: ["" : 17]> model {signature} {{ {body} }}'
    onnx.save(onnx.parser.parse_model(text), "score.onnx")
    also = {"extra": "score.onnx"}
    advice = "not to --also extra.*dlc models show NAME.onnx > NAME.toml"
    with pytest.raises(dlc.DlcError, match=advice):
        dlc.infer("colors.onnx", "photos", also=also)
    with pytest.raises(dlc.DlcError, match=advice):
        dlc.Predictor("colors.onnx", also=also)
    Path("score.toml").write_text(command("models", "show", "score.onnx"))
    assert "quality" in dlc.infer("colors.onnx", "photos", also=also)["extra"][0].as_py()


def test_the_examples_curate_a_table_and_add_a_column_to_it():
    random = np.random.default_rng(0)
    for name, channel in {"a": 1, "b": 2, "flagged": 0}.items():
        pixels = random.integers(0, 216, (8, 8, 3), np.uint8)
        pixels[..., channel] += 40
        Image.fromarray(pixels).resize((300, 300)).save(f"photos/{name}.png")
    Image.open("photos/a.png").resize((250, 250)).save("photos/smaller.jpg")
    Path("photos/identical.png").write_bytes(Path("photos/b.png").read_bytes())
    paths = [*sorted(Path("photos").iterdir()), "photos/a.png", "photos/missing.png"]
    Path("list.txt").write_text("".join(f"{path}\n" for path in paths))
    Path("labels.txt").write_text("nsfw\nplant\nsky")
    embedder = write_sensitive_model("embedder", "embedding", 8, "resize = 8")
    dlc.infer(embedder, "list.txt", also={"nsfw": "colors.onnx"}, metadata=True, out="rows/")

    def run_example(name, *arguments):
        line = [sys.executable, ROOT / "bin/examples" / name, "rows/", *arguments, "result.parquet"]
        subprocess.run(line, check=True)
        return pq.read_table("result.parquet").to_pylist()

    kept = sorted(row["url"] for row in run_example("curate_urls.py"))
    assert kept == ["photos/a.png", "photos/b.png"]
    joined = run_example("add_column.py", "list.txt", "again", "colors.onnx")
    assert len(joined) == len(paths)
    for row in joined:
        assert row["again"].pop("error") == row["error"]
        assert row["error"] or row["again"] == approximately(row["nsfw"])
