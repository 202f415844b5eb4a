"""What an expert would write instead of dlc: OpenVINO with a stream per core, and without torch.

Usage: with_openvino.py MODEL TASK IMAGES OUTPUT.parquet float32|bfloat16 DIRECTORY

DIRECTORY is the output of convert_to_openvino.py. The program prints the seconds of its loop as
JSON, and writes the same rows as with_pytorch.py.
"""

import json
import os
import sys
import time
from pathlib import Path

import numpy
import openvino
import pyarrow.parquet
from PIL import Image

_, task, images, output, arithmetic, directory = sys.argv[1:]
labels = json.loads(Path(directory, "labels.json").read_text())
cores = len(os.sched_getaffinity(0))
core = openvino.Core()
model = core.read_model(Path(directory, "model.xml"))
# DETR's inputs differ in size. The other models get a static shape, which OpenVINO runs fastest.
batch_size = 1 if task == "detection" else 4
if task != "detection":
    model.reshape([batch_size, 224, 224, 3])
settings = {
    "INFERENCE_PRECISION_HINT": {"float32": "f32", "bfloat16": "bf16"}[arithmetic],
    "PERFORMANCE_HINT": "THROUGHPUT",
    "NUM_STREAMS": cores,
    "ENABLE_HYPER_THREADING": True,
}
queue = openvino.AsyncInferQueue(core.compile_model(model, "CPU", settings), 2 * cores)


def resize(image):
    """Follows the preprocessor_config.json of the benchmark's models."""
    if task == "detection":
        shortest = min(800, 1333 * min(image.size) / max(image.size))
        return resize_shortest_side(image, shortest, Image.BILINEAR)
    image = resize_shortest_side(image, 256, Image.BICUBIC)
    left, top = ((side - 224) // 2 for side in image.size)
    return image.crop((left, top, left + 224, top + 224))


def resize_shortest_side(image, length, interpolation):
    size = [int(side * length / min(image.size)) for side in image.size]
    return image.resize(size, interpolation)


def to_row(outputs, size):
    if task == "embedding":
        return {"embedding": outputs[0].tolist()}
    if task == "classification":
        return to_prediction(outputs[0])
    boxes = []
    # The last class means "no object".
    for probabilities, box in zip(outputs[0][:, :-1], outputs[1]):
        if probabilities.max() > 0.5:
            centre, extent = box.reshape(2, 2) * size
            corners = [*(centre - extent / 2), *(centre + extent / 2)]
            boxes.append({**to_prediction(probabilities), "box": corners})
    return {"boxes": boxes}


def to_prediction(probabilities):
    return {"label": labels[str(probabilities.argmax())], "confidence": float(probabilities.max())}


def collect(request, sizes):
    for index, (file, size) in enumerate(sizes.items()):
        outputs = [tensor.data[index] for tensor in request.output_tensors]
        rows.append({"file": file, **to_row(outputs, size)})


paths = sorted(Path(images).iterdir())
started = time.monotonic()
rows = []
queue.set_callback(collect)
for first in range(0, len(paths), batch_size):
    batch = {path.name: Image.open(path) for path in paths[first : first + batch_size]}
    pixels = [numpy.asarray(resize(image.convert("RGB"))) for image in batch.values()]
    pixels += pixels[:1] * (batch_size - len(batch))
    queue.start_async(numpy.stack(pixels), {file: image.size for file, image in batch.items()})
queue.wait_all()
pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows).sort_by("file"), output)
print(json.dumps({"seconds": time.monotonic() - started}))
