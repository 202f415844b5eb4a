"""Prints the manifest of the model `imagenet`: timm's resnet50.a1_in1k with its preprocessing.

Usage: imagenet.py CONFIG.json

CONFIG.json comes from microsoft/resnet-50, and provides the ImageNet class names. Run by
`dlc.fetch`, which pins a digest of the output.
"""

import json
import sys
from collections import Counter

# timm resizes the shorter side to floor(224 / crop_pct), and crop_pct is 0.95.
MANIFEST = """\
# Written by `make models`. See resnet50.md.
name = "imagenet"
architecture = "resnet50"
weights = "imagenet.safetensors"
input = { channels = 3, height = 224, width = 224, resize = 235, filter = "bicubic" }
mean = [0.485, 0.456, 0.406]
std = [0.229, 0.224, 0.225]
"""


def labels(config):
    """Returns the first synonym of each class, or all its synonyms if the first is ambiguous."""
    names = [config["id2label"][str(index)] for index in range(1000)]
    names[134] = "crane bird"  # Class 517, the machine, is also called "crane".
    first_names = [name.split(",")[0] for name in names]
    counts = Counter(first_names)
    return [first if counts[first] == 1 else name for first, name in zip(first_names, names)]


if __name__ == "__main__":
    with open(sys.argv[1], encoding="utf-8") as file:
        lines = [f"    {json.dumps(label)},\n" for label in labels(json.load(file))]
    print(MANIFEST + "labels = [\n" + "".join(lines) + "]")
