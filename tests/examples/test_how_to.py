"""Runs the commands of each how-to page. The hub's models are real, and the reader's own are tiny.

`test_NAME` gets the page NAME.md, and fails unless it takes all of the page's blocks.
"""

import io
import json
import shutil
import signal
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

import datasets
import deltalake
import duckdb
import numpy
import pandas
import PIL
import polars
import pyarrow
import pyarrow.parquet
import pytest
import torch
import transformers
from chat_server import ChatServer, completion
from conftest import ROOT, wait_until
from pages import HOW_TO, Page, check_output
from PIL import ImageOps
from test_examples import tar_shard, upload, upload_all
from tiny_models import write_detector, write_model
from torch import nn
from yolo_cases import Case

import dlc

# These need root, Podman, Kubernetes, Slurm or Prometheus: see tests/platform and installer.sh.
SPECIAL_PAGES = {"containers", "install", "monitor", "slurm"}
COLORS = ["red", "green", "blue"]
ANY_PORT = "127.0.0.1:0"


def test_each_page_has_a_test():
    names = {path.stem for path in HOW_TO.glob("*.md")} - SPECIAL_PAGES
    assert {f"test_{name.replace('-', '_')}" for name in names} <= set(globals())


@pytest.fixture
def page(request, workspace, sample, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(Path.cwd()))
    monkeypatch.setenv("DLC_HTTP", ANY_PORT)
    for name, path in sample.items():
        Path("photos", name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, Path("photos", name))
    with Page(request.node.name.removeprefix("test_").replace("_", "-")) as page:
        page.variables.update(dlc=dlc, numpy=numpy)
        yield page
    assert not page.blocks, "the test has not reached these blocks"


@pytest.fixture
def introducer(page, monkeypatch):
    """The address of the introducer of a cluster, whose only node is in DLC_NODE."""
    address = page.start_server(f"dlc introducer --listen {ANY_PORT}")
    options = f"--introducer {address} --name first --data-dir first --share street"
    copy_photographs("street")
    monkeypatch.setenv("DLC_NODE", page.start_server(f"dlc node --join {options}"))
    wait_until(lambda: "coordinator" in members())
    return address


def members(*options):
    return subprocess.run(["dlc", *options, "list_mem"], capture_output=True, text=True).stdout


def copy_photographs(directory):
    shutil.copytree(ROOT / "data/photographs", directory)


def shrink(image):
    return numpy.float32(image.convert("RGB").resize((8, 8))).transpose(2, 0, 1) / 255


def export(module, shape, path):
    torch.onnx.export(module.eval(), (torch.zeros(shape),), path, external_data=False)


def test_bucket(page, store):
    photographs = (ROOT / "data/photographs").iterdir()
    upload_all(store, "data/street", {path.name: path for path in photographs})
    page.skip("export AWS_")
    # All nodes are on this machine, so no other host needs the key.
    page.replacements = {"0.0.0.0:6000": ANY_PORT, "0.0.0.0:7000": ANY_PORT, "node2 node3": ""}
    page.replacements["node1:6000"] = page.start_server(page.take("sh"))
    command = page.take("sh")
    nodes = [page.start_server(f"DLC_NAME=node{number} {command}") for number in (1, 2, 3)]
    wait_until(lambda: members("--node", nodes[0]).count("standby") == 2)
    page.replacements["localhost:7000"] = nodes[0]
    page.run()
    page.run()
    assert len(pandas.read_parquet("s3://data/tables/boxes/")) == 4


def test_detection(page, introducer):
    page.run()
    page.run()
    assert set(pandas.read_csv("boxes.csv")["label"].dropna()) == {"person"}
    rows = [json.loads(line) for line in Path("boxes.jsonl").read_text().splitlines()]
    images = [
        {"id": number, "file_name": row["file"], "width": row["width"], "height": row["height"]}
        for number, row in enumerate(rows)
    ]
    # The page shows a figure for small, medium and large objects.
    objects = [
        {"id": side, "image_id": 0, "category_id": 1, "bbox": [0, 0, side, side], "area": side**2}
        for side in (10, 50, 200)
    ]
    coco = {"images": images, "annotations": objects, "categories": [{"id": 1, "name": "cat"}]}
    Path("instances.json").write_text(json.dumps(coco))
    page.run()


def test_duplicates(page):
    original = min(Path("photos").rglob("*.jpg"))
    PIL.Image.open(original).save("photos/a-recompressed-copy-with-a-long-name.jpg", quality=70)
    page.run()
    copies = pandas.read_csv("duplicates.csv").query("not keep")
    assert list(copies["nearest"]) == [str(original.relative_to("photos"))]


