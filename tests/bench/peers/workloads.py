"""The images, the models and the expected labels. They are generated once, into target/peers."""

import io
import json
import shutil
import sys
from dataclasses import dataclass
from multiprocessing.pool import ThreadPool
from pathlib import Path

import numpy
from PIL import Image

import classifier
from graphs import FreeModel

ROOT = Path(__file__).resolve().parents[3]
GENERATED = ROOT / "target" / "peers"
IMAGE_COUNTS = {"small": 600, "free": 8_000}
# Number of distinct photographs in a workload. The others are copies.
FLOWER_ORIGINALS = 2_000
# The warm-up has one in this many images.
WARM_UP_DIVISOR = 10
# A label is right if its logit is this close to the best one. Decoders and resizers round
# differently, which decides near ties.
LOGIT_TOLERANCE = 0.1


@dataclass
class Workload:
    name: str
    model: Path
    images: Path
    # A directory with the first few of the images.
    first_images: Path
    # The right labels for each file name.
    labels: dict
    # If the images are read as shards, the start of each command line: see buckets.py.
    bucket: tuple = ()


def require(path):
    if not path.exists():
        sys.exit(f"error: {path} is missing: run `make data` with internet access")
    return path


def is_free(name):
    return name.startswith("free")


def write_model(name, directory):
    """Writes model.onnx, and the files that give dlc its preprocessing and its labels."""
    directory.mkdir()
    resnet = require(ROOT / "target" / "resnet18")
    model = FreeModel().build() if is_free(name) else (resnet / "resnet18.onnx").read_bytes()
    (directory / "model.onnx").write_bytes(model)
    shutil.copy(resnet / "config.json", directory)
    classes = FreeModel.OUTPUTS if is_free(name) else 1000
    (directory / "labels.txt").write_text("".join(f"{index}\n" for index in range(classes)))


def encode(pixels, **options):
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, **options)
    return file.getvalue()


def flowers(count):
    paths = sorted(require(ROOT / "data" / "flowers").glob("*/*.jpg"))
    return [paths[index * len(paths) // count].read_bytes() for index in range(count)]


def resize_to_500(file):
    """Makes a JPEG of 500 x 375 pixels, the usual size in ImageNet."""
    pixels = numpy.asarray(Image.open(io.BytesIO(file)).convert("RGB").resize((500, 375)))
    return encode(pixels, format="JPEG", quality=95)


def right_labels(model, file):
    (logits,) = classifier.compute_logits(str(model), [io.BytesIO(file)])
    return [str(label) for label in numpy.flatnonzero(logits >= logits.max() - LOGIT_TOLERANCE)]


def generate(name, count, directory):
    write_model(name, directory / "model")
    model = directory / "model" / "model.onnx"
    with ThreadPool(classifier.cores()) as pool:
        originals = flowers(min(count, FLOWER_ORIGINALS))
        if is_free(name):
            originals = pool.map(resize_to_500, originals)
        original_labels = pool.map(lambda file: right_labels(model, file), originals)
    (directory / "all").mkdir()
    (directory / "first").mkdir()
    labels = {}
    for index in range(count):
        path = directory / "all" / f"{index:05}.jpg"
        # Decoders ignore the trailing bytes, which defeat any cache.
        path.write_bytes(originals[index % len(originals)] + str(index).encode())
        labels[path.name] = original_labels[index % len(originals)]
        if index < count / WARM_UP_DIVISOR:
            shutil.copy(path, directory / "first")
    (directory / "labels.json").write_text(json.dumps(labels))


def prepare(name, size):
    """Returns the workload with `size` times its usual number of images."""
    count = round(IMAGE_COUNTS[name] * size)
    directory = GENERATED / f"{name}-{count}"
    # `generate` writes this file last.
    labels = directory / "labels.json"
    if not labels.exists():
        print(f"{name}: generating {count} images")
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        generate(name, count, directory)
    return Workload(
        name=name,
        model=directory / "model" / "model.onnx",
        images=directory / "all",
        first_images=directory / "first",
        labels=json.loads(labels.read_text()),
    )
