"""`Model.from_onnx` without torch. `make test SUITE=models` tries 500 functions."""

import io
import json
import re
import subprocess
from pathlib import Path

import cv2
import differential
import numpy as np
import onnx
import pytest
from conftest import COLORS, require_file
from PIL import Image, ImageCms, ImageFilter, ImageOps
from pyarrow import parquet

import dlc
from dlc_export import Refusal
from dlc_export.preprocessing import Preprocessing


def shrink(image):
    return np.float32(image.convert("RGB").resize((8, 8))).transpose(2, 0, 1) / 255


def write_graph(signature, body):
    text = f'<ir_version: 8, opset_import: ["" : 17]> model {signature} {{ {body} }}'
    onnx.save(onnx.parser.parse_model(text), "model.onnx")
    return "model.onnx"


def test_generated_functions_give_pythons_tensors():
    require_file("data/photographs/coffee.png", "make data")
    print(differential.check("dlc", 12))


@pytest.mark.parametrize("name", ["BOX", "BILINEAR", "HAMMING", "BICUBIC", "LANCZOS"])
def test_nearly_transparent_pixels_are_resized_exactly_as_in_pillow(name):
    def function(image):
        resized = image.resize((24, 20), Image.Resampling[name])
        return np.float32(resized.convert("RGB")).transpose(2, 0, 1)

    random = np.random.default_rng(0)
    Path("faint").mkdir()
    for index in range(40):
        height, width = np.exp(random.uniform(0, 6, 2)).astype(int)
        pixels = random.integers(0, [256, 256, 256, 64], (height, width, 4), np.uint8)
        exif = Image.Exif()
        exif[differential.ORIENTATION] = 1 + index % 8
        Image.fromarray(pixels).save(f"faint/{index}.png", exif=exif)
    differential.write_identity("identity.onnx", 4)
    rows = dlc.infer(dlc.Model.from_onnx("identity.onnx", function), "faint").to_pylist()

    assert len(rows) == 40
    for row in rows:
        image = ImageOps.exif_transpose(Image.open(Path("faint", row["file"])))
        expected = function(image).ravel()
        np.testing.assert_allclose(row["y"], expected, atol=0.01, err_msg=str(image.size))


def stretch(image):
    return image.resize((24, 20))


def stretch_width_first(image):
    return stretch(image.resize((24, image.height)))


def stretch_floats(image):
    return np.dstack([stretch(channel.convert("F")) for channel in image.split()])


def on_rgb(resize):
    """Returns a preprocessing function that applies `resize` to an RGB image."""
    return lambda image: np.float32(resize(image.convert("RGB"))).transpose(2, 0, 1)


@pytest.mark.parametrize(
    ("resize", "order"),
    [
        (stretch_width_first, "width-first"),
        (stretch_floats, "width-first"),
        (lambda image: image.resize((320, 32), Image.Resampling.BOX), "by-shape"),
        (lambda image: ImageOps.cover(image, (420, 420)).crop((0, 0, 99, 99)), "by-shape"),
        (lambda image: ImageOps.fit(image, (24, 20)), "by-shape"),
        (lambda image: ImageOps.pad(image, (24, 24), color="gray"), "by-shape"),
    ],
)
def test_the_order_of_a_resizes_passes_is_measured(resize, order):
    [step] = Preprocessing(on_rgb(resize)).steps
    assert step.resize.order == order


def test_a_table_is_continued_after_pillow_has_changed_its_order():
    Path("images").mkdir()
    differential.write_identity("identity.onnx", 4)
    for index, resize in enumerate([stretch_width_first, stretch]):
        Image.new("RGB", (30, 90)).save(f"images/{index}.png")
        dlc.infer(dlc.Model.from_onnx("identity.onnx", on_rgb(resize)), "images", out="table/")
    assert parquet.read_table("table").num_rows == 2


def test_the_bias_of_the_box_filter_counts_as_rounding():
    def function(image):
        square = image.convert("RGB").crop((0, 0, 56, 56))
        return np.float16(square.resize((25, 25), Image.Resampling.BOX)) / 255

    assert "25x25 (box)" in Preprocessing(function).summary


def test_transparent_padding_before_a_resize_is_refused():
    def function(image):
        # The crop pads a smaller image with zeros, also in the alpha channel.
        resized = image.crop((0, 0, 60, 60)).resize((20, 20), Image.Resampling.HAMMING)
        return np.float32(resized.convert("RGB")).transpose(2, 0, 1)

    with pytest.raises(Refusal, match="what the preprocessing does with transparency"):
        Preprocessing(function)
    assert Preprocessing(lambda image: function(image.convert("RGB"))).modes.treatments == {}


