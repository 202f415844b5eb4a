"""Segmentation and depth, compared with the post-processing of each model's own library.

The hub serves no trained weights for them here, so the models are small and random. Each case takes
photographs, and returns a verdict.
"""

import base64
import io
import os
import subprocess
from functools import partial
from pathlib import Path

import cv2
import numpy as np
import psutil
import torch
import torchvision
import transformers
from PIL import Image, ImageOps
from torchvision.models._utils import IntermediateLayerGetter

import comparison
import dlc
from architectures import CONVNEXT, ENCODER, calibrate, randomize
from comparison import infer, require
from torch_modules import with_weights

LABELS = [f"class {index}" for index in range(12)]
EQUAL_SHARE_MIN = 0.995
CLASSES_MIN = 3
# The tolerance for depths, as a fraction of a depth map's range.
DEPTH_DIFFERENCE_MAX = 0.01
MEMORY_BYTES_MAX = 1e9
ORIENTATION = 0x112
SEGFORMER = dict(depths=[1] * 4, hidden_sizes=[8, 16, 40, 32], decoder_hidden_size=32)
UPERNET = dict(
    backbone_config=dict(CONVNEXT, model_type="convnext", out_features=["stage1", "stage2"]),
    hidden_size=16,
    use_auxiliary_head=False,
)
SWIN = dict(model_type="swin", embed_dim=8, depths=[1] * 4, num_heads=[1, 1, 2, 2])
MASKFORMER = dict(
    dict.fromkeys(["fpn_feature_size", "mask_feature_size"], 32),
    backbone_config=dict(SWIN, out_indices=[1, 2, 3, 4]),
    decoder_config=dict(
        model_type="detr",
        d_model=32,
        decoder_ffn_dim=32,
        decoder_layers=2,
        decoder_attention_heads=2,
        num_queries=8,
    ),
)
MASK2FORMER = dict(
    dict.fromkeys(["feature_size", "mask_feature_size", "hidden_dim"], 32),
    backbone_config=dict(SWIN, out_indices=[1, 2, 3, 4]),
    encoder_feedforward_dim=32,
    dim_feedforward=32,
    encoder_layers=1,
    decoder_layers=2,
    num_attention_heads=2,
    num_queries=20,
)
DEPTH_ANYTHING = dict(
    backbone_config=dict(
        ENCODER,
        model_type="dinov2",
        num_hidden_layers=4,
        out_indices=[1, 2, 3, 4],
        image_size=518,
        reshape_hidden_states=False,
    ),
    reassemble_hidden_size=32,
    neck_hidden_sizes=[8] * 4,
    fusion_hidden_size=8,
    head_hidden_size=8,
)
DPT_PROCESSOR = dict(
    size={"height": 518, "width": 518}, keep_aspect_ratio=True, ensure_multiple_of=14
)


def run(model, photographs):
    """Returns the rows of the photographs, of which some are rotated, and their upright images."""
    directory = Path("rotated").absolute()
    directory.mkdir(exist_ok=True)
    for file, orientation in zip(sorted(photographs.iterdir()), [1, 6, 3, 8, 5]):
        exif = Image.Exif()
        exif[ORIENTATION] = orientation
        Image.open(file).save(directory / file.name, exif=exif, quality=95)
    rows, _ = infer(model, directory)
    return rows, [ImageOps.exif_transpose(Image.open(directory / row["file"])) for row in rows]


def decode(png):
    return np.asarray(Image.open(io.BytesIO(base64.b64decode(png["bytes"]))))


def compare_masks(rows, expected):
    """Compares the masks with `expected`, and checks that a shift by two pixels would fail. A shift
    by one pixel can change too little of a smooth mask."""
    masks = [decode(row["mask"]) for row in rows]
    share = min(np.mean(ours == theirs) for ours, theirs in zip(masks, expected))
    shifted = min(
        np.mean(ours[2:, 2:] == theirs[:-2, :-2]) for ours, theirs in zip(masks, expected)
    )
    classes = min(len(row["areas"]) for row in rows)
    verdict = (
        f"{share:.2%} of the pixels, and {shifted:.2%} after a shift; {classes} classes or more"
    )
    require(shifted < EQUAL_SHARE_MIN <= share and classes >= CLASSES_MIN, verdict)
    return verdict


