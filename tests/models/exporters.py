"""Exports models with real frameworks, and compares `dlc infer` with each one's own pipeline.

Usage: exporters.py DLC FLOWERS_DIR OUTPUT_DIR EXPORTER...

DLC is the executable, and FLOWERS_DIR has one subdirectory per class. EXPORTER is a key of
`EXPORTERS`. `keras` requires tensorflow and tf2onnx; the others require torch, timm, transformers,
ultralytics, onnx and onnxruntime. The models and their reference predictions are cached in
OUTPUT_DIR. The exit status is 1 if any model agrees on less than 99 % of the images.
"""

import csv
import io
import json
import pathlib
import shutil
import subprocess
import sys

import numpy
from PIL import Image

DLC, FLOWERS, OUT = (pathlib.Path(path).resolve() for path in sys.argv[1:4])
CLASSES = sorted(directory.name for directory in FLOWERS.iterdir() if directory.is_dir())
IMAGENET_LABELS = [f"class {index}" for index in range(1000)]


def copy_split(split, start, end):
    """Copies a range of each class's images to OUT/split, and returns their paths."""
    if not (OUT / split).exists():
        for name in CLASSES:
            (OUT / split / name).mkdir(parents=True)
            for file in sorted((FLOWERS / name).iterdir())[start:end]:
                shutil.copy(file, OUT / split / name)
    return sorted((OUT / split).glob("*/*"))


FILES = copy_split("set/val", 0, 60)
copy_split("set/train", 60, 260)


def images():
    return (Image.open(file).convert("RGB") for file in FILES)


def model_path(name):
    (OUT / name).mkdir(exist_ok=True)
    return OUT / name / "model.onnx"


def export_torch(model, name, **options):
    import torch

    example = (torch.randn(1, 3, 224, 224),)
    torch.onnx.export(model.eval(), example, model_path(name), verbose=False, **options)


def pretrained_resnet18():
    import timm

    return timm.create_model("resnet18.a1_in1k", pretrained=True).eval().requires_grad_(False)


def predict_imagenet(model, preprocess):
    return [IMAGENET_LABELS[model(preprocess(image)[None]).argmax()] for image in images()]


def export_timm():
    import timm

    model = pretrained_resnet18()
    export_torch(model, "timm")
    config = model_path("timm").with_name("config.json")
    timm.models._hub.save_config_for_hf(model, config, {"label_names": IMAGENET_LABELS})
    preprocess = timm.data.create_transform(**timm.data.resolve_model_data_config(model))
    return {"timm": predict_imagenet(model, preprocess)}


def export_torchvision():
    from torchvision import models

    model = models.resnet18().eval().requires_grad_(False)
    model.load_state_dict(pretrained_resnet18().state_dict())
    export_torch(model, "torchvision")
    model_path("torchvision").with_name("labels.txt").write_text("\n".join(IMAGENET_LABELS))
    preprocess = models.ResNet18_Weights.IMAGENET1K_V1.transforms()
    return {"torchvision": predict_imagenet(model, preprocess)}


def export_huggingface():
    """Exports models of transformers. A multi-label prediction consists of the top five labels
    whose probability exceeds 0.5."""
    import transformers

    repository = "microsoft/resnet-50"
    processor = transformers.AutoImageProcessor.from_pretrained(repository)
    model = transformers.AutoModelForImageClassification.from_pretrained(repository)
    model.requires_grad_(False)
    model.classifier[1].bias += 2
    logits = [model(**processor(image, return_tensors="pt")).logits[0] for image in images()]
    labels = model.config.id2label
    problem_types = {"one-label": None, "several-labels": "multi_label_classification"}
    for name, problem_type in problem_types.items():
        model.config.problem_type = problem_type
        export_torch(model, name)
        model.config.save_pretrained(OUT / name)
        processor.save_pretrained(OUT / name)

    def multi_label(row):
        indices = [index for index in row.topk(5).indices if row[index].sigmoid() > 0.5]
        return "|".join(sorted(labels[int(index)] for index in indices))

    return {
        "one-label": [labels[int(row.argmax())] for row in logits],
        "several-labels": [multi_label(row) for row in logits],
    }


def export_keras():
    """Exports a Keras model that follows TensorFlow's image classification tutorial."""
    import tensorflow as tf

    layers = tf.keras.layers
    load = tf.keras.utils.image_dataset_from_directory
    stack = [tf.keras.Input((96, 96, 3), name="image"), layers.Rescaling(1 / 255)]
    for filters in 16, 32, 64:
        stack += [layers.Conv2D(filters, 3, activation="relu"), layers.MaxPooling2D()]
    stack += [layers.Flatten(), layers.Dense(len(CLASSES), activation="softmax")]
    model = tf.keras.Sequential(stack)
    model.compile("adam", "sparse_categorical_crossentropy")
    model.fit(load(OUT / "set/train", image_size=(96, 96), seed=1).cache(), epochs=6, verbose=0)
    model.export(OUT / "saved", verbose=False)
    model.export(str(model_path("keras-own")), format="onnx", verbose=False)
    convert = [sys.executable, "-m", "tf2onnx.convert", "--saved-model", OUT / "saved"]
    for name, options in [("keras-tf2onnx", []), ("keras-nchw", ["--inputs-as-nchw", "image:0"])]:
        command = [*convert, "--output", model_path(name), *options]
        subprocess.run(command, check=True, capture_output=True)
    scores = model.predict(load(OUT / "set/val", image_size=(96, 96), shuffle=False), verbose=0)
    names = ["keras-own", "keras-tf2onnx", "keras-nchw"]
    for name in names:
        model_path(name).with_name("labels.txt").write_text("\n".join(CLASSES))
    return {name: [CLASSES[row.argmax()] for row in scores] for name in names}


