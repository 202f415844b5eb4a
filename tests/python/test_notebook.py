"""The package in a real notebook, and the gallery that it draws there."""

import base64
import io
import re
import shutil
import tarfile
from pathlib import Path

import nbclient
import nbformat
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import COLORS
from PIL import Image
from tiny_models import write_detector

import dlc

PATHS = [f"photos/{number:02}.png" for number in range(3)]
RECTANGLE = r'<rect x="(.*?)" y="(.*?)"\s+width="(.*?)"\s+height="(.*?)"'
SETUP = f"""
import datasets, dlc, numpy, pandas
from PIL import Image
paths = {PATHS}
images = [Image.open(path).convert("RGB") for path in paths]
dataset = datasets.Dataset.from_dict({{"image": images[::-1], "label": [2, 1, 0]}})
"""
# Each of these inputs has a red, a green and a blue image.
INPUTS = [
    "images",
    "numpy.stack(images)",
    'pandas.DataFrame({"pixels": map(numpy.asarray, images)}, index=[5, 3, 4])',
    'dataset.sort("label")',
    'dataset.sort("label")["image"]',
    "dataset.select([2, 1, 0]).to_iterable_dataset()",
    'datasets.Dataset.from_dict({"image": paths}).cast_column("image", datasets.Image())',
    '"~/all"',
    '["~/all/00.png", "~/all/01.png", "~/all/02.png"]',
    '["~/first", "~/rest"]',
    '["~/first.tar", "~/rest.tar"]',
]


def write_copies(home):
    for name, paths in {"all": PATHS, "first": PATHS[:1], "rest": PATHS[1:]}.items():
        (home / name).mkdir()
        with tarfile.open(home / f"{name}.tar", "w") as shard:
            for path in paths:
                shutil.copy(path, home / name)
                shard.add(path)


def pictures(html):
    encoded = re.findall('base64,([^"]*)', html)
    return [np.asarray(Image.open(io.BytesIO(base64.b64decode(text)))) for text in encoded]


def colors(html):
    return [COLORS[picture.mean((0, 1)).argmax()] for picture in pictures(html)]


def test_a_notebook_shows_a_bar_and_a_gallery_of_each_kind_of_input():
    write_copies(Path.home())
    shutil.copy("colors.onnx", Path.home())
    shutil.copy("labels.txt", Path.home())
    shutil.copy("preprocessor_config.json", Path.home())
    count = 'dlc.infer("colors.onnx", ["photos/02.png"] * 4000, batch_size=1).num_rows'
    shows = [
        f'inputs = {it}\ndlc.show(dlc.infer("~/colors.onnx", inputs), inputs)' for it in INPUTS
    ]
    cells = list(map(nbformat.v4.new_code_cell, [SETUP, count, *shows]))
    nbclient.NotebookClient(nbformat.v4.new_notebook(cells=cells), timeout=300).execute()
    _, counted, *shown = (cell.outputs for cell in cells)
    assert counted[-1]["data"]["text/plain"] == "4000"
    assert "classifying" in "".join(output.get("text", "") for output in counted)
    for inputs, outputs in zip(INPUTS, shown):
        html = outputs[-1]["data"]["text/html"]
        assert colors(html) == re.findall(r"<b>(\w+)</b> [\d.]+ %<", html) == COLORS, inputs


def test_rows_find_their_images_after_sorting():
    images = [Path(path).read_bytes() for path in PATHS]
    table = pa.table({"photo": images, "tags": [["plain"]] * len(images)})
    pq.write_table(table, "shard.parquet", row_group_size=2)
    pq.write_table(pa.table({"bytes": [images]}), "lists.parquet")
    with pa.output_stream("all.tar.zst") as file, tarfile.open(fileobj=file, mode="w|") as archive:
        for path in PATHS:
            archive.add(path)
    shutil.copy("all.tar.zst", "misnamed.tar")
    shards = ["shard.parquet", "lists.parquet", "all.tar.zst", "misnamed.tar"]
    for inputs in [images, PATHS, *shards, "photos/0[0-2].png"]:
        rows = dlc.infer("colors.onnx", inputs).to_pandas().sort_values("label")
        assert colors(dlc.show(rows, inputs).html) == sorted(COLORS)
    rows = dlc.Predictor("colors.onnx")(images)
    assert colors(dlc.show(rows, images, limit=2).html) == COLORS[:2]
    with pytest.raises(dlc.InvalidInputError, match="2 rows for 3 images"):
        dlc.show(rows.slice(1), images)
    batch = {"id": [7, 8, 9], "bytes": images}
    rows = dlc.Predictor("colors.onnx")(batch).sort_by("label")
    assert colors(dlc.show(rows.slice(0, 2), batch).html) == ["blue", "green"]


def test_a_damaged_archive_costs_only_its_previews():
    Path("shard.tar").write_text("no archive")
    rows = pa.table({"file": ["shard.tar/0.png", PATHS[0]], "error": [None, None]})
    html = dlc.show(rows).html
    assert "not available" in html and len(pictures(html)) == 1


def test_a_gallery_shows_errors_and_true_labels_as_text():
    batch = {"path": [*PATHS[:2], "<hr>.png"], "label": ["red", "<hr>", "blue"]}
    html = dlc.show(dlc.Predictor("colors.onnx", "path")(batch), batch, column="path").html
    assert re.findall(">true: ([^<]*)", html) == ["&#60;hr&#62;"] and "<hr" not in html
    assert "cannot find the file" in html and len(pictures(html)) == 2


def test_a_box_is_drawn_around_its_place_in_the_upright_image():
    write_detector("models/detector.onnx")
    turned = Image.Exif()
    turned[0x0112] = 6
    Image.new("RGB", (80, 76), "blue").save("turned.png", exif=turned)
    rows = dlc.infer("models/detector.onnx", ["turned.png"])
    html = dlc.show(rows).html
    (picture,) = pictures(html)
    assert picture.shape[0] > picture.shape[1] and "<b>plum</b> 80 %<" in html
    assert 'viewBox="0 0 76 80"' in html
    x, y, width, height = map(float, re.search(RECTANGLE, html).groups())
    expected = rows["boxes"][0][0]["box"].as_py()
    np.testing.assert_allclose([x, y, x + width, y + height], expected, atol=0.02)
