"""Compares `dlc.Model.from_torch` with PyTorch, from the file to the row."""

from collections import namedtuple
from types import SimpleNamespace

import timm
import torch
import torchvision
from torch import nn
from torchvision import transforms
from torchvision.transforms import v2

import dlc
from architectures import LABELS, randomize
from comparison import Refused, compare_confidences, compare_embeddings, infer, require
from originals import as_confidences

NORMALIZE = {"mean": [0.485, 0.456, 0.406], "std": [0.229, 0.224, 0.225]}


def with_weights(module, timm_name):
    """Loads timm's weights into a torchvision module, whose own weights are not on the hub. Both
    libraries store the tensors in the same order."""
    weights = timm.create_model(timm_name, pretrained=True).state_dict().values()
    module.load_state_dict(dict(zip(module.state_dict(), weights)))
    return module


def cases():
    """Yields a name, a module, its transform and its task."""
    resnet = with_weights(torchvision.models.resnet18(), "resnet18.a1_in1k")
    yield (
        "ResNet-18",
        resnet,
        torchvision.models.ResNet18_Weights.DEFAULT.transforms(),
        "classification",
    )
    mobilenet = with_weights(torchvision.models.mobilenet_v2(), "mobilenetv2_100.ra_in1k")
    steps = [transforms.Resize(232), transforms.CenterCrop(224), transforms.ToTensor()]
    yield (
        "MobileNetV2",
        mobilenet,
        transforms.Compose([*steps, transforms.Normalize(**NORMALIZE)]),
        "classification",
    )
    resnet.fc = torch.nn.Identity()
    steps = [v2.ToImage(), v2.Resize((160, 200)), v2.ToDtype(torch.float32, scale=True)]
    yield "a backbone with v2 transforms", resnet, v2.Compose(steps), "embedding"
    transform = timm.data.create_transform(224, interpolation="bicubic", crop_pct=0.95)
    yield "a backbone with timm's transform", resnet, transform, "embedding"


@torch.no_grad()
def apply(module, transform, images):
    return module.eval()(torch.stack([transform(image) for image in images]))


def compare_scores(rows, probabilities, labels):
    pairs = (zip(labels, row) for row in probabilities.tolist())
    expected = [
        as_confidences({"label": label, "score": score} for label, score in row) for row in pairs
    ]
    return compare_confidences(rows, expected)


def check(module, transform, task, photographs):
    """Compares dlc's rows with the module's outputs, and returns how closely they agree."""
    if task == "embedding":
        rows, images = infer(dlc.Model.from_torch(module, transform, task=task), photographs)
        return compare_embeddings(rows, apply(module, transform, images).tolist())
    labels = torchvision.models.ResNet18_Weights.DEFAULT.meta["categories"]
    model = dlc.Model.from_torch(module, transform, labels=labels)
    rows, images = infer(model, photographs, "--top", 3)
    return compare_scores(rows, apply(module, transform, images).softmax(1), labels)


class Heads(nn.Module):
    """A module whose output is `pack(logits, embedding)`."""

    def __init__(self, pack):
        super().__init__()
        self.body = randomize(nn.Sequential(nn.Conv2d(3, 4, 8, 8), nn.Flatten(), nn.Linear(64, 8)))
        self.head = nn.utils.weight_norm(randomize(nn.Linear(8, len(LABELS))))
        self.pack = pack

    def forward(self, pixels):
        embedding = self.body(pixels)
        return self.pack(self.head(embedding), embedding)


SMALL = transforms.Compose([transforms.Resize((32, 32)), transforms.ToTensor()])
Pair = namedtuple("Pair", ["tags", "vector"])


