"""Compares `dlc.Model.from_torch` with PyTorch, from the file to the row."""

import os
import sys
from pathlib import Path

import timm
import torch
import torchvision
from torchvision import transforms
from torchvision.transforms import v2

from comparison import CONFIDENCE_DIFFERENCE_MAX, COSINE_MIN, Refused, infer, require

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "src/python"))

import dlc  # noqa: E402

NORMALIZE = {"mean": [0.485, 0.456, 0.406], "std": [0.229, 0.224, 0.225]}


def with_weights(module, timm_name):
    """torchvision's own weights are not on the hub, but timm's are in the same order."""
    weights = timm.create_model(timm_name, pretrained=True).state_dict().values()
    module.load_state_dict(dict(zip(module.state_dict(), weights)))
    return module


def cases():
    """Yields a name, a module and its transform."""
    resnet = with_weights(torchvision.models.resnet18(), "resnet18.a1_in1k")
    yield "ResNet-18", resnet, torchvision.models.ResNet18_Weights.DEFAULT.transforms()
    mobilenet = with_weights(torchvision.models.mobilenet_v2(), "mobilenetv2_100.ra_in1k")
    steps = [transforms.Resize(232), transforms.CenterCrop(224), transforms.ToTensor()]
    yield "MobileNetV2", mobilenet, transforms.Compose([*steps, transforms.Normalize(**NORMALIZE)])
    resnet.fc = torch.nn.Identity()
    steps = [v2.ToImage(), v2.Resize((160, 200)), v2.ToDtype(torch.float32, scale=True)]
    yield "a backbone with v2 transforms", resnet, v2.Compose(steps)
    transform = timm.data.create_transform(224, interpolation="bicubic", crop_pct=0.95)
    yield "a backbone with timm's transform", resnet, transform


def check(module, transform, photographs):
    """Returns how closely dlc agrees."""
    model = dlc.Model.from_torch(module, transform)
    rows, images = infer(os.fspath(model), photographs)
    with torch.no_grad():
        outputs = module.eval()(torch.stack([transform(image) for image in images]))
    if "embedding" in rows[0]:
        embeddings = torch.tensor([row["embedding"] for row in rows])
        cosine = torch.cosine_similarity(embeddings, outputs).min().item()
        require(cosine >= COSINE_MIN, f"an embedding has the cosine {cosine}")
        return f"cosine {cosine:.5f}"
    names = torchvision.models.ResNet18_Weights.DEFAULT.meta["categories"]
    difference = 0
    for row, expected in zip(rows, outputs.softmax(1)):
        # Its label must be the best one, and have the same confidence.
        own = expected[names.index(row["label"])].item()
        difference = max(difference, abs(row["confidence"] - own), expected.max().item() - own)
    require(difference <= CONFIDENCE_DIFFERENCE_MAX, f"a confidence differs by {difference}")
    return f"{len({row['label'] for row in rows})} labels, confidences within {difference:.4f}"


def check_refusals():
    resize = transforms.Resize((8, 8))
    for steps, name in [
        ([transforms.RandomResizedCrop(8)], "RandomResizedCrop"),
        ([resize, transforms.Lambda(abs)], "Lambda"),
        ([resize, lambda image: image], "<lambda>"),
        ([transforms.CenterCrop(8), resize], "Resize at this place"),
        ([transforms.Resize(8)], "aspect ratio"),
    ]:
        try:
            dlc.Model.from_torch(torch.nn.Flatten(), transforms.Compose(steps))
        except dlc.UnsupportedModelError as error:
            require(name in str(error), f"the refusal does not name {name}: {error}")
        else:
            require(False, f"{name} is not refused")


def check_verification(photographs):
    """Without `scale`, PyTorch sees values up to 255, which the transform's steps do not show."""
    steps = v2.Compose([v2.ToImage(), v2.Resize((8, 8)), v2.ToDtype(torch.float32)])
    model = dlc.Model.from_torch(torch.nn.Flatten(), steps)
    try:
        infer(os.fspath(model), photographs)
    except Refused as error:
        require("test image" in str(error), f"another error: {error}")
    else:
        require(False, "the verification has accepted other pixels")


def compare_all(photographs):
    for name, module, transform in cases():
        print(f"{name}: {check(module, transform, photographs)}", flush=True)
    check_refusals()
    check_verification(photographs)
