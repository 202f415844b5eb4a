"""The preprocessing and the inference that Ray Data, Daft and the plain script share."""

import functools
import importlib
import io
import os
import tarfile
import threading

import numpy
import onnxruntime

from sizes import CROP

# `pillow` or `torchvision`. The other is not imported.
decoder = importlib.import_module(f"{os.environ.get('DECODER', 'pillow')}_decoder")

# From ResNet-18's config.json.
IMAGENET_MEAN = numpy.float32([0.485, 0.456, 0.406]).reshape(3, 1, 1)
IMAGENET_STD = numpy.float32([0.229, 0.224, 0.225]).reshape(3, 1, 1)


def cores():
    return len(os.sched_getaffinity(0))


def list_files(directory):
    return [os.path.join(directory, name) for name in sorted(os.listdir(directory))]


def is_bucket(directory):
    return directory.startswith("s3://")


# The other workloads do not pay for the imports in the next two functions.
def list_shards(address):
    from pyarrow.fs import FileSelector

    store, prefix = open_bucket(address)
    return sorted(f"s3://{file.path}" for file in store.get_file_info(FileSelector(prefix)))


def open_bucket(address):
    from pyarrow.fs import S3FileSystem

    store = S3FileSystem(endpoint_override=os.environ["AWS_ENDPOINT_URL"])
    return store, address.removeprefix("s3://")


@functools.cache
def batch_buffer(count, _thread):
    return numpy.empty((count, 3, CROP, CROP), numpy.float32)


def load_photographs(files):
    """Normalizes each image in place, while it is in the processor's cache."""
    values = batch_buffer(len(files), threading.get_ident())
    for file, tensor in zip(files, values, strict=True):
        tensor[:] = decoder.photograph(file)
        tensor *= 1 / (255 * IMAGENET_STD)
        tensor -= IMAGENET_MEAN / IMAGENET_STD
    return values


@functools.cache
def load_session(model):
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    return onnxruntime.InferenceSession(model, options, providers=["CPUExecutionProvider"])


def compute_logits(model, files):
    """Runs one batch of paths or file objects on one thread. A process loads each model once."""
    session = load_session(model)
    (image,) = session.get_inputs()
    return session.run(None, {image.name: load_photographs(files)})[0]


def classify(model, files):
    """Returns the columns `label` and `confidence` for one batch."""
    logits = compute_logits(model, files)
    exponentials = numpy.exp(logits - logits.max(axis=1, keepdims=True))
    return {"label": logits.argmax(axis=1), "confidence": 1 / exponentials.sum(axis=1)}


def classify_shard(model, address, batch_size):
    """Downloads a tar file, and returns the columns `file`, `label` and `confidence` for it."""
    store, path = open_bucket(address)
    with tarfile.open(fileobj=io.BytesIO(store.open_input_file(path).read())) as shard:
        files = [io.BytesIO(shard.extractfile(member).read()) for member in shard]
        names = shard.getnames()
    starts = range(0, len(files), batch_size)
    batches = [classify(model, files[start : start + batch_size]) for start in starts]
    columns = {name: numpy.concatenate([it[name] for it in batches]) for name in batches[0]}
    return {"file": numpy.array(names), **columns}
