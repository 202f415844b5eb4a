"""Published batch inference workloads, each with its own library and its own preprocessing.

Each case takes photographs, and returns a verdict. Models whose weights the hub does not serve are
small and random. Random detectors amplify a difference of one level, so their boxes are compared on
images that need no resize. The verification compares the tensors of other images.
"""

import functools
import os
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import cv2
import numpy as np
import onnxruntime
import torch
import torchvision
from PIL import Image
from torchvision import transforms
from torchvision.models import ResNet18_Weights, detection

import dlc
from architectures import LABELS, calibrate, randomize
from checkpoints import save_open_clip
from comparison import BOX_PIXELS_MAX, compare_embeddings, distance_to_counterpart, infer, require
from torch_modules import apply, compare_scores, with_weights

# Rounding decides which of two nearly equal boxes suppresses the other.
MATCHED_SHARE_MIN = 0.95
TRAP_LABELS = ["animal", "person", "vehicle"]


def resized(photographs, name, sizes):
    """Returns a directory with PNG files of these widths and heights."""
    directory = Path(name).absolute()
    directory.mkdir()
    for file, size in zip(sorted(photographs.iterdir()), sizes):
        Image.open(file).resize(size).save(directory / f"{file.stem}.png")
    return directory


def compare_boxes(rows, expected, labels):
    """Compares dlc's boxes with `expected`, which has an array of [boxes, 6] for each image: the
    corners, the confidence and the class."""
    distances = []
    for row, found in zip(rows, expected):
        theirs = [
            {"box": box[:4], "confidence": box[4], "label": labels[int(box[5])]}
            for box in found.tolist()
        ]
        for boxes, others in [(row["boxes"], theirs), (theirs, row["boxes"])]:
            distances += [distance_to_counterpart(box, others) for box in boxes]
    matched = sum(distance <= BOX_PIXELS_MAX for distance in distances)
    verdict = f"{matched // 2} of {len(distances) // 2} boxes"
    require(len(distances) > 40 and matched >= MATCHED_SHARE_MIN * len(distances), verdict)
    return verdict


def ray_and_daft(photographs):
    """Checks the transform of Ray's and Daft's benchmark, and of Ray's Imagenette example."""
    weights = ResNet18_Weights.DEFAULT
    module = with_weights(torchvision.models.resnet18(), "resnet18.a1_in1k")
    transform = transforms.Compose([transforms.ToTensor(), weights.transforms()])
    labels = weights.meta["categories"]
    model = dlc.Model.from_torch(module, transform, labels=labels)
    rows, images = infer(model, photographs, "--top", 3)
    return compare_scores(rows, apply(module, transform, images).softmax(1), labels)


@torch.no_grad()
def torchvision_detector(photographs, build, **settings):
    torch.manual_seed(0)
    module = build(
        weights_backbone=None, num_classes=len(LABELS), min_size=192, max_size=320, **settings
    )
    randomize(module)
    calibrate(module.backbone)
    weights = detection.FasterRCNN_ResNet50_FPN_V2_Weights.DEFAULT
    transform = transforms.Compose([transforms.ToTensor(), weights.transforms()])
    model = dlc.Model.from_torch(module, transform, labels=LABELS)
    sizes = [(256, 192), (192, 300), (192, 192), (320, 120)]
    directory = resized(photographs, build.__name__, sizes)
    rows, images = infer(model, directory, "--threshold", 0)
    results = [module([transform(image)])[0] for image in images]
    expected = [torch.column_stack([one["boxes"], one["scores"], one["labels"]]) for one in results]
    return compare_boxes(rows, expected, LABELS)


def faster_rcnn(photographs):
    build = detection.fasterrcnn_resnet50_fpn_v2
    return torchvision_detector(photographs, build, rpn_post_nms_top_n_test=50)


def retinanet(photographs):
    return torchvision_detector(photographs, detection.retinanet_resnet50_fpn, topk_candidates=20)


def open_clip_tower(photographs):
    """Checks embeddings with open_clip's transform, as in clip-retrieval and LanceDB's guide."""
    _, clip, transform = save_open_clip("clip-retrieval")
    model = dlc.Model.from_torch(clip.encode_image, transform, task="embedding")
    rows, images = infer(model, photographs)
    return compare_embeddings(rows, apply(clip.visual, transform, images).tolist())


