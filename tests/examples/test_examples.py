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
from torchvision import models
from transformers import pipeline

import dlc

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "bin/examples"


def run(name, *arguments):
    """Runs an example, and returns the lines of its standard output."""
    command = [sys.executable, EXAMPLES / name, *arguments]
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
    """Builds a tar shard of the photographs, each with its class as the caption."""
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

    embed = pipeline("image-feature-extraction", "facebook/dinov2-small", pool=True)
    embeddings = torch.tensor([embed(str(path))[0] for path in paths])
    similarities, nearest = torch.cosine_similarity(embeddings, embeddings[:1]).topk(5)
    assert len(output) == len(nearest)
    for line, expected, number in zip(output, similarities.tolist(), nearest.tolist()):
        similarity, file, caption = line.split()
        assert (file, caption) == (
            f"{number % 4}.tar/{paths[number].name}",
            paths[number].parent.name,
        )
        assert float(similarity) == pytest.approx(expected, abs=0.01)


@pytest.fixture
def photos():
    """A directory with four photographs and a damaged file."""
    shutil.copytree(ROOT / "data/photographs", "photos/june")
    Path("photos/damaged.jpg").write_text("no image")
    return Path("photos")


def read_files(directory):
    files = (path for path in Path(directory).rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path.read_bytes() for path in files}


def test_a_search_of_real_photographs(photos, monkeypatch):
    monkeypatch.setenv("DLC_PYTHON", "false")
    model = "google/siglip-base-patch16-224"
    embed = ["dlc", "infer", model, photos, "--out", "embeddings/"]
    assert subprocess.run(embed, check=False).returncode == 3

    for text, expected in ("A rocket at night", "june/rocket.jpg"), ("a cat", "june/chelsea.png"):
        files = dlc.search("embeddings/", text)["file"].to_pylist()
        assert len(files) == 4 and files[0] == expected

    # This model's vectors have the same length as SigLIP's.
    other = ["google/vit-base-patch16-224", photos, "--task", "embedding", "--out", "other/"]
    assert subprocess.run(["dlc", "infer", *other], check=False).returncode == 3
    with pytest.raises(dlc.InvalidInputError, match="no text tower"):
        dlc.search("other/", "a cat")


def test_sort_photographs(photos):
    originals = read_files(photos)
    Path("sorted/a rocket/june").mkdir(parents=True)
    Path("sorted/a rocket/june/rocket.jpg").write_text("mine")
    labels = ["a cat, close up", "coffee/tea", "a rocket", "a photographer"]

    output = run("sort_photographs.py", photos, "sorted", *labels)

    assert output[0].startswith("damaged.jpg: ")
    assert read_files("sorted") == {
        "a cat, close up/june/chelsea.png": originals["june/chelsea.png"],
        "coffee_tea/june/coffee.png": originals["june/coffee.png"],
        "a rocket/june/rocket.jpg": b"mine",
        "a photographer/june/camera.png": originals["june/camera.png"],
    }
    with pytest.raises(subprocess.CalledProcessError):
        run("sort_photographs.py", photos, photos / "sorted", *labels)
    assert read_files(photos) == originals


def test_the_duplicates_in_a_bucket(store, sample):
    upload_all(store, "data/album", sample)
    originals = list(sample)[::8]
    for name in originals:
        image = Image.open(sample[name])
        copy = io.BytesIO()
        image.resize((image.width * 4 // 5, image.height * 4 // 5)).save(copy, "JPEG", quality=70)
        upload(store, f"data/album/{name}.copy.jpg", copy.getvalue())

    embed = ["dlc", "infer", "facebook/dinov2-small", "s3://data/album", "--out", "embeddings/"]
    subprocess.run(embed, check=True)

    subprocess.run(["dlc", "duplicates", "embeddings/", "-o", "copies.parquet"], check=True)

    rows = pyarrow.parquet.read_table("copies.parquet").to_pylist()
    pairs = {frozenset([row["file"], row["nearest"]]) for row in rows if not row["keep"]}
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


def test_own_pytorch_model(store, flowers, sample):
    torch.manual_seed(0)
    module = timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=len(flowers)).eval()
    # A random head with large weights gives confidences that depend on the preprocessing.
    torch.nn.init.normal_(module.fc.weight, std=0.3)
    torch.save(module.state_dict(), "flowers.pt")
    upload_all(store, "data/garden", sample)

    run("own_pytorch_model.py", "flowers.pt", "s3://data/garden", "labels.parquet")

    rows = pandas.read_parquet("labels.parquet")
    assert sorted(rows["file"]) == sorted(sample)
    assert rows["label"].nunique() > 1
    transform = models.ResNet18_Weights.IMAGENET1K_V1.transforms()
    for row in rows.itertuples():
        with torch.no_grad():
            scores = module(transform(Image.open(sample[row.file]))[None]).softmax(1)[0].tolist()
        assert row.confidence == pytest.approx(max(scores), abs=0.03)
        assert row.confidence == pytest.approx(scores[list(flowers).index(row.label)], abs=0.03)


def test_nightly(store, sample):
    def run_night(*options):
        command = [EXAMPLES / "nightly.sh", "s3://data/uploads", "s3://data/embeddings/", *options]
        return subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)

    first, *later = sample
    upload_all(store, "data/uploads", {name: sample[name] for name in later})
    upload(store, f"data/uploads/{first}", sample[first].read_bytes()[:100])
    assert f'"computed":{len(sample)},' in run_night("--prune")

    upload_all(store, "data/uploads", {first: sample[first], "new.jpg": sample[first]})
    assert '"computed":2,' in run_night()

    rows = pandas.read_parquet("s3://data/embeddings/").set_index("file")
    assert sorted(rows.index) == sorted([*sample, "new.jpg"])
    assert rows["error"].isna().all()
    assert rows["embedding"]["new.jpg"] == pytest.approx(rows["embedding"][first], abs=1e-3)