def compare_depths(rows, expected, quantile=1):
    """Compares the depth maps with `expected`, by this `quantile` of each image's differences."""
    differences = []
    for row, theirs in zip(rows, expected):
        span = row["depth_max"] - row["depth_min"]
        ours = row["depth_min"] + decode(row["depth"]) / 65535 * span
        require(ours.shape == theirs.shape, f"the size is {ours.shape} instead of {theirs.shape}")
        pairs = [(ours, theirs), (ours[:, 1:], theirs[:, :-1])]
        differences.append([np.quantile(abs(a - b), quantile) / np.ptp(theirs) for a, b in pairs])
    largest, shifted = np.max(differences, 0)
    verdict = f"within {largest:.2%} of the range, and {shifted:.2%} after a shift"
    require(largest <= DEPTH_DIFFERENCE_MAX < shifted, verdict)
    return verdict


@torch.no_grad()
def save(name, config, processor, labels=LABELS):
    """Returns the directory of a random model, and the model."""
    torch.manual_seed(0)
    model_class = getattr(transformers, name)
    model = model_class(model_class.config_class(**config, id2label=dict(enumerate(labels))))
    directory = Path("models", f"{name}-{len(labels)}").absolute()
    calibrate(randomize(model))
    # Otherwise all queries give nearly the same mask and class.
    if "Mask2Former" in name:
        model.model.transformer_module.queries_features.weight.mul_(50)
        model.class_predictor.weight.mul_(10)
    if "MaskFormer" in name:
        transformer = model.model.transformer_module
        transformer.queries_embedder.weight.mul_(500)
        transformer.decoder.layers[-1].encoder_attn.v_proj.weight.mul_(10)
        model.model.pixel_level_module.decoder.mask_projection.weight.mul_(3)
        model.class_predictor.weight.mul_(10)
    model.save_pretrained(directory)
    processor.save_pretrained(directory)
    return directory, model


@torch.no_grad()
def segmenter(name, config, family, settings, photographs):
    processor = getattr(transformers, f"{family}ImageProcessor")(**settings)
    directory, model = save(name, config, processor)
    rows, images = run(directory, photographs)

    def segment(image):
        outputs = model(**processor(images=image, return_tensors="pt"))
        return processor.post_process_semantic_segmentation(outputs, [image.size[::-1]])[0].numpy()

    return compare_masks(rows, list(map(segment, images)))


@torch.no_grad()
def deeplab(photographs):
    """Checks DeepLabV3 on the first layers of a trained ResNet. A random backbone would amplify the
    rounding of pixels."""
    torch.manual_seed(0)
    models = torchvision.models.segmentation
    resnet = with_weights(torchvision.models.resnet18(), "resnet18.a1_in1k")
    head = randomize(models.deeplabv3.DeepLabHead(128, len(LABELS)))
    module = models.DeepLabV3(IntermediateLayerGetter(resnet, {"layer2": "out"}), head).eval()
    transform = models.DeepLabV3_MobileNet_V3_Large_Weights.DEFAULT.transforms()
    model = dlc.Model.from_torch(module, transform, labels=LABELS, task="segmentation")
    rows, images = run(model, photographs)

    def segment(image):
        scores = module(transform(image)[None])["out"]
        return (
            torch.nn.functional.interpolate(scores, image.size[::-1], mode="bilinear")[0]
            .argmax(0)
            .numpy()
        )

    return compare_masks(rows, list(map(segment, images)))


