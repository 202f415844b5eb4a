"""Segmentation, matting and depth, compared with OpenCV's resize of the same tiny models."""

import base64
import io
import json
import re
import subprocess
import sys
from pathlib import Path

import cv2
import numpy as np
import onnx
import pyarrow.parquet as pq
import pytest
from conftest import COLORS, ROOT, command, wait_until
from PIL import Image, ImageOps

import dlc

ORIENTATION = 0x112
SIDE = 64
ERROR_ROWS_STATUS = 3
EQUAL_SHARE_MIN = 0.995


@pytest.fixture(autouse=True)
def no_settings(workspace):
    """The workspace's settings crop, and would apply to each ONNX file beside them."""
    Path("preprocessor_config.json").unlink()


def write_model(body, planes="c", sides="h, w"):
    signature = f"(float[n, 3, {sides}] x) => (float[n, {planes}, {sides}] y)"
    text = f'<ir_version: 8, opset_import: ["" : 17]> model {signature} {{ {body} }}'
    onnx.save(onnx.parser.parse_model(text), "model.onnx")
    return "model.onnx"


def write_mixer(weights, then="Identity"):
    """Writes a model whose output planes are weighted sums of the input's color channels."""
    weights = np.float32(weights)
    constant = f"float[{len(weights)}, 3, 1, 1] {{{', '.join(map(str, weights.ravel()))}}}"
    body = f"k = Constant<value = {constant}>() z = Conv(x, k) y = {then}(z)"
    return write_model(body, len(weights))


def to_tensor(image):
    return np.float32(image.convert("RGB")).transpose(2, 0, 1) / 255


def stretch(image):
    return to_tensor(image.convert("RGB").resize((SIDE, SIDE)))


def fit(image):
    scale = SIDE / max(image.size)
    return image.convert("RGB").resize([max(round(side * scale), 1) for side in image.size])


def like_dpt(image):
    scale = min((56 / side for side in image.size[::-1]), key=lambda scale: abs(1 - scale))
    return image.convert("RGB").resize([round(side * scale / 14) * 14 for side in image.size])


