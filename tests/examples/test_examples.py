"""Runs each program in bin/examples as a user would, and checks what it finds."""

import io
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import numpy
import pandas
import pyarrow
import pyarrow.parquet
import pytest
import timm
import torch
from PIL import Image
from torchvision import transforms
from transformers import pipeline

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "bin/examples"
LINES_MAX = 30
TRAINING_IMAGES_PER_CLASS = 40


def run(name, *arguments):
    """Returns the lines of the example's standard output."""
    interpreter = sys.executable if name.endswith(".py") else "sh"
    command = [interpreter, EXAMPLES / name, *arguments]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
    print(output)
    return output.splitlines()


def upload(store, path, content):
    with store.open_output_stream(path) as file:
        file.write(content)


def upload_all(store, prefix, files):
    for name, path in files.items():
        upload(store, f"{prefix}/{name}", path.read_bytes())


@pytest.mark.parametrize("path", sorted(EXAMPLES.glob("*.[ps][yh]")), ids=lambda path: path.name)
def test_each_example_is_short_and_listed(path):
    assert len(path.read_text().splitlines()) <= LINES_MAX
    assert f"({path.name})" in (EXAMPLES / "README.md").read_text()


def test_classify_table(store, sample):
    upload_all(store, "data/products", sample)
    urls = [f"s3://data/products/{name}" for name in [*sample, "missing.jpg"]]
    products = pyarrow.table({"id": range(len(urls)), "image_url": urls})
    pyarrow.parquet.write_table(products, "data/products.parquet", filesystem=store)

    output = run("classify_table.py", "s3://data/products.parquet", "labels.parquet")

    rows = pandas.read_parquet("labels.parquet")
    assert list(rows["id"]) == list(range(len(urls)))
    assert list(rows["file"]) == urls
    assert output[-1].startswith(f"product {len(sample)}: ")
    classify = pipeline("image-classification", "microsoft/resnet-50")
    for row, path in zip(rows.itertuples(), sample.values()):
        scores = {result["label"]: result["score"] for result in classify(str(path))}
        assert row.confidence == pytest.approx(scores[row.label], abs=0.03)
        assert row.confidence == pytest.approx(max(scores.values()), abs=0.03)


def tar_shard(paths):
    """Each photograph has its class as the caption."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as shard:
        for path in paths:
            shard.add(path, path.name)
            caption = tarfile.TarInfo(f"{path.stem}.txt")
            caption.size = len(path.parent.name)
            shard.addfile(caption, io.BytesIO(path.parent.name.encode()))
    return content.getvalue()


def test_search_shards(store, sample):
    paths = list(sample.values())
    for number in range(4):
        upload(store, f"data/shards/{number}.tar", tar_shard(paths[number::4]))
    example = paths[0]

    output = run("search_shards.py", "s3://data/shards/*.tar", example)

    results = [line.split() for line in output]
    assert results[0] == ["1.000", f"0.tar/{example.name}", "daisy"]
    assert [caption for _, _, caption in results].count("daisy") >= 4


def test_near_duplicates(store, sample):
    upload_all(store, "data/album", sample)
    originals = list(sample)[::8]
    for name in originals:
        image = Image.open(sample[name])
        copy = io.BytesIO()
        image.resize((image.width * 4 // 5, image.height * 4 // 5)).save(copy, "JPEG", quality=70)
        upload(store, f"data/album/{name}.copy.jpg", copy.getvalue())

    output = run("near_duplicates.py", "s3://data/album")

    pairs = {frozenset(line.split()[1:]) for line in output}
    assert pairs == {frozenset([name, f"{name}.copy.jpg"]) for name in originals}


def test_draw_boxes():
    Path("photos").mkdir()
    for name in ["chelsea.png", "coffee.png"]:
        shutil.copy(ROOT / "data/photographs" / name, "photos")

    output = dict(line.split(": ") for line in run("draw_boxes.py", "photos", "annotated"))

    assert "cat" in output["chelsea.png"].split(", ")
    assert "cup" in output["coffee.png"].split(", ")
    detections = pipeline("object-detection", "facebook/detr-resnet-50")("photos/coffee.png")
    cup = next(found["box"] for found in detections if found["label"] == "cup")
    pixels = numpy.asarray(Image.open("annotated/coffee.png.jpg"))
    red, green, _ = pixels[cup["ymin"] : cup["ymax"], cup["xmin"] + 1].mean(axis=0)
    assert red > 200 and green < 60, "the left edge of the cup is not marked"


def train_on_last_photographs(flowers):
    """Returns a ResNet-18 whose last layer is a ridge regression on ImageNet's embeddings."""
    module = timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=0).eval()
    transform = transforms.Compose(
        [transforms.Resize(256), transforms.CenterCrop(224), transforms.ToTensor()]
        + [transforms.Normalize(module.pretrained_cfg["mean"], module.pretrained_cfg["std"])]
    )
    paths = [path for paths in flowers.values() for path in paths[-TRAINING_IMAGES_PER_CLASS:]]
    with torch.no_grad():
        embeddings = module(torch.stack([transform(Image.open(path)) for path in paths]))
        targets = torch.eye(len(flowers)).repeat_interleave(TRAINING_IMAGES_PER_CLASS, dim=0)
        covariance = embeddings.T @ embeddings + 10 * torch.eye(embeddings.shape[1])
        weights = torch.linalg.solve(covariance, embeddings.T @ targets).T
    return {**module.state_dict(), "fc.weight": weights, "fc.bias": torch.zeros(len(flowers))}


def test_own_pytorch_model(store, flowers, sample):
    torch.save(train_on_last_photographs(flowers), "flowers.pt")
    upload_all(store, "data/garden", sample)

    run("own_pytorch_model.py", "flowers.pt", "s3://data/garden", "labels.parquet")

    rows = pandas.read_parquet("labels.parquet")
    assert sorted(rows["file"]) == sorted(sample)
    assert (rows["label"] == rows["file"].str.split("/").str[0]).mean() >= 0.7


def test_nightly(store, sample):
    def run_night():
        return run("nightly.sh", "s3://data/uploads", "s3://data/embeddings/")[-1]

    first, *later = sample
    upload_all(store, "data/uploads", {name: sample[name] for name in later})
    upload(store, f"data/uploads/{first}", sample[first].read_bytes()[:100])
    assert f"{len(sample)} computed" in run_night()

    upload_all(store, "data/uploads", {first: sample[first], "new.jpg": sample[first]})
    assert f"2 computed, {len(later)} unchanged" in run_night()

    rows = pandas.read_parquet("s3://data/embeddings/").set_index("file")
    assert sorted(rows.index) == sorted([*sample, "new.jpg"])
    assert rows["error"].isna().all()
    assert rows["embedding"]["new.jpg"] == pytest.approx(rows["embedding"][first], abs=1e-3)
