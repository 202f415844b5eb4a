"""Tiles, compared with SAHI, and a second model on each box, compared with a loop in Python."""

import json
import pickle
import signal
import subprocess
from pathlib import Path

import numpy as np
import onnx
import onnxruntime
import pyarrow.parquet as pq
import pytest
from conftest import children_with, command, wait_until
from PIL import Image, ImageDraw, ImageOps
from sahi.models.base import DetectionModel
from sahi.predict import get_sliced_prediction
from sahi.prediction import ObjectPrediction

import dlc

ORIENTATION = 0x112
SIDE = 32
KINDS = ["animal", "plant"]
SPECIES = ["fox", "owl", "elk", "yew", "oak"]
# For each channel and each of three windows, the box around its bright pixels.
DETECTOR = """
detector (float[1, 3, 32, 32] x) => (float[9, 4] boxes, float[9] scores, int64[9] labels) {
    bright = Round(x)
    windowed = Mul(bright, windows)
    flat = Reshape(windowed, shape)
    distances = Mul(flat, ramps)
    farthest = ReduceMax<axes = [2], keepdims = 0>(distances)
    signed = Sub(farthest, edges)
    boxes = Abs(signed)
    shares = ReduceMean<axes = [1, 2], keepdims = 0>(flat)
    scores = Sqrt(shares)
    labels = Identity(classes)
}"""
CLASSIFIER = (
    "classifier (float[n, 3, 8, 8] x) => (float[n, 5] y) { z = Flatten(x) y = MatMul(z, w) }"
)


def to_tensor(image, side):
    """Preprocesses with the nearest filter, so that dlc's pixels and boxes match exactly."""
    resized = image.convert("RGB").resize((side, side), Image.Resampling.NEAREST)
    return np.float32(resized).transpose(2, 0, 1) / 255


class Tiny:
    """A saved `dlc.Model`, and the same model as a function on a Pillow image."""

    def __init__(self, directory, text, constants, side, **options):
        model = onnx.parser.parse_model('<ir_version: 8, opset_import: ["" : 17]>' + text)
        tensors = (onnx.numpy_helper.from_array(value, name) for name, value in constants.items())
        model.graph.initializer.extend(tensors)
        file = directory.with_suffix(".onnx")
        onnx.save(model, file)
        self.preprocess = lambda image: to_tensor(image, side)
        dlc.Model.from_onnx(file, self.preprocess, **options).save(directory)
        self.session = onnxruntime.InferenceSession(file)
        self.path = str(directory)

    def __call__(self, image):
        return self.session.run(None, {"x": self.preprocess(image)[None]})


@pytest.fixture(scope="module")
def detector(tmp_path_factory):
    rows, columns = np.mgrid[:SIDE, :SIDE]
    constants = {
        "windows": np.float32([rows >= 0, columns < 20, rows >= 12])[:, None],
        "shape": np.int64([9, 1, -1]),
        "ramps": np.float32([SIDE - columns, SIDE - rows, columns + 1, rows + 1]).reshape(4, -1),
        "edges": np.float32([SIDE, SIDE, 0, 0]),
        "classes": np.int64([0, 1, 0] * 3),
    }
    directory = tmp_path_factory.mktemp("detector")
    return Tiny(directory, DETECTOR, constants, SIDE, labels=KINDS, task="detection")


@pytest.fixture(scope="module")
def classifier(tmp_path_factory):
    weights = np.float32(np.random.default_rng(0).normal(0, 0.2, (3 * 8 * 8, len(SPECIES))))
    return Tiny(tmp_path_factory.mktemp("species"), CLASSIFIER, {"w": weights}, 8, labels=SPECIES)


def write_scenes(directory, count, seed=0):
    """Bright rectangles on dark noise, in random sizes and formats, and in each orientation."""
    random = np.random.default_rng(seed)
    Path(directory).mkdir()
    for number in range(count):
        size = random.integers(20, 300, 2)
        image = Image.fromarray(random.integers(0, 90, (*size[::-1], 3), np.uint8))
        for _ in range(number % 12):
            corner = random.integers(0, size)
            corners = [*corner, *(corner + random.integers(4, 70, 2))]
            ImageDraw.Draw(image).rectangle(corners, str(random.choice(["red", "lime", "blue"])))
        exif = Image.Exif()
        exif[ORIENTATION] = number % 8 + 1
        image.save(f"{directory}/{number}.{random.choice(['png', 'jpg', 'tif'])}", exif=exif)
    return directory


def upright(directory, row):
    return ImageOps.exif_transpose(Image.open(Path(directory, row["file"])))