def export_ultralytics():
    from ultralytics import YOLO

    path = model_path("ultralytics")
    if not path.exists():
        model = YOLO("yolo11n-cls.yaml")
        model.train(
            data=OUT / "set",
            epochs=12,
            imgsz=64,
            workers=0,
            project=OUT / "runs",
            plots=False,
            amp=False,
        )
        shutil.copy(model.export(format="onnx"), path)
    results = YOLO(path, task="classify").predict(OUT / "set/val/*/*", verbose=False, stream=True)
    return {"ultralytics": [result.names[result.probs.top1] for result in results]}


def export_custom_vision():
    """Imitates Azure Custom Vision with ResNet-18: BGR input from 0 to 255, and a map output."""
    import onnx
    import torch

    resnet = pretrained_resnet18()
    mean = 255 * torch.tensor(resnet.pretrained_cfg["mean"]).view(3, 1, 1)
    std = 255 * torch.tensor(resnet.pretrained_cfg["std"]).view(3, 1, 1)

    class CustomVision(torch.nn.Sequential):
        def forward(self, data):
            return self[0]((data[:, [2, 1, 0]] - mean) / std).softmax(1)

    model = CustomVision(resnet)
    export_torch(model, "customvision", dynamo=False, output_names=["probabilities"])

    helper = onnx.helper
    proto = onnx.load(model_path("customvision"))
    zip_map = helper.make_node(
        "ZipMap",
        ["probabilities"],
        ["loss"],
        domain="ai.onnx.ml",
        classlabels_strings=IMAGENET_LABELS,
    )
    proto.graph.node.append(zip_map)
    value_type = helper.make_tensor_type_proto(onnx.TensorProto.FLOAT, None)
    map_type = helper.make_map_type_proto(onnx.TensorProto.STRING, value_type)
    output = helper.make_value_info("loss", helper.make_sequence_type_proto(map_type))
    proto.graph.output[0].CopyFrom(output)
    proto.opset_import.append(helper.make_opsetid("ai.onnx.ml", 1))
    metadata = {"Image.BitmapPixelFormat": "Bgr8", "Image.NominalPixelRange": "NominalRange_0_255"}
    helper.set_model_props(proto, metadata)
    onnx.save(proto, model_path("customvision"))

    def preprocess(image):
        rgb = numpy.array(image.resize((224, 224)), "float32").transpose(2, 0, 1)
        return torch.from_numpy(rgb[::-1].copy())

    return {"customvision": predict_imagenet(model, preprocess)}


# Each function exports one or more models, and returns their reference predictions by model name.
EXPORTERS = {
    "timm": export_timm,
    "torchvision": export_torchvision,
    "huggingface": export_huggingface,
    "keras": export_keras,
    "ultralytics": export_ultralytics,
    "customvision": export_custom_vision,
}


def labels_above_half(row):
    """Returns the multi-label prediction in a CSV row of `infer --top 5`."""
    pairs = zip([row[1], *row[4::2]], [row[2], *row[5::2]])
    return "|".join(sorted(label for label, probability in pairs if float(probability) > 0.5))


def agrees(name, expected):
    images = OUT / "images.txt"
    images.write_text("".join(f"{file}\n" for file in FILES))
    command = [DLC, "--node=private", "infer", model_path(name), images, "--top=5", "--out=-"]
    # If an export states no preprocessing, the refusal proposes what is usual for its exporter.
    refusal = subprocess.run([*command, "--limit=1"], capture_output=True, text=True).stderr
    for settings in (line for line in refusal.splitlines() if line.startswith("{")):
        model_path(name).with_name("preprocessor_config.json").write_text(settings)
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True).stdout
    rows = list(csv.reader(io.StringIO(output)))[1:]
    actual = [labels_above_half(row) if name == "several-labels" else row[1] for row in rows]
    matches = sum(ours == theirs for ours, theirs in zip(actual, expected))
    distinct = len(set(expected))
    print(f"{name}: {matches} of {len(FILES)} labels match ({distinct} distinct)", flush=True)
    return matches >= 0.99 * len(FILES)


def main():
    results = []
    for exporter in sys.argv[4:]:
        cache = OUT / f"{exporter}.json"
        if not cache.exists():
            cache.write_text(json.dumps(EXPORTERS[exporter]()))
        results += [agrees(name, labels) for name, labels in json.loads(cache.read_text()).items()]
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