def check_outputs(photographs):
    """Checks modules with various outputs. Each case has the function that packs the outputs, the
    arguments of `from_torch`, and the expected activation of the logits."""

    def softmax(logits):
        return logits.softmax(1)

    for pack, arguments, activation in [
        (lambda logits, vector: {"vector": vector, "tags": logits}, {}, softmax),
        (lambda logits, vector: (logits, -logits), {"output": "output_0"}, softmax),
        (Pair, {"task": "multi-label"}, torch.sigmoid),
        (lambda logits, _: logits.sigmoid(), {"task": "multi-label"}, torch.sigmoid),
        (lambda logits, _: 1 / (1 + (-logits).exp()), {}, torch.sigmoid),
        (lambda logits, _: 1 - (-logits).sigmoid(), {"task": "multi-label"}, torch.sigmoid),
        (lambda logits, _: logits.log_softmax(1), {}, softmax),
        # These logits lie between 0 and 1.
        (lambda logits, _: logits / 20 + 0.5, {}, lambda logits: softmax(logits / 20)),
    ]:
        module = Heads(pack)
        model = dlc.Model.from_torch(module, SMALL, labels=LABELS, **arguments)
        rows, images = infer(model, photographs, "--top", len(LABELS))
        module.pack = lambda logits, _: logits
        compare_scores(rows, activation(apply(module, SMALL, images)), LABELS)
    module = Heads(lambda logits, vector: {"angles": logits, "best": {"index": logits.argmax(1)}})
    rows, images = infer(dlc.Model.from_torch(module, SMALL), photographs)
    require(set(rows[0]) == {"file", "error", "angles", "best_index"}, f"other columns: {rows[0]}")
    angles = torch.tensor([row["angles"] for row in rows])
    require(angles.allclose(apply(module, SMALL, images)["angles"], atol=0.02), "other raw values")


class TurnsTallImages(nn.Module):
    def forward(self, pixels):
        is_tall = pixels.shape[2] > 5 * pixels.shape[3]
        return (pixels.transpose(2, 3) if is_tall else pixels)[:, :, :4].mean((2, 3))


def check_other_modules(photographs):
    layers = [nn.Conv2d(3, 4, 8, 8), nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(64, len(LABELS))]
    plain = randomize(nn.Sequential(*layers)).eval()
    for module in [torch.jit.script(plain), torch.jit.trace(plain, torch.rand(1, 3, 32, 32))]:
        model = dlc.Model.from_torch(module, SMALL, labels=LABELS)
        rows, images = infer(model, photographs, "--top", len(LABELS))
        compare_scores(rows, apply(plain, SMALL, images).softmax(1), LABELS)
    plain.config = SimpleNamespace(problem_type="multi_label_classification")
    model = dlc.Model.from_torch(plain, SMALL, labels=LABELS)
    rows, images = infer(model, photographs, "--top", len(LABELS))
    compare_scores(rows, apply(plain, SMALL, images).sigmoid(), LABELS)
    any_shape = transforms.Compose([transforms.Resize(32), transforms.ToTensor()])
    try:
        infer(dlc.Model.from_torch(TurnsTallImages(), any_shape), photographs)
    except Refused as refusal:
        require("tall.png" in str(refusal), f"another refusal: {refusal}")
    else:
        require(False, "a branch on the shape is not noticed")


def check_refusals():
    def then_tensor(*steps):
        return transforms.Compose([*steps, transforms.ToTensor()])

    twins = Heads(lambda logits, _: (logits, -logits))
    for module, transform, arguments, cause in [
        (twins, then_tensor(transforms.RandomResizedCrop(32)), {}, "is random"),
        (
            twins,
            then_tensor(transforms.GaussianBlur(5, 1), transforms.Resize((32, 32))),
            {},
            "nearest settings",
        ),
        (twins, then_tensor(transforms.Resize(32)), {}, "the model fails on the tensor"),
        (twins, SMALL, {"labels": LABELS}, "`output=NAME`"),
        (twins, SMALL, {"labels": LABELS[1:]}, "each of the 4 labels"),
        (twins, SMALL, {"labels": set(LABELS)}, "is a set"),
        (twins, lambda image: SMALL(image).bfloat16(), {}, "bfloat16"),
        (Heads(lambda logits, _: -logits if logits.max() > 99 else logits), SMALL, {}, __file__),
        (Heads(lambda x, _: -x if x.max().item() > 99 else x), SMALL, {}, "reads values"),
    ]:
        try:
            dlc.Model.from_torch(module, transform, **arguments)
        except dlc.UnsupportedModelError as error:
            require(cause in str(error), f"the refusal does not say {cause!r}: {error}")
        else:
            require(False, f"no refusal says {cause!r}")


def compare_all(photographs):
    for name, *case in cases():
        print(f"{name}: {check(*case, photographs)}", flush=True)
    torch.manual_seed(0)
    check_outputs(photographs)
    check_other_modules(photographs)
    check_refusals()