class SahiDetector(DetectionModel):
    def set_model(self, model):
        self.model = model

    def perform_inference(self, image):
        boxes, scores, classes = self.model(Image.fromarray(image))
        scale = np.tile(image.shape[1::-1], 2) / SIDE
        self.found = zip((boxes * scale).tolist(), scores.tolist(), classes.tolist())

    def _create_object_prediction_list_from_original_predictions(self, shift_amount_list, **_):
        shift = np.ravel(shift_amount_list).tolist()
        found = [
            ObjectPrediction(box, kind, KINDS[kind], score=score, shift_amount=shift)
            for box, score, kind in self.found
            if score > self.confidence_threshold
        ]
        self._object_prediction_list_per_image = [found]


@pytest.mark.parametrize(
    ("tile", "overlap", "threshold"),
    [(32, None, 0.2), (48, 0, 0.1), (100, 0.29, 0.12), (57, 0.6, 0.3), (40, 0.5, 0.05)],
)
def test_tiles_give_the_boxes_of_sahi(detector, tile, overlap, threshold):
    scenes = write_scenes("scenes", 24, seed=tile)
    options = {"tile": tile, "overlap": overlap, "threshold": threshold}
    rows = dlc.infer(detector.path, scenes, **options).to_pylist()
    model = SahiDetector(model=detector, confidence_threshold=threshold)
    ratios = [] if overlap is None else [overlap, overlap]
    for row in rows:
        image = upright(scenes, row)
        result = get_sliced_prediction(np.asarray(image), model, tile, tile, *ratios, verbose=0)
        expected = [
            (one.category.name, one.bbox.to_xyxy(), one.score.value)
            for one in result.object_prediction_list
        ]
        boxes = [(box["label"], box["box"], box["confidence"]) for box in row["boxes"]]
        assert sorted(boxes) == sorted(expected), row["file"]
        assert boxes == sorted(boxes, key=lambda box: -box[2])
        assert (row["width"], row["height"]) == image.size
    assert sum(len(row["boxes"]) for row in rows) > 60


def check_crops(rows, directory, classifier):
    """Checks each box's field `crop` against `classifier`, and removes that field. `rows` must come
    from a job with `top=2`."""
    for row in rows:
        image = upright(directory, row)
        for box in row["boxes"]:
            scores = np.exp(classifier(image.crop(box["box"]))[0][0])
            shares = scores / scores.sum()
            top = [
                {"label": SPECIES[at], "confidence": pytest.approx(shares[at], abs=1e-4)}
                for at in np.argsort(-shares)[:2]
            ]
            assert box.pop("crop") == {**top[0], "top": top, "error": None}, row["file"]
    assert sum(len(row["boxes"]) for row in rows) > len(rows)


@pytest.mark.parametrize("tile", [None, 64])
def test_each_box_gets_the_result_of_its_crop(detector, classifier, tile):
    scenes = write_scenes("scenes", 24)
    options = {"threshold": 0.1, "tile": tile}
    chain = {"each_box": classifier.path, "top": 2, **options}
    table = dlc.infer(detector.path, scenes, **chain)
    rows = table.to_pylist()
    best = rows[-1]["boxes"][0]
    assert f"{best['label']}: {best['crop']['label']}" in dlc.show(table, scenes).html
    predictor = pickle.loads(pickle.dumps(dlc.Predictor(detector.path, **chain)))
    predicted = predictor([f"{scenes}/{row['file']}" for row in rows]).to_pylist()
    predicted = [{"file": row["file"], **other} for row, other in zip(rows, predicted)]
    check_crops(rows, scenes, classifier)
    check_crops(predicted, scenes, classifier)
    assert rows == predicted == dlc.infer(detector.path, scenes, **options).to_pylist()


def run(*arguments, status=0):
    ended = subprocess.run(["dlc", *arguments], capture_output=True, text=True)
    assert ended.returncode == status, ended.stderr
    return ended.stderr


def test_an_empty_box_costs_only_its_own_crop(detector, classifier):
    Path("scenes").mkdir()
    # One of its boxes covers less than half of the upper pixel.
    Image.fromarray(np.uint8([[[255, 0, 0]] * 9, [[0, 0, 0]] * 9])).save("scenes/thin.png")
    chain = ["infer", detector.path, "scenes", "--threshold=0.1", "--each-box", classifier.path]
    chain += ["--embeddings", "--normalize"]
    assert "crop.error" in run(*chain, "--out=rows.jsonl")
    run(*chain, "--out=parts/", "--report=report.html")
    for row in [json.loads(Path("rows.jsonl").read_text()), *pq.read_table("parts").to_pylist()]:
        whole, _, empty = (box["crop"] for box in row["boxes"])
        assert np.linalg.norm(whole["embedding"]) == pytest.approx(1)
        assert "covers no pixel" in empty.pop("error")
        assert empty == {"label": None, "confidence": None, "embedding": None}
    assert f"animal: {whole['label']}" in Path("report.html").read_text()