def in_strides(image):
    scale = 48 / min(image.size)
    return image.convert("RGB").resize([-(-int(side * scale) // 16) * 16 for side in image.size])


def pad(image, size, position):
    padded = Image.new("RGB", size, (255, 0, 255))
    padded.paste(image, [int((a - b) * position) for a, b in zip(size, image.size)])
    return padded


# Each geometry is a resize, and the padding after it.
GEOMETRIES = {
    "stretch": (lambda image: image.convert("RGB").resize((SIDE, 40)), lambda image: image),
    "letterbox": (fit, lambda image: pad(image, (SIDE, SIDE), 0.5)),
    "stride": (fit, lambda image: pad(image, [-(-side // 32) * 32 for side in image.size], 0)),
    "DPT": (like_dpt, lambda image: image),
    "Mask2Former": (in_strides, lambda image: image),
}


@pytest.fixture
def scenes():
    """Smooth patches of color, of random sizes and in each EXIF orientation."""
    random = np.random.default_rng(0)
    Path("scenes").mkdir()
    for orientation in range(1, 9):
        size = np.exp(random.uniform(3.6, 6)) * random.uniform(0.7, 1.7, 2)
        patches = Image.fromarray(random.integers(40, 216, (6, 7, 3), np.uint8))
        exif = Image.Exif()
        exif[ORIENTATION] = orientation
        patches.resize(size.astype(int).tolist()).save(f"scenes/{orientation}.png", exif=exif)
    return "scenes"


def upright(row):
    return ImageOps.exif_transpose(Image.open(Path("scenes", row["file"])))


def decode(png):
    assert png["path"] is None
    return np.asarray(Image.open(io.BytesIO(png["bytes"])))


def enlarge(planes, image):
    return np.stack([cv2.resize(plane, image.size) for plane in np.float32(planes)])


def check_classes(row, scores, labels):
    image = upright(row)
    mask = decode(row["mask"])
    assert (row["width"], row["height"]) == image.size == mask.shape[::-1]
    assert np.mean(mask == enlarge(scores, image).argmax(0)) >= EQUAL_SHARE_MIN, row["file"]
    shares = np.bincount(mask.ravel()) / mask.size
    largest = np.argsort(-shares, kind="stable")[: np.count_nonzero(shares)]
    assert len(largest) > 1
    assert row["areas"] == [
        {"label": labels[index], "fraction": pytest.approx(shares[index])} for index in largest
    ]


@pytest.mark.parametrize("name", GEOMETRIES)
def test_maps_return_to_the_upright_image_through_each_geometry(scenes, name):
    resize, add_padding = GEOMETRIES[name]

    def preprocess(image):
        return to_tensor(add_padding(resize(image)))

    file = write_mixer(np.eye(3))
    model = dlc.Model.from_onnx(file, preprocess, labels=COLORS, task="segmentation")
    for row in dlc.infer(model, scenes).to_pylist():
        check_classes(row, to_tensor(resize(upright(row))), COLORS)


def test_a_depth_has_the_models_resolution_without_its_padding(scenes):
    resize, add_padding = GEOMETRIES["letterbox"]
    weights = [30, -20, 5]
    model = dlc.Model.from_onnx(
        write_mixer([weights]), lambda image: to_tensor(add_padding(resize(image))), task="depth"
    )
    for row in dlc.infer(model, scenes).to_pylist():
        expected = np.tensordot(weights, to_tensor(resize(upright(row))), 1)
        depth = decode(row["depth"]) / 65535 * (row["depth_max"] - row["depth_min"])
        assert (row["width"], row["height"]) == upright(row).size
        np.testing.assert_allclose(depth + row["depth_min"], expected, atol=np.ptp(expected) / 100)


@pytest.mark.parametrize("then", ["Identity", "Sigmoid"])
def test_a_single_plane_gets_exactly_one_sigmoid(scenes, then):
    weights = [9, -9, 0]
    model = dlc.Model.from_onnx(write_mixer([weights], then), stretch, task="matting")
    halves = dlc.infer(model, scenes, task="segmentation").to_pylist()
    for row, half in zip(dlc.Predictor(model)(sorted(Path(scenes).iterdir())).to_pylist(), halves):
        image = upright(half)
        opacities = 1 / (1 + np.exp(-np.tensordot([weights], stretch(image), 1)))
        [expected] = enlarge(opacities, image)
        # With these weights, one level in each of two colors changes an opacity by up to 4.5.
        np.testing.assert_allclose(decode(row["mask"]), 255 * expected, atol=5)
        assert np.mean(decode(half["mask"]) == (expected > 0.5)) >= EQUAL_SHARE_MIN


def test_many_classes_may_come_last_and_get_sixteen_bits(scenes):
    # Among so many classes, rounded pixels would flip too many near ties.
    def sample(image):
        return to_tensor(image.resize((SIDE, SIDE), Image.Resampling.NEAREST))

    weights = np.random.default_rng(0).normal(size=(300, 3))
    weights -= weights.mean(1, keepdims=True)
    weights /= np.linalg.norm(weights, axis=1, keepdims=True)
    graph = onnx.load(write_mixer(weights[::12].repeat(12, 0), "Transpose<perm = [0, 2, 3, 1]>"))
    graph.graph.output[0].type.tensor_type.shape.dim[1].dim_param = "rows"
    onnx.save(graph, "model.onnx")
    rows = dlc.infer(dlc.Model.from_onnx("model.onnx", sample, task="segmentation"), scenes)
    for row in rows.to_pylist():
        scores = np.tensordot(weights[::12], sample(upright(row)), 1).repeat(12, 0)
        assert decode(row["mask"]).dtype == np.uint16
        check_classes(row, scores, [str(index) for index in range(300)])


@pytest.mark.parametrize(
    "weights, preprocess, options, cause",
    [
        (np.eye(3), lambda image: stretch(ImageOps.fit(image, (SIDE, SIDE))), {}, "crops its"),
        (np.eye(3), stretch, {"labels": ["a", "b"]}, "expects 2 outputs"),
        (np.eye(3), stretch, {"task": "depth"}, r"instead of floats in \[height, width"),
        ([[255, 0, 0]], stretch, {"task": "matting"}, "neither logits nor"),
    ],
)
def test_a_model_whose_map_would_be_wrong_is_refused(weights, preprocess, options, cause):
    options = {"task": "segmentation", **options}
    with pytest.raises(dlc.DlcError, match=cause):
        dlc.infer(dlc.Model.from_onnx(write_mixer(weights), preprocess, **options), "photos")


def write_ultralytics_export(task, output, body, labels=COLORS):
    """Writes a model of 64 x 64 pixels with the metadata that Ultralytics 8.4 records."""
    signature = f"(float[1, 3, {SIDE}, {SIDE}] x) => ({output} y)"
    text = f'<ir_version: 8, opset_import: ["" : 17]> model {signature} {{ {body} }}'
    model = onnx.parser.parse_model(text)
    metadata = {"author": "Ultralytics", "task": task, "stride": "32", "imgsz": str([SIDE, SIDE])}
    onnx.helper.set_model_props(model, {**metadata, "names": str(dict(enumerate(labels)))})
    onnx.save(model, f"{task}.onnx")
    Path("labels.txt").unlink(missing_ok=True)
    return f"{task}.onnx"


def resize_like_ultralytics(image, size):
    return cv2.resize(np.asarray(image.convert("RGB")), size)


BRIGHTEST = "best = ArgMax<axis = 1, keepdims = 0>(x) y = Cast<to = 2>(best)"
CLASS_MAP = f"uint8[1, {SIDE}, {SIDE}]"
BRIGHTNESS = "y = ReduceMean<axes = [1]>(x)"
PLANE = f"float[1, 1, {SIDE}, {SIDE}]"


def test_the_classes_of_ultralytics_lose_their_padding_and_are_not_interpolated(scenes):
    file = write_ultralytics_export("semantic", CLASS_MAP, BRIGHTEST)
    for row in dlc.infer(file, scenes).to_pylist():
        image = upright(row)
        classes = resize_like_ultralytics(image, fit(image).size).argmax(2)
        expected = cv2.resize(np.uint8(classes), image.size, interpolation=cv2.INTER_NEAREST)
        # These scores have the image's size already.
        check_classes(row, np.eye(3)[expected].transpose(2, 0, 1), COLORS)
    model = dlc.Model.from_onnx(file, stretch, task="segmentation", labels=COLORS)
    assert all(len(areas) > 1 for areas in dlc.infer(model, scenes)["areas"].to_pylist())


def test_only_declared_integers_are_classes_and_each_needs_a_label(scenes):
    file = write_ultralytics_export("semantic", CLASS_MAP, BRIGHTEST, COLORS[:2])
    with pytest.warns(dlc.ErrorRowsWarning):
        errors = dlc.infer(file, scenes)["error"].drop_null().to_pylist()
    assert "class 2, which has no label" in errors[0]
    with pytest.raises(dlc.DlcError, match="needs floats per pixel"):
        dlc.infer(file, scenes, task="depth")
    model = onnx.load(file)
    del model.metadata_props[:]
    onnx.save(model, "unknown.onnx")
    with pytest.raises(dlc.DlcError, match="needs floats per pixel"):
        dlc.infer("unknown.onnx", scenes, task="segmentation")


def check_stretched_brightness(rows):
    for row in rows.to_pylist():
        expected = resize_like_ultralytics(upright(row), (SIDE, SIDE)).mean(2) / 255
        depth = decode(row["depth"]) / 65535 * (row["depth_max"] - row["depth_min"])
        np.testing.assert_allclose(depth + row["depth_min"], expected, atol=0.01)


def test_ultralytics_stretches_the_image_for_a_depth(scenes):
    file = write_ultralytics_export("depth", PLANE, BRIGHTNESS)
    check_stretched_brightness(dlc.infer(file, scenes))


def test_an_unknown_task_of_ultralytics_needs_a_task_and_its_preprocessing(scenes):
    file = write_ultralytics_export("relief", PLANE, BRIGHTNESS)
    for options in [{}, {"task": "depth"}]:
        with pytest.raises(dlc.DlcError, match='the task "relief"') as refusal:
            dlc.infer(file, scenes, **options)
    settings = json.loads(re.search("{.*}", str(refusal.value))[0])
    settings.update(size=SIDE, letterbox=False)
    Path("preprocessor_config.json").write_text(json.dumps(settings))
    check_stretched_brightness(dlc.infer(file, scenes, task="depth"))


def test_masks_survive_a_rerun_and_are_the_same_in_each_format(scenes):
    infer = [
        "infer",
        write_model("y = Identity(x)", 3, "16, 16"),
        "./scenes",
        "--task=segmentation",
    ]
    Path("preprocessor_config.json").write_text('{"size": 16, "do_normalize": true}')
    Path("scenes/bad.png").write_text("no image")
    assert subprocess.run(["dlc", *infer, "--out", "table/"]).returncode == ERROR_ROWS_STATUS
    Path("scenes/8.png").rename("scenes/9.png")
    command = ["dlc", "--json", *infer, "--out", "table/", "--prune"]
    rerun = subprocess.run(command, capture_output=True)
    assert json.loads(rerun.stdout)["computed"] <= 2
    assert subprocess.run(["dlc", *infer, "--out", "rows.jsonl"]).returncode == ERROR_ROWS_STATUS
    lines = map(json.loads, Path("rows.jsonl").read_text().splitlines())
    masks = {row["file"]: row["mask"] and base64.b64decode(row["mask"]["bytes"]) for row in lines}
    table = pq.read_table("table")
    assert masks == {row["file"]: row["mask"] and row["mask"]["bytes"] for row in table.to_pylist()}
    assert len(masks) == 9 and masks["bad.png"] is None
    refusal = subprocess.run(["dlc", *infer, "--out", "rows.csv"], capture_output=True, text=True)
    assert "CSV cannot hold" in refusal.stderr


@pytest.mark.parametrize(
    "task, weights, color",
    [
        ("segmentation", np.eye(3), [166, 138, 127]),
        ("matting", [[0, 0, -9]], [230, 230, 230]),
        ("depth", [[1, 1, 1]], [20, 11, 52]),
    ],
)
def test_the_report_and_the_notebook_draw_the_map(task, weights, color):
    model = dlc.Model.from_onnx(write_mixer(weights), stretch, task=task)
    Path("blue").mkdir()
    Image.new("RGB", (96, 96), "blue").save("blue/blue.png")
    command("infer", model, "./blue", "--out", "rows.parquet", "--report", "report.html")
    for html in [
        Path("report.html").read_text(),
        dlc.show(pq.read_table("rows.parquet"), "blue").html,
    ]:
        [jpeg] = re.findall('base64,([^"]+)', html)
        pixels = np.asarray(Image.open(io.BytesIO(base64.b64decode(jpeg))))
        np.testing.assert_allclose(pixels.mean((0, 1)), color, atol=4)
        assert ("#ffd43b" in html) == (task == "segmentation")


def test_the_example_cuts_out_the_upright_image(scenes):
    dlc.Model.from_onnx(write_mixer([[1, 0, 0]]), stretch, task="matting").save("reds")
    example = ROOT / "bin/examples/cut_out.py"
    subprocess.run([sys.executable, example, "reds", scenes, "cut-outs"], check=True)
    pixels = np.asarray(Image.open("cut-outs/6.png.png"))
    np.testing.assert_allclose(pixels[..., 3], pixels[..., 0], atol=6)


@pytest.mark.parametrize("task, planes", [("segmentation", 3), ("matting", 1), ("depth", 1)])
def test_a_map_is_computed_from_the_full_size_of_a_jpeg(task, planes):
    model = dlc.Model.from_onnx(write_mixer(np.eye(3)[:planes]), stretch, task=task)
    noise = np.random.default_rng(0).integers(0, 256, (130, 130, 3), np.uint8)
    Path("large").mkdir()
    Image.fromarray(noise).resize((1_100, 1_100), Image.Resampling.NEAREST).save("large/0.jpg")
    assert dlc.infer(model, "large").equals(dlc.infer(model, "large", full_decode=True))


def write_tied_classes(count):
    """Writes a segmentation in which each of `count` classes may win each pixel."""
    body = f"""
        mean = ReduceMean<axes = [1, 2, 3]>(x)
        shape = Constant<value = int64[4] {{1, {count}, 2, 2}}>()
        y = Expand(mean, shape)"""
    signature = f"(float[n, 3, 8, 8] x) => (float[n, {count}, 2, 2] y)"
    text = f'<ir_version: 8, opset_import: ["" : 17]> model {signature} {{ {body} }}'
    Path("tied").mkdir()
    onnx.save(onnx.parser.parse_model(text), "tied/tied.onnx")
    Path("tied/preprocessor_config.json").write_text('{"size": 8, "do_normalize": true}')
    return "tied/tied.onnx"


def test_cancel_frees_the_nodes_from_masks_that_take_long(node):
    """Each task is within the limits, and would take far longer than this test waits."""
    Image.new("L", (6_000, 6_000)).save("photos/large.png")
    Path("photos/list.txt").write_text("large.png\n" * 300)

    def ask(*arguments):
        return json.loads(command("--node", node, "--json", *arguments))

    model = write_tied_classes(256)
    job = ask("infer", model, "./photos/list.txt", "100", "--task", "segmentation")["job"]
    addresses = [member["addr"] for member in ask("list_mem")["members"]]

    def count(address, counter):
        return json.loads(command("--node", address, "--json", "stats"))[counter]

    busy = wait_until(lambda: [at for at in addresses if count(at, "images_classified")])[0]
    ask("cancel", str(job))
    wait_until(lambda: count(busy, "tasks"))
    assert count(busy, "images_classified") < 100