@functools.cache
@torch.no_grad()
def build_megadetector(photographs):
    """YOLOv5 with four scales at 1,280 pixels, padded to its stride of 64."""
    import yolov5
    from yolov5.models.yolo import Model
    from yolov5.utils.augmentations import letterbox

    def preprocess(image):
        padded = letterbox(np.asarray(image), new_shape=1280, stride=64, auto=True)[0]
        return torch.from_numpy(np.ascontiguousarray(padded.transpose(2, 0, 1))).float() / 255

    torch.manual_seed(0)
    module = Model(Path(yolov5.__file__).parent / "models/hub/yolov5n6.yaml", nc=len(TRAP_LABELS))
    calibrate_on(randomize(module), preprocess(Image.open(min(photographs.iterdir())))[None])
    # As YOLOv5's own export with --dynamic does.
    module.model[-1].dynamic = module.model[-1].export = True
    module.model[-1].inplace = False
    model = dlc.Model.from_torch(
        module, preprocess, labels=TRAP_LABELS, nms={"iou": 0.45, "boxes_max": 300}
    )
    return module, preprocess, model


@torch.no_grad()
def megadetector(photographs):
    from yolov5.utils.general import non_max_suppression, scale_boxes

    module, preprocess, model = build_megadetector(photographs)
    directory = resized(photographs, "camera-traps", [(1280, 960), (1280, 723), (850, 1280)])
    rows, images = infer(model, directory, "--threshold", 0.001)
    expected = []
    for image in images:
        tensor = preprocess(image)[None]
        [found] = non_max_suppression(module(tensor)[0], conf_thres=0.001)
        scale_boxes(tensor.shape[2:], found[:, :4], image.size[::-1])
        expected.append(found)
    return compare_boxes(rows, expected, TRAP_LABELS)


class Species(torch.nn.Module):
    """A trained ResNet with the input of SpeciesNet's classifier."""

    def __init__(self):
        super().__init__()
        self.resnet = with_weights(torchvision.models.resnet18(), "resnet18.a1_in1k")

    def forward(self, pixels):
        return self.resnet((pixels.permute(0, 3, 1, 2) - 0.45) / 0.225)


def import_speciesnet():
    """Imports SpeciesNet, with mocks for the dependencies of its logging, downloads and
    geofence."""
    for name in ["absl", "cloudpathlib", "humanfriendly", "kagglehub", "reverse_geocoder"]:
        sys.modules.setdefault(name, mock.MagicMock())
    import speciesnet

    return speciesnet


@torch.no_grad()
def species_net(photographs):
    """Compares dlc with SpeciesNet's own detection and cropping code, with substitute weights."""
    library = import_speciesnet()
    module, _, model = build_megadetector(photographs)
    detector = object.__new__(library.SpeciesNetDetector)
    vars(detector).update(model=module, device="cpu")
    classifier = object.__new__(library.SpeciesNetClassifier)
    classifier.model_info = SimpleNamespace(type_="always_crop")

    def preprocess(image, box=(0, 0, 1, 1)):
        [crop] = classifier.preprocess(image.convert("RGB"), [library.BBox(*box)])
        return torch.from_numpy(crop.arr / 255).float()

    species = Species().eval()
    names = [f"species {index}" for index in range(1000)]
    second = dlc.Model.from_torch(species, preprocess, labels=names)
    directory = resized(photographs, "species", [(1280, 960)])
    found = {
        file.name: detector.predict("", detector.preprocess(Image.open(file)))["detections"]
        for file in directory.iterdir()
    }
    # Random weights give hundreds of boxes.
    threshold = sorted(one["conf"] for boxes in found.values() for one in boxes)[-50]
    rows, images = infer(
        model, directory, "--threshold", threshold, "--each-box", second, "--top", 3
    )
    distances = []
    results = []
    scores = []
    for row, image in zip(rows, images):
        sides = np.tile(image.size, 2)
        for box in row["boxes"]:
            left, top, right, bottom = np.round(box["box"])
            own = [left, top, right - left, bottom - top]
            fractions = [one["bbox"] for one in found[row["file"]]]
            nearest = min(fractions, key=lambda other: abs(other * sides - own).max())
            distances.append(abs(nearest * sides - own).max())
            # A corner may round the other way, and SpeciesNet fails on an empty crop.
            if distances[-1] > 0.01 or min(own[2:]) < 2:
                continue
            results.append(box["crop"])
            # SpeciesNet stores whole pixels as fractions, and truncates when it multiplies them
            # back, which loses a pixel at random. dlc does not imitate that.
            variants = [nearest + 0.01 / sides, nearest]
            scores.append(species(torch.stack([preprocess(image, one) for one in variants])))
    matched = sum(distance <= BOX_PIXELS_MAX for distance in distances)
    boxes = f"{matched} of {len(distances)} boxes, {len(results)} crops"
    require(len(results) > 20 and matched >= MATCHED_SHARE_MIN * len(distances), boxes)
    exact, truncated = torch.stack(scores, 1).softmax(2)
    equal = sum(crop["label"] == names[best] for crop, best in zip(results, truncated.argmax(1)))
    verdict = compare_scores(results, exact, names)
    return f"{boxes}, {verdict}. With its lost pixels, {equal} labels are equal"