def test_options_that_cannot_work_are_refused(detector, classifier):
    for model, options, reason in [
        (classifier, {"tile": 32}, "--tile does not apply"),
        (classifier, {"each_box": classifier.path}, "--each-box does not apply"),
        (detector, {"each_box": detector.path}, "takes a classifier or an embedding model"),
        (detector, {"each_box": classifier.path, "labels": ["a", "b"]}, "species.*zero-shot"),
        (detector, {"each_box": classifier.path, "normalize": True}, "species.*--normalize"),
        (detector, {"tile": 32, "overlap": 1}, "below 1"),
        (detector, {"overlap": 0.5}, "--tile"),
    ]:
        with pytest.raises(dlc.InvalidInputError, match=reason):
            dlc.infer(model.path, "photos", **options)


def test_a_notice_says_if_the_second_model_cuts_off_edges(detector, classifier):
    settings = {"size": {"shortest_edge": 9}, "crop_size": 8, "do_normalize": True}
    Path("preprocessor_config.json").write_text(json.dumps(settings))
    chain = ["infer", detector.path, "photos", "--out=rows.jsonl", "--each-box"]
    assert "cuts off the edges" in run(*chain, "colors.onnx")
    assert "cuts off the edges" not in run(*chain, classifier.path)


def test_only_tiles_allow_more_than_64_megapixels(detector):
    Path("large").mkdir()
    image = Image.new("L", (9_600, 7_200))
    image.paste(255, (9_000, 6_600, 9_300, 7_200))
    for extension in ["png", "tif", "jpg"]:
        image.save(f"large/image.{extension}", compress_level=1)
    rows = dlc.infer(detector.path, "large", tile=1_200, overlap=0, threshold=0.2).to_pylist()
    assert [row["boxes"][0]["box"] for row in rows] == [[9_000, 6_600, 9_300, 7_200]] * 3
    run("infer", detector.path, "large", "--out=rows.jsonl", status=3)
    assert Path("rows.jsonl").read_text().count("with --tile") == 3


def test_an_image_with_endless_tiles_leaves_time_for_another_job(cluster, detector):
    Path("photos/large").mkdir()
    for node in range(3):
        Image.new("L", (6_000, 6_000)).save(f"photos/large/{node}.png")
    # This job has 35 million tiles.
    endless = cluster.submit(detector.path, "./photos/large", tile=SIDE, overlap=0.97)
    wait_until(lambda: endless.status().state == "IN_PROGRESS")
    other = cluster.submit("colors.onnx", "./photos/*.png", batch_size=1)
    wait_until(lambda: other.status().state == "COMPLETED")
    assert endless.status().rows == 0


def test_an_image_that_takes_several_tasks_gets_the_same_boxes(cluster, detector):
    """A node must resume the image in each task, or the job would never end. The reference is
    `dlc.Predictor`, which never suspends an image."""
    image = Image.new("L", (6_400, 6_400))
    for corner in range(0, 6_400, 320):
        image.paste(255, (corner, corner, corner + 20, corner + 20))
    image.save("photos/long.png", compress_level=1)
    options = {"tile": SIDE, "overlap": 0}
    job = cluster.submit(detector.path, "./photos/long.png", **options)
    [expected] = dlc.Predictor(detector.path, **options)(["photos/long.png"]).to_pylist()
    wait_until(lambda: job.status().state == "COMPLETED")
    assert job.to_arrow()["boxes"].to_pylist() == [expected["boxes"]]
    assert len(expected["boxes"]) == 40


def test_a_chain_survives_its_coordinator_and_continues_its_table(node, detector, classifier):
    scenes = write_scenes("./photos/scenes", 200)
    members = json.loads(command("--node", node, "--json", "list_mem"))["members"]
    by_role = {member["role"]: member for member in members}
    [coordinator] = children_with(by_role["coordinator"]["name"])
    address = by_role["standby"]["addr"]
    cluster = dlc.connect(address)
    options = {"each_box": classifier.path, "top": 2, "threshold": 0.3, "tile": 64}

    def submit(**changes):
        chosen = {**options, "batch_size": 1, **changes}
        return cluster.submit(detector.path, scenes, out="tables/t/", **chosen)

    job = submit()
    command("--node", address, "pause", str(job.id))
    assert job.status().rows < 200
    command("--node", address, "resume", str(job.id))
    coordinator.send_signal(signal.SIGKILL)
    job.wait()
    write_scenes(f"{scenes}/new", 5, seed=1)
    assert submit().summary().computed == 5
    rows = pq.read_table("tables/t").to_pylist()
    assert len({row["file"] for row in rows}) == len(rows) == 205
    check_crops(rows, scenes, classifier)
    for changes, reason in [
        ({"each_box": "colors.onnx"}, "weights for --each-box"),
        ({"each_box": None, "top": None}, "--each-box"),
        ({"tile": 100}, "--tile 64"),
        ({"overlap": 0.5}, "--overlap of 12 pixels"),
    ]:
        with pytest.raises(dlc.DlcError, match=reason):
            submit(**changes)