def test_embeddings(page):
    page.run()
    page.run_python()
    assert page.variables["embeddings"].shape == (40, 384)


def test_engines(page, flowers):
    # `make test SUITE=engines` runs these calls, each in its own engine.
    page.skip("import dlc")
    page.run_python(pyarrow=pyarrow, jpeg=flowers["daisy"][0].read_bytes())


def test_gpu(page):
    page.replacements["make gpu-libraries"] = ""
    page.replacements["cuda"] = "cpu"
    assert "rows" in page.run()


def test_masks(page):
    torch.manual_seed(0)
    copy_photographs("streets")
    copy_photographs("products")
    segmenter = nn.Conv2d(3, len(COLORS), 1)
    dlc.Model.from_torch(segmenter, shrink, labels=COLORS, task="segmentation").save("segformer")
    dlc.Model.from_torch(nn.Conv2d(3, 1, 1), shrink, task="depth").save("depth-anything")
    export(nn.Conv2d(3, 1, 1), [1, 3, 8, 8], "rmbg.onnx")
    Path("preprocessor_config.json").write_text('{"size": 8, "image_mean": 0.5, "image_std": 1}')
    page.run()
    weights = SimpleNamespace(transforms=lambda: shrink)
    page.run_python(deeplab=segmenter, weights=weights, names=COLORS)
    page.run_python(table=pyarrow.parquet.read_table("depths.parquet"), io=io, PIL=PIL)
    assert page.variables["depth"].max() == pytest.approx(page.variables["row"]["depth_max"])


class MeanColor(nn.Module):
    def forward(self, pixels):
        return pixels.mean((1, 2)) / 255


def test_own_model(page, store, sample):
    torch.manual_seed(0)
    page.run_python(module=nn.Sequential(nn.Flatten(), nn.Linear(3 * 8 * 8, 2)), transform=shrink)

    export(MeanColor(), [1, 448, 448, 3], "tagger.onnx")
    page.run_python(ImageOps=ImageOps, tags=COLORS)
    store.create_dir("photos")
    upload_all(store, "photos", sample)
    page.run()

    config = transformers.ResNetConfig(embedding_size=8, hidden_sizes=[16], depths=[1])
    transformers.ResNetForImageClassification(config).save_pretrained("checkpoint")
    transformers.ViTImageProcessor().save_pretrained("checkpoint")
    page.run()

    write_model("dinov2.onnx", "image_embeds", numpy.ones((3, 16)))
    Path("preprocessor_config.json").unlink()
    page.run(status=1)


def test_prompts(page):
    # `make test SUITE=models PARTS=prompts` has real servers.
    page.skip("llama-server")
    Path("photos").rename("scans")
    receipt = {"shop": "Tea House", "total": 4.5}
    with ChatServer() as server:
        server.reply = lambda call: completion(json.dumps(receipt))
        page.replacements["http://localhost:8000/v1"] = server.url
        page.run()
        page.run()
        page.run()
        assert list(pandas.read_parquet("receipts")["total"]) == [4.5] * 40
        page.run_python()
        assert page.variables["table"]["shop"][0].as_py() == "Tea House"
    page.skip("dlc node --join")
    page.skip("#!/bin/bash")


def test_resume(page, flowers):
    for number, path in enumerate(flowers["roses"][:60]):
        shutil.copy(path, f"photos/{'blurred' if number < 3 else 'sharp'}-{path.name}")
    Path("photos/tulips").rename("photos/nas")
    _, interrupted, continued = (step.splitlines() for step in page.take("console").split("$ "))
    process = page.start(f"exec {interrupted[0]} 2>&1")
    wait_until(lambda: any(Path("embeddings").glob("_lease-*")))
    process.send_signal(signal.SIGINT)
    check_output(interrupted[1:], process.communicate()[0])
    # The first run may have been interrupted before it had a row.
    assert "has 100 rows" in page.run_script(continued[0])

    page.replacements["~/camera"] = "photos/daisy"
    assert "8 computed, 100 unchanged" in page.run()
    assert "3 vanished" in page.run()
    assert len(pandas.read_parquet("embeddings")) == 105

    for day in ("monday", "tuesday"):
        Path(f"{day}.csv").write_text(f"id,path\n{day},photos/{flowers['daisy'][0].name}\n")
    page.run()
    assert sorted(pandas.read_parquet("products")["id"]) == ["monday", "tuesday"]

    Path("photos/nas").rename("unmounted")
    Path("photos/nas").mkdir()
    page.run(status=3)
    page.run_python(pandas=pandas, polars=polars, duckdb=duckdb, datasets=datasets)


