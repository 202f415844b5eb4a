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
from graphs import FreeModel, LeNet

ROOT = Path(__file__).resolve().parents[3]
GENERATED = ROOT / "target" / "peers"
IMAGE_COUNTS = {"digits": 240_000, "small": 600, "camera": 240, "free": 8_000, "free-500": 8_000}
# Number of distinct photographs in `camera`. The others are copies.
CAMERA_ORIGINALS = 24
# The same for the other workloads with photographs.
FLOWER_ORIGINALS = 2_000
# The short run has one in this many images.
SHORT_RUN_DIVISOR = 10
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
    if name == "digits":
        (directory / "model.onnx").write_bytes(LeNet().build())
        settings = {
            "size": 28,
            "image_mean": classifier.MNIST_MEAN,
            "image_std": classifier.MNIST_STD,
        }
        (directory / "preprocessor_config.json").write_text(json.dumps(settings))
    else:
        resnet = require(ROOT / "target" / "resnet18")
        model = FreeModel().build() if is_free(name) else (resnet / "resnet18.onnx").read_bytes()
        (directory / "model.onnx").write_bytes(model)
        shutil.copy(resnet / "config.json", directory)
    classes = 10 if name == "digits" else FreeModel.OUTPUTS if is_free(name) else 1000
    (directory / "labels.txt").write_text("".join(f"{index}\n" for index in range(classes)))


def encode(pixels, **options):
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, **options)
    return file.getvalue()


def digits(count):
    source = require(ROOT / "data" / "mnist" / "train-images-idx3-ubyte")
    images = numpy.fromfile(source, numpy.uint8, offset=16).reshape(-1, 28, 28)
    return [encode(image, format="PNG") for image in images[:count]]


def flowers(count):
    paths = sorted(require(ROOT / "data" / "flowers").glob("*/*.jpg"))
    return [paths[index * len(paths) // count].read_bytes() for index in range(count)]


def upscale(file):
    """Makes a JPEG of 12 megapixels. Noise gives it the file size of a camera's."""
    pixels = numpy.asarray(Image.open(io.BytesIO(file)).convert("RGB").resize((4000, 3000)))
    noise = numpy.random.default_rng(0).integers(-7, 8, pixels.shape, numpy.int16)
    return encode((pixels + noise).clip(0, 255).astype(numpy.uint8), format="JPEG", quality=92)


def resize_to_500(file):
    """Makes a JPEG of 500 x 375 pixels, the usual size in ImageNet."""
    pixels = numpy.asarray(Image.open(io.BytesIO(file)).convert("RGB").resize((500, 375)))
    return encode(pixels, format="JPEG", quality=95)


def right_labels(model, file):
    # As a bitmap, so that the reference comes from all pixels, without JPEG's DCT scaling.
    bitmap = encode(numpy.asarray(Image.open(io.BytesIO(file))), format="BMP")
    (logits,) = classifier.compute_logits(str(model), [io.BytesIO(bitmap)])
    return [str(label) for label in numpy.flatnonzero(logits >= logits.max() - LOGIT_TOLERANCE)]


def generate(name, count, directory):
    write_model(name, directory / "model")
    model = directory / "model" / "model.onnx"
    with ThreadPool(classifier.cores()) as pool:
        if name == "camera":
            originals = pool.map(upscale, flowers(min(count, CAMERA_ORIGINALS)))
        elif name == "free-500":
            originals = pool.map(resize_to_500, flowers(min(count, FLOWER_ORIGINALS)))
        else:
            originals = digits(count) if name == "digits" else flowers(min(count, FLOWER_ORIGINALS))
        original_labels = pool.map(lambda file: right_labels(model, file), originals)
    (directory / "all").mkdir()
    (directory / "first").mkdir()
    labels = {}
    for index in range(count):
        path = directory / "all" / f"{index:05}.{'png' if name == 'digits' else 'jpg'}"
        # Decoders ignore the trailing bytes, which defeat any cache.
        path.write_bytes(originals[index % len(originals)] + str(index).encode())
        labels[path.name] = original_labels[index % len(originals)]
        if index < count / SHORT_RUN_DIVISOR:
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