def test_the_positions_of_two_windows_are_found_together():
    def function(image):
        square = ImageOps.pad(image.convert("RGB"), (max(image.size),) * 2, centering=(1, 1))
        return np.float32(square.resize((46, 46)).crop((0, 0, 24, 24))).transpose(2, 0, 1)

    assert re.search("bottom right.*top left", Preprocessing(function).summary)


def test_formulas_that_differ_for_few_sizes_are_told_apart():
    def function(image):
        size = [round(side * (114 / max(image.size))) for side in image.size]
        return np.float32(image.convert("RGB").resize(size)).transpose(2, 0, 1)

    [step] = Preprocessing(function).steps
    assert step.resize.apply((428, 321)) == [114, 85]


def test_a_function_at_the_limit_of_rounding_gets_all_checks():
    def function(image):
        size = [int(side / max(image.size) * 138 + 0.5) for side in image.size]
        left, top = (round((side - 92) / 2) if side > 92 else -((92 - side) // 2) for side in size)
        resized = image.convert("L").resize(size, Image.Resampling.BOX)
        return np.float32(resized.crop((left, top, left + 92, top + 92)))

    [step] = Preprocessing(function).steps
    assert step.window.crop == "even"


def test_a_large_crop_does_not_hide_the_treatment_of_palettes():
    def function(image):
        left, top = ((side - 212) // 2 for side in image.size)
        cropped = image.convert("RGB").crop((left, top, left + 212, top + 212))
        return np.float32(
            cv2.resize(np.asarray(cropped), (84, 24), interpolation=cv2.INTER_LANCZOS4)
        )

    assert Preprocessing(function).modes.treatments == {}


def test_a_gray_image_with_other_padding_is_named():
    def function(image):
        padded = cv2.copyMakeBorder(
            np.asarray(image.resize((30, 28))),
            0,
            2,
            0,
            0,
            cv2.BORDER_CONSTANT,
            value=(122, 116, 104),
        )
        return np.float32(Image.fromarray(padded).convert("RGB")).transpose(2, 0, 1)

    assert "gray" in Preprocessing(function).modes.unmatched


def test_a_difference_from_python_is_named_at_every_use():
    def function(image):
        # For a palette image, the array has the indices.
        return shrink(Image.fromarray(np.asarray(image)))

    model = dlc.Model.from_onnx("colors.onnx", function)
    for _ in range(2):
        command = ["dlc", "infer", model, "photos", "--out", "rows.jsonl"]
        ended = subprocess.run(command, capture_output=True, text=True, check=True)
        assert ended.stderr.count("palette images converted to RGB first, unlike in Python") == 1


def with_draft(image):
    image.draft("RGB", (8, 8))
    return shrink(image)


def with_profile(image):
    if profile := image.info.get("icc_profile"):
        image = ImageCms.profileToProfile(
            image, io.BytesIO(profile), ImageCms.createProfile("sRGB")
        )
    return shrink(image)


def with_twelve_bits(image):
    return shrink(
        Image.fromarray(np.uint8(np.asarray(image) >> 4)) if image.mode == "I;16" else image
    )


@pytest.mark.parametrize(
    "function, cause",
    [
        (lambda image: shrink(image) + np.random.random() / 20, "is random"),
        (lambda image: shrink(ImageOps.autocontrast(image)), "minimum and maximum"),
        (lambda image: shrink(image.filter(ImageFilter.BoxBlur(2))), "nearest settings"),
        (lambda image: shrink(image) / max(shrink(image).max(), 1e-6), "brightest"),
        (lambda image: shrink(image.crop(image.getbbox())), "trims"),
        (
            lambda image: shrink(image.rotate(180) if image.mode == "RGBA" else image),
            "transparency",
        ),
        (with_draft, "image.draft"),
        (with_profile, "color profile"),
        (with_twelve_bits, "16-bit"),
        (lambda image: [shrink(image)] * 2, "one tensor"),
        (lambda image: shrink(image)[:, 1:, 1:].missing, "fails on an RGB image"),
        (lambda image: np.float32(image.resize((9, 9))), "the model fails on the tensor"),
    ],
)
def test_a_refusal_names_its_cause(function, cause):
    with pytest.raises(dlc.UnsupportedModelError, match=cause):
        dlc.Model.from_onnx("colors.onnx", function)


def test_the_task_is_never_guessed_and_an_explicit_one_wins():
    raw = dlc.infer(dlc.Model.from_onnx("colors.onnx", shrink), "photos").to_pylist()[0]
    assert raw["logits"] == pytest.approx([1, 0, 0], abs=1e-5)
    dlc.Model.from_onnx("colors.onnx", shrink, labels=COLORS, task="multi-label").save("tagger")
    Path("colors.onnx").unlink()
    for options, confidence in [
        ([], 1 / (1 + 1 / np.e)),
        (["--task=classification"], np.e / (np.e + 2)),
    ]:
        command = ["dlc", "infer", "tagger/", "./photos", "--out", "rows.jsonl", *options]
        subprocess.run(command, check=True)
        row = json.loads(Path("rows.jsonl").read_text().partition("\n")[0])
        assert (row["label"], row["confidence"]) == ("red", pytest.approx(confidence, abs=1e-4))


def test_a_model_that_mixes_its_batch_gets_one_image_at_a_time():
    path = write_graph(
        "(float[n, 3, 8, 8] x) => (float[n, 3] y)",
        """own = ReduceMean<axes = [2, 3], keepdims = 0>(x)
           all = ReduceMean<axes = [0]>(own)
           y = Add(own, all)""",
    )
    for number in range(12, 120):
        Path(f"photos/{number}.png").write_bytes(Path(f"photos/{number % 3:02}.png").read_bytes())
    rows = dlc.infer(dlc.Model.from_onnx(path, shrink), "photos")["y"].to_pylist()
    assert {np.count_nonzero(np.round(row, 3)) for row in rows} == {1}


@pytest.mark.parametrize(
    "shape", ["uint8[n, 8, 6]", "float16[2, 8, 6, 1]", "float[8, 6]", "float[1, 1, 8, 6]"]
)
def test_a_gray_input_may_have_any_axes_and_type(shape):
    def function(image):
        return np.asarray(image.convert("L").resize((6, 8)))

    axis = 0 if shape == "float[8, 6]" else 1
    body = f"z = Cast<to = 1>(x)\ny = Flatten<axis = {axis}>(z)"
    model = dlc.Model.from_onnx(write_graph(f"({shape} x) => (float[m, 48] y)", body), function)
    Image.linear_gradient("L").rotate(30).save("photos/00.png")
    row = dlc.infer(model, "photos")["y"][0].as_py()
    assert row == pytest.approx(function(Image.open("photos/00.png")).ravel(), abs=1.01)


def test_a_pixel_mask_marks_the_padding():
    def function(image):
        content = ImageOps.contain(image.convert("RGB"), (16, 16))
        pixels = np.zeros((3, 16, 16), np.float32)
        mask = np.zeros((16, 16), np.int64)
        pixels[:, : content.height, : content.width] = np.float32(content).transpose(2, 0, 1) - 99.5
        mask[: content.height, : content.width] = 1
        return {"pixel_values": pixels, "pixel_mask": mask}

    path = write_graph(
        "(float[n, 3, 16, 16] x, int64[n, 16, 16] pixel_mask)"
        "=> (float[n, 768] y, int64[n, 256] mask)",
        "y = Flatten(x)\nmask = Flatten(pixel_mask)",
    )
    Image.new("RGB", (40, 10)).save("photos/00.png")
    rows = dlc.infer(dlc.Model.from_onnx(path, function), "photos").to_pylist()
    assert [sum(row["mask"]) for row in rows[:2]] == [64, 256]
    assert rows[0]["y"][:256] == pytest.approx([-99.5] * 64 + [0] * 192, abs=0.01)


def test_jobs_with_and_without_full_decode_keep_their_own_pixels(cluster):
    def function(image):
        return np.float32(image.convert("RGB").resize((8, 8))).transpose(2, 0, 1)

    path = write_graph("(float[n, 3, 8, 8] x) => (float[n, 192] y)", "y = Flatten(x)")
    model = dlc.Model.from_onnx(path, function)
    noise = np.random.default_rng(0).integers(0, 256, (17, 17, 3), np.uint8)
    for number in range(60):
        Image.fromarray(noise).resize((131, 131), Image.Resampling.NEAREST).save(
            f"photos/{number}.jpg"
        )
    expected = function(Image.open("photos/0.jpg")).ravel()
    jobs = [
        cluster.submit(model, "./photos/*.jpg", precision="half", full_decode=flag, batch_size=4)
        for flag in (False, True)
    ]
    reduced, full = (abs(job.wait().to_arrow()["y"].to_pylist() - expected).mean(1) for job in jobs)
    assert full.max() < 0.1 < reduced.min()