def test_rotate_key(page, introducer):
    token = Path("first/token").read_text()
    page.replacements["/etc/dlc"] = "dlc"
    page.run()
    for step in page.take("sh").splitlines():
        page.run_script(step)
        # The page tells the reader to wait here.
        time.sleep(2)
        assert "coordinator" in members()
    wait_until(lambda: Path("first/token").read_text() != token)
    assert "coordinator" in members("--cluster-key", "new.key")
    assert not members("--cluster-key", "old.key")


def test_large_job(page, store, flowers):
    upload(store, "data/shards/0.tar", tar_shard(flowers["daisy"][:4]))
    page.skip("tar xzf")
    assert "4 rows" in page.run()
    assert "4 rows" in page.run()


def test_shards(page, store, flowers):
    paths = flowers["daisy"][:4]
    images = pyarrow.table({"id": range(4), "image": [path.read_bytes() for path in paths]})
    urls = pyarrow.table({"id": range(4), "url": [f"s3://data/own/{path.name}" for path in paths]})
    pyarrow.parquet.write_table(images, "data/train/0.parquet", filesystem=store)
    pyarrow.parquet.write_table(urls, "data/urls.parquet", filesystem=store)
    upload_all(store, "data/own", {path.name: path for path in paths})
    upload(store, "data/shards/0.tar", tar_shard(paths))
    for _ in range(4):
        assert "4 rows" in page.run()
    deltalake.write_deltalake("products", images)
    page.run_python(deltalake=deltalake)
    assert deltalake.DeltaTable("labels").to_pandas()["label"][0] == "daisy"


def test_spot_machines(page, introducer):
    page.replacements["HOST:6000"] = introducer
    page.start_server(page.take("sh"))
    wait_until(lambda: "worker" in members())


def test_yolo(page):
    page.skip("yolo export")
    model, images = Case(0).write()
    model.rename("yolo11n-seg.onnx")
    images.rename("frames")
    page.run()
    page.run_python()
    assert page.variables["classes"][0] == "zebra" and page.variables["pixels"].ndim == 2
    page.replacements["bin/examples"] = str(HOW_TO.parents[1] / "examples")
    page.run()
    assert len(list(Path("dataset/labels").iterdir())) == 4
    page.skip("label-studio-converter")


def test_several_models(page):
    write_detector("./yolo11n.onnx")
    page.run()
    page.run_python()
    assert page.variables["large"].columns == ["file", "label", "objects", "taken_at"]
    page.run_python()
    assert page.variables["table"]["metadata"].null_count == 0


def test_tiles_and_crops(page):
    copy_photographs("aerial")
    copy_photographs("traps")
    write_detector("trees/model.onnx")
    page.run()
    write_model("species.onnx", "logits", numpy.eye(3))
    dlc.Model.from_onnx("species.onnx", shrink, labels=COLORS).save("species")
    page.run()
    page.run_python()
    assert page.variables["box"]["crop"]["label"] in COLORS


def test_upgrade(page, introducer):
    page.run_script("mv photos pets; dlc upload_data pets; dlc infer lenet pets; dlc wait 0")
    page.skip("sudo systemctl")
    page.skip("tar xzf")
    page.run()
    page.replacements["results 7"] = "results 0"
    page.run()
    assert len(pandas.read_parquet("backup/7.parquet")) == 40
    assert len(list(Path("backup/pets").rglob("*.jpg"))) == 40
    page.skip("sudo systemctl")
    page.skip("sudo systemctl")


def test_watch(page, introducer):
    page.run_script("for job in 0 1 2 3; do dlc infer lenet street; done")
    assert "&job=3" in page.run()


def test_precision(page):
    assert "float32" in page.run()
    assert len(pandas.read_parquet("embeddings/")) == 40


def test_zero_shot(page):
    Path("bin").symlink_to(ROOT / "bin")
    shutil.copytree("photos", "examples")
    page.run()
    page.run()
    assert Path("hits.html").read_text().count("<img") == 10
    page.run()
    page.run()
    assert len(list(Path("sorted").rglob("*.jpg"))) == 40
    assert "35 of 40" in page.run()


def test_the_concept_page_on_verification(monkeypatch, tmp_path):
    # dlc verifies a model only once, so an earlier run's cache would hide the page's output.
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    write_model("tiny.onnx", "embedding", numpy.eye(3), side=32)
    copy_photographs("digits")
    with Page("../concepts/verification") as page:
        page.run_python()
        page.run()
