"""What an engineer would write instead of dlc: a PyTorch loop with batches and a `DataLoader`.

Usage: with_pytorch.py MODEL TASK IMAGES OUTPUT.parquet float32|bfloat16

The program prints the seconds of its loop as JSON, as `dlc --json` prints the seconds of its job.
"""

# A torch from conda-forge must load its C++ library before pyarrow loads the system's library.
import torch  # isort: skip

import json
import sys
import time
from pathlib import Path

import pyarrow.parquet
import transformers
from torchvision.io import decode_image

MODEL_CLASSES = {
    "classification": "AutoModelForImageClassification",
    "embedding": "AutoModel",
    "detection": "AutoModelForObjectDetection",
}

name, task, images, output, arithmetic = sys.argv[1:]
dtype = getattr(torch, arithmetic)
model = getattr(transformers, MODEL_CLASSES[task]).from_pretrained(name, dtype=dtype).eval()
model = model.to(memory_format=torch.channels_last)
processor = transformers.AutoImageProcessor.from_pretrained(name)
# DETR would pad each batch to its largest image, which only costs time on a CPU.
batch_size = 1 if task == "detection" else 8


def prepare(paths):
    decoded = [decode_image(path, mode="RGB") for path in paths]
    pixels = processor(decoded, return_tensors="pt")["pixel_values"]
    sizes = [image.shape[1:] for image in decoded]
    return pixels.to(dtype).contiguous(memory_format=torch.channels_last), sizes


def to_rows(outputs, sizes):
    if task == "embedding":
        return [{"embedding": vector} for vector in outputs.pooler_output.tolist()]
    if task == "classification":
        return list(map(to_prediction, *outputs.logits.float().softmax(1).max(1)))
    rows = []
    for found in processor.post_process_object_detection(outputs, 0.5, sizes):
        boxes = zip(found["scores"], found["labels"], found["boxes"].tolist())
        rows.append({"boxes": [{**to_prediction(*best), "box": box} for *best, box in boxes]})
    return rows


def to_prediction(confidence, class_number):
    return {"label": model.config.id2label[int(class_number)], "confidence": float(confidence)}


paths = sorted(Path(images).iterdir())
started = time.monotonic()
rows = []
loader = torch.utils.data.DataLoader(paths, batch_size, collate_fn=prepare, num_workers=1)
with torch.inference_mode():
    for pixels, sizes in loader:
        rows += to_rows(model(pixels), sizes)
rows = [{"file": path.name, **row} for path, row in zip(paths, rows)]
pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), output)
print(json.dumps({"seconds": time.monotonic() - started}))
