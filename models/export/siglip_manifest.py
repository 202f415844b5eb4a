"""Prints siglip.toml: SigLIP's input format, and the zero-shot head for the default labels.

Usage: siglip_manifest.py default-labels.safetensors

`make default-labels` computes that file. Run by models/fetch.sh, and for the wheel.
"""

import json
import sys
from base64 import b64encode
from pathlib import Path

from siglip import EMBEDDING_DIM, IMAGE_SIZE, rows

from graph import Safetensors


def main():
    tensors = Safetensors(Path(sys.argv[1]))
    names = json.loads(tensors.header["__metadata__"]["names"])

    def values(name):
        return list(tensors.read(name)[1])

    def toml(value):
        return json.dumps(value, ensure_ascii=False)

    weights = [b64encode(row.tobytes()).decode() for row in rows(*tensors.read("weights"))]
    lines = [
        "# Written by `make models`.",
        "version = 1",
        'name = "siglip"',
        'architecture = "onnx"',
        'weights = "siglip.onnx"',
        f"input = {{ channels = 3, height = {IMAGE_SIZE}, width = {IMAGE_SIZE}, "
        f'resize = [{IMAGE_SIZE}, {IMAGE_SIZE}], filter = "bicubic" }}',
        "mean = [0.5, 0.5, 0.5]",
        "std = [0.5, 0.5, 0.5]",
        f"labels = {toml(names['labels'])}",
        f'outputs = [{{ name = "features", role = "embedding", shape = [{EMBEDDING_DIM}] }}]',
        "[groups]",
        *(f"{toml(group)} = {toml(labels)}" for group, labels in names["groups"].items()),
        "[zero_shot]",
        f"image_mean = {values('image_mean')}",
        f"text_mean = {values('text_mean')}",
        "[layer]",
        f"biases = {values('biases')}",
        f"weights = {json.dumps(weights, indent=0)}",
    ]
    sys.stdout.buffer.write("".join(f"{line}\n" for line in lines).encode())


if __name__ == "__main__":
    main()