def calibrate_on(module, pixels):
    """Gives the batch normalizations the statistics of a photograph."""
    for layer in module.modules():
        if isinstance(layer, torch.nn.BatchNorm2d):
            layer.momentum = 1.0
            layer.train()
    module(pixels)
    module.eval()


def ultralytics_file(photographs):
    """The file that Ultralytics exports with `dynamic=True`, without any Python."""
    import ultralytics

    torch.manual_seed(0)
    yolo = ultralytics.YOLO("yolo11n.yaml")
    example = Image.open(min(photographs.iterdir())).resize((640, 480))
    with torch.no_grad():
        calibrate_on(randomize(yolo.model), transforms.ToTensor()(example)[None])
    file = yolo.export(format="onnx", dynamic=True, simplify=False, verbose=False)
    directory = resized(photographs, "streets", [(640, 480), (640, 363), (427, 640)])
    rows, images = infer(os.path.abspath(file), directory, "--threshold", 0.0001)
    expected = [yolo(image, conf=0.0001, verbose=False)[0].boxes.data for image in images]
    return compare_boxes(rows, expected, yolo.names)


def prepare_for_tagger(image, side=448):
    """Preprocesses as sd-scripts does for WD14: pads to a white square, and resizes with one filter
    for shrinking and another for enlarging."""
    if image.has_transparency_data:
        white = Image.new("RGBA", image.size, "white")
        image = Image.alpha_composite(white, image.convert("RGBA"))
    pixels = np.asarray(image.convert("RGB"))[:, :, ::-1]
    longer = max(image.size)
    margins = [
        ((longer - own) // 2, longer - own - (longer - own) // 2) for own in pixels.shape[:2]
    ]
    square = np.pad(pixels, [*margins, (0, 0)], constant_values=255)
    method = cv2.INTER_AREA if longer > side else cv2.INTER_LANCZOS4
    return cv2.resize(square, (side, side), interpolation=method).astype(np.float32)


class Tagger(torch.nn.Module):
    """A trained ResNet with the input and the output of WD14."""

    def __init__(self):
        super().__init__()
        self.resnet = with_weights(torchvision.models.resnet18(), "resnet18.a1_in1k")

    def forward(self, pixels):
        return (self.resnet((pixels.flip(3).permute(0, 3, 1, 2) - 115) / 57) + 6).sigmoid()


def wd14_tagger(photographs):
    torch.onnx.export(Tagger().eval(), (torch.zeros(1, 448, 448, 3),), "wd14.onnx", verbose=False)
    tags = [f"tag {index}" for index in range(1000)]
    dlc.Model.from_onnx("wd14.onnx", prepare_for_tagger, labels=tags, task="multi-label").save(
        "wd14"
    )
    rows, images = infer("./wd14", photographs, "--threshold", 0.35)
    session = onnxruntime.InferenceSession("wd14.onnx")
    scores = np.vstack(
        [session.run(None, {"pixels": prepare_for_tagger(image)[None]})[0] for image in images]
    )
    for row, expected in zip(rows, scores):
        require(sum(expected > 0.37) <= len(row["top"]) <= sum(expected > 0.33), "other tags")
    return f"{sum(len(row['top']) for row in rows)} tags, {compare_scores(rows, scores, tags)}"


CASES = {
    "Ray and Daft": ray_and_daft,
    "Faster R-CNN": faster_rcnn,
    "RetinaNet": retinanet,
    "open_clip": open_clip_tower,
    "MegaDetector": megadetector,
    "SpeciesNet": species_net,
    "Ultralytics": ultralytics_file,
    "WD14": wd14_tagger,
}
