"""Tiles and `--each-box` with trained weights. A case takes photographs, and returns a verdict."""

import time
from pathlib import Path

import timm
import torch
import transformers
from PIL import Image, ImageOps
from sahi import AutoDetectionModel
from sahi.predict import get_sliced_prediction

from comparison import (
    BOX_PIXELS_MAX,
    CONFIDENCE_DIFFERENCE_MAX,
    THRESHOLD,
    compare_confidences,
    distance_to_counterpart,
    infer,
    require,
)
from originals import classify_with_timm

ROOT = Path(__file__).resolve().parents[2]
DETR = "facebook/detr-resnet-50"
RESNET = "timm/resnet18.a1_in1k"
ORIENTATION = 0x112
TILE = 320
ROUNDS = 2


def with_objects(name, others):
    """Returns a directory with `others`, and with objects that DETR knows. Some are rotated."""
    directory = Path(name).absolute()
    directory.mkdir()
    for number, file in enumerate([*sorted((ROOT / "data/photographs").iterdir())[:3], *others]):
        image = Image.open(file).convert("RGB")
        exif = Image.Exif()
        if number % 2:
            image = image.transpose(Image.Transpose.ROTATE_90)
            exif[ORIENTATION] = 6
        image.save(directory / f"{number}.jpg", exif=exif, quality=95)
    return directory


def compare_boxes(rows, expected):
    """Compares dlc's boxes with `expected`. A box near the threshold needs no match."""
    distances = []
    for row, theirs in zip(rows, expected, strict=True):
        for boxes, others in [(row["boxes"], theirs), (theirs, row["boxes"])]:
            clear = [
                box for box in boxes if box["confidence"] > THRESHOLD + CONFIDENCE_DIFFERENCE_MAX
            ]
            distances += [distance_to_counterpart(box, others) for box in clear]
    verdict = f"{len(distances) // 2} boxes within {max(distances):.1f} pixels"
    require(len(distances) > 10 and max(distances) <= BOX_PIXELS_MAX, verdict)
    return verdict


def tiles(_):
    directory = with_objects("tiled", [])
    rows, _ = infer(DETR, directory, "--tile", TILE)
    model = AutoDetectionModel.from_pretrained("huggingface", DETR, confidence_threshold=THRESHOLD)

    def detect(row):
        result = get_sliced_prediction(str(directory / row["file"]), model, TILE, TILE, verbose=0)
        return [
            {"label": one.category.name, "confidence": one.score.value, "box": one.bbox.to_xyxy()}
            for one in result.object_prediction_list
        ]

    return compare_boxes(rows, map(detect, rows))


def crop(image, box):
    left, top, right, bottom = box
    return image.crop(
        (max(left, 0), max(top, 0), min(right, image.width), min(bottom, image.height))
    )


@torch.inference_mode()
def plain_loop(files):
    """Yields each file's boxes without dlc. Loading the models is included, as in dlc's timing."""
    processor = transformers.AutoImageProcessor.from_pretrained(DETR)
    detector = transformers.AutoModelForObjectDetection.from_pretrained(DETR)
    classifier = timm.create_model(f"hf-hub:{RESNET}", pretrained=True).eval()
    transform = timm.data.create_transform(**timm.data.resolve_model_data_config(classifier))
    for file in files:
        image = ImageOps.exif_transpose(Image.open(file))
        outputs = detector(**processor(image, return_tensors="pt"))
        [found] = processor.post_process_object_detection(outputs, THRESHOLD, [image.size[::-1]])
        boxes, scores, labels = (found[name].tolist() for name in ["boxes", "scores", "labels"])
        crops = [transform(crop(image, box)) for box in boxes]
        best = classifier(torch.stack(crops)).softmax(1).amax(1).tolist() if crops else []
        yield [
            {"label": detector.config.id2label[label], "confidence": score, "box": box, "best": top}
            for box, score, label, top in zip(boxes, scores, labels, best)
        ]


def chain(photographs):
    directory = with_objects("chained", sorted(photographs.iterdir()))
    # The first run exports the models.
    infer(DETR, with_objects("warm-up", []), "--each-box", RESNET)
    times = []
    for _ in range(ROUNDS):
        started = time.monotonic()
        rows, images = infer(DETR, directory, "--each-box", RESNET, "--top", 3)
        between = time.monotonic()
        expected = list(plain_loop(directory / row["file"] for row in rows))
        times.append(f"{between - started:.0f} s against {time.monotonic() - between:.0f} s")
    # A corner that moves by a hundredth of a pixel can round to another crop. So the second model
    # is judged on dlc's own boxes, and the agreement from end to end is only counted.
    pairs = zip(rows, map(ImageOps.exif_transpose, images))
    crops = [crop(image, box["box"]) for row, image in pairs for box in row["boxes"]]
    results = [box["crop"] for row in rows for box in row["boxes"]]
    labels = compare_confidences(results, classify_with_timm(f"hf-hub:{RESNET}", crops))
    agreeing = sum(
        any(has_same_result(box, other) for other in theirs)
        for row, theirs in zip(rows, expected)
        for box in row["boxes"]
    )
    return (
        f"{compare_boxes(rows, expected)}, their {labels}, {agreeing} of {len(results)} from end "
        f"to end, in {' and '.join(times)}"
    )


def has_same_result(box, other):
    is_close = abs(box["crop"]["confidence"] - other["best"]) <= CONFIDENCE_DIFFERENCE_MAX
    return is_close and distance_to_counterpart(box, [other]) <= BOX_PIXELS_MAX


CASES = {"SAHI": tiles, "DETR and ResNet-18": chain}