@torch.no_grad()
def depth_anything(photographs):
    processor = transformers.DPTImageProcessor(**DPT_PROCESSOR)
    directory, model = save("DepthAnythingForDepthEstimation", DEPTH_ANYTHING, processor)
    rows, images = run(directory, photographs)
    outputs = (model(**processor(images=image, return_tensors="pt")) for image in images)
    return compare_depths(rows, [output.predicted_depth[0].numpy() for output in outputs])


def prepare_for_depth_anything(image):
    """Preprocesses as Depth Anything does: resizes to cover a square, with OpenCV on floats."""
    scale = 518 / min(image.size)
    size = [round(scale * side / 14) * 14 for side in image.size]
    pixels = cv2.resize(np.asarray(image.convert("RGB")) / 255, size, interpolation=cv2.INTER_CUBIC)
    return np.float32((pixels - [0.485, 0.456, 0.406]) / [0.229, 0.224, 0.225]).transpose(2, 0, 1)


@torch.no_grad()
def depth_anything_script(photographs):
    _, module = save(
        "DepthAnythingForDepthEstimation", DEPTH_ANYTHING, transformers.DPTImageProcessor()
    )
    rows, images = run(
        dlc.Model.from_torch(module, prepare_for_depth_anything, task="depth"), photographs
    )
    outputs = (module(torch.tensor(prepare_for_depth_anything(image))[None]) for image in images)
    # Nodes round each pixel to 8 bits, and clip what the cubic filter overshoots at sharp edges.
    return compare_depths(
        rows, [output.predicted_depth[0].numpy() for output in outputs], quantile=0.95
    )


def camera_sized(photographs):
    """Checks the summed peak memory of a job's processes, with 150 classes at 12 megapixels."""
    labels = list(map(str, range(150)))
    processor = transformers.SegformerImageProcessor()
    model, _ = save("SegformerForSemanticSegmentation", SEGFORMER, processor, labels)
    directory = Path("twelve-megapixels").absolute()
    directory.mkdir()
    for file in photographs.iterdir():
        Image.open(file).resize((4000, 3000)).save(directory / file.name)
    rows, _ = infer(model, directory)
    require(all(decode(row["mask"]).shape == (3000, 4000) for row in rows), "another size")
    command = [comparison.program("dlc"), "infer", model, directory, "--out", "masks.parquet"]
    environment = {**os.environ, "XDG_CACHE_HOME": os.path.abspath("cache")}
    process = psutil.Popen(command, env=environment, stderr=subprocess.DEVNULL)
    peaks = {}
    while process.poll() is None:
        peaks.update(peaks_below(process))
    verdict = f"{sum(peaks.values()) / 1e6:.0f} MB in {len(peaks)} processes"
    require(process.returncode == 0 and sum(peaks.values()) < MEMORY_BYTES_MAX, verdict)
    return verdict


def peaks_below(process):
    """Returns the peak resident bytes by pid in a process tree, or {} if a process just exited."""
    try:
        statuses = {
            one.pid: Path(f"/proc/{one.pid}/status").read_text()
            for one in [process, *process.children(True)]
        }
        return {
            pid: 1024 * int(text.partition("VmHWM:")[2].split()[0])
            for pid, text in statuses.items()
        }
    except (OSError, IndexError, psutil.Error):
        return {}


CASES = {
    "SegFormer": partial(segmenter, "SegformerForSemanticSegmentation", SEGFORMER, "Segformer", {}),
    "UPerNet": partial(segmenter, "UperNetForSemanticSegmentation", UPERNET, "Segformer", {}),
    "MaskFormer": partial(
        segmenter,
        "MaskFormerForInstanceSegmentation",
        MASKFORMER,
        "MaskFormer",
        {"size": {"height": 384, "width": 384}},
    ),
    "Mask2Former": partial(
        segmenter,
        "Mask2FormerForUniversalSegmentation",
        MASK2FORMER,
        "Mask2Former",
        {"size": {"height": 384, "width": 384}},
    ),
    "DeepLabV3": deeplab,
    "Depth Anything": depth_anything,
    "run.py of Depth Anything": depth_anything_script,
    "150 classes at 12 megapixels": camera_sized,
}
