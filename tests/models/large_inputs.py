"""Camera-sized images, and a model beyond the 2 GB of a protobuf message."""

import json
import time
from contextlib import ExitStack
from pathlib import Path

import psutil
import timm
import torch
from PIL import Image
from torchvision import transforms

import comparison
import dlc
import originals
from comparison import infer, lowest_cosine, require
from torch_modules import apply

# Half precision decodes these files at a reduced scale, and may use bfloat16.
COSINES_MIN = {"--precision full": 0.9999, "--precision half": 0.99}
CAMERA_SIZES = [(4032, 3024), (3001, 3999), (9001, 1333), (4000, 3000), (1203, 8011)]
RUNNER_MEMORY_FACTOR_MAX = 2.5


def camera_files(photographs):
    """Returns a directory of enlarged photographs, with the fine detail of tiled ones mixed in."""
    directory = Path("camera").absolute()
    directory.mkdir()
    for index, file in enumerate(sorted(photographs.iterdir())):
        small = Image.open(file).convert("RGB")
        size = CAMERA_SIZES[index % len(CAMERA_SIZES)]
        tiled = Image.new("RGB", size)
        for left in range(0, size[0], small.width):
            for top in range(0, size[1], small.height):
                tiled.paste(small, (left, top))
        Image.blend(small.resize(size), tiled, 0.2).save(directory / file.name, quality=92)
    return directory


def embed_with_timm(name, images):
    model = timm.create_model(f"hf-hub:{name}", pretrained=True, num_classes=0)
    transform = timm.data.create_transform(**timm.data.resolve_model_data_config(model))
    return apply(model, transform, images).tolist()


def check_full_decode(photographs):
    directory = camera_files(photographs)
    models = {"timm/resnet18.a1_in1k": embed_with_timm, "facebook/dinov2-small": originals.embed}
    for name, embed in models.items():
        infer(name, photographs)
        for options, cosine_min in COSINES_MIN.items():
            rows, images = infer(name, directory, "--task", "embedding", *options.split())
            cosine = lowest_cosine(rows, embed(name, images))
            print(f"{name} {options}: the lowest cosine is {cosine:.5f}", flush=True)
            require(cosine >= cosine_min, f"{name} differs with {options}")


def runner_peaks():
    """Returns the largest resident size that each runner below this process has had, in bytes."""
    runners = [child for child in psutil.Process().children(True) if "--sandbox" in child.cmdline()]
    statuses = [Path(f"/proc/{runner.pid}/status").read_text() for runner in runners]
    return [1024 * int(status.partition("VmHWM:")[2].split()[0]) for status in statuses]


def check_large_model(photographs):
    """Checks the image tower of ViT-H/14, with fewer patches so that two cores can run it."""
    torch.manual_seed(0)
    module = timm.create_model("vit_huge_patch14_224", img_size=56, num_classes=0).eval()
    size = sum(parameter.nbytes for parameter in module.parameters())
    transform = transforms.Compose([transforms.Resize((56, 56)), transforms.ToTensor()])
    files = sorted(photographs.iterdir())
    expected = apply(module, transform, [Image.open(file) for file in files]).tolist()
    model = dlc.Model.from_torch(module, transform, task="embedding")
    del module
    with ExitStack() as processes:
        run = comparison.start_cluster(processes, photographs, nodes=2)
        # One node could finish a job before the other has loaded the model.
        deadline = time.monotonic() + 1200
        while len(runner_peaks()) < 2 or len(nodes_with_rows(run)) < 2:
            require(time.monotonic() < deadline, "only one node runs the model")
            run("infer", model, photographs, 1, "--out", "large.jsonl")
        factors = [peak / size for peak in runner_peaks()]
    rows = sorted(map(json.loads, Path("large.jsonl").open()), key=lambda row: row["file"])
    verdict = comparison.compare_embeddings(rows, expected)
    memory = " and ".join(f"{factor:.2f}" for factor in factors)
    print(f"a model of {size / 1e9:.2f} GB: {verdict}, runners need {memory} times that")
    require(max(factors) <= RUNNER_MEMORY_FACTOR_MAX, "a runner needs too much memory")


def nodes_with_rows(run):
    members = json.loads(run("list_mem"))["members"]
    stats = (
        comparison.dlc("--json", "--node", one["addr"], "--cluster-key", "key", "stats")
        for one in members
    )
    return [text for text in stats if json.loads(text)["images_classified"]]
