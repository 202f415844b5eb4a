"""imagenet.py CONFIG.json

Prints the manifest of the model `imagenet`: ResNet-50 as timm trained it (resnet50.a1_in1k), with
timm's preprocessing. CONFIG.json is that of microsoft/resnet-50, which has ImageNet's class names.
`fetch.sh` runs this script.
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
    """The first name of each class, or all its names where two classes share the first one."""
    names = [config["id2label"][str(index)] for index in range(1000)]
    names[134] = "crane bird"  # Class 517, the machine, is also called "crane".
    firsts = [name.split(",")[0] for name in names]
    counts = Counter(firsts)
    return [first if counts[first] == 1 else name for first, name in zip(firsts, names)]


if __name__ == "__main__":
    with open(sys.argv[1], encoding="utf-8") as file:
        lines = [f"    {json.dumps(label)},\n" for label in labels(json.load(file))]
    print(MANIFEST + "labels = [\n" + "".join(lines) + "]")
