"""Exports networks as people do, and compares the labels of `dlc` with those of each exporter's documented steps.

    exporters.py DLC FLOWERS OUT NAME…

DLC is the program, FLOWERS has a folder for each kind. The names are those of the functions below. `keras` needs tensorflow and
tf2onnx, the others torch, timm, transformers, ultralytics, onnx and onnxruntime. OUT keeps the networks and their labels for
the next run. The exit status is 1 if less than 99 % of the labels are the same.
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
KINDS = sorted(folder.name for folder in FLOWERS.iterdir() if folder.is_dir())


def copy(part, first, last):
    if not (OUT / part).exists():
        for kind in KINDS:
            (OUT / part / kind).mkdir(parents=True)
            for file in sorted((FLOWERS / kind).iterdir())[first:last]:
                shutil.copy(file, OUT / part / kind)
    return sorted((OUT / part).glob("*/*"))


FILES = copy("set/val", 0, 60)
copy("set/train", 60, 260)


def images():
    return (Image.open(file).convert("RGB") for file in FILES)


def place(name):
    (OUT / name).mkdir(exist_ok=True)
    return OUT / name / "model.onnx"


def export(network, name, **options):
    import torch

    torch.onnx.export(network.eval(), (torch.randn(1, 3, 224, 224),), place(name), verbose=False, **options)


def resnet():
    import timm

    return timm.create_model("resnet18.a1_in1k", pretrained=True).eval().requires_grad_(False)


def timm():
    import timm

    network, names = resnet(), [f"class {number}" for number in range(1000)]
    export(network, "timm")
    timm.models._hub.save_config_for_hf(network, place("timm").with_name("config.json"), {"label_names": names})
    prepare = timm.data.create_transform(**timm.data.resolve_model_data_config(network))
    return {"timm": [names[network(prepare(image)[None]).argmax()] for image in images()]}


def torchvision():
    from torchvision import models

    network, names = models.resnet18().eval().requires_grad_(False), [f"class {number}" for number in range(1000)]
    network.load_state_dict(resnet().state_dict())
    export(network, "torchvision")
    place("torchvision").with_name("labels.txt").write_text("\n".join(names))
    prepare = models.ResNet18_Weights.IMAGENET1K_V1.transforms()
    return {"torchvision": [names[network(prepare(image)[None]).argmax()] for image in images()]}


def huggingface():
    """With several labels, all of the best five that are above one half count."""
    import transformers

    prepare = transformers.AutoImageProcessor.from_pretrained("microsoft/resnet-50")
    network = transformers.AutoModelForImageClassification.from_pretrained("microsoft/resnet-50").requires_grad_(False)
    network.classifier[1].bias += 2
    scores, names = [network(**prepare(image, return_tensors="pt")).logits[0] for image in images()], network.config.id2label
    for name, kind in [("one-label", None), ("several-labels", "multi_label_classification")]:
        network.config.problem_type = kind
        export(network, name)
        network.config.save_pretrained(OUT / name)
        prepare.save_pretrained(OUT / name)
    fitting = lambda row: "|".join(sorted(names[int(it)] for it in row.topk(5).indices if row[it].sigmoid() > 0.5))
    return {"one-label": [names[int(row.argmax())] for row in scores], "several-labels": [fitting(row) for row in scores]}


def keras():
    """As in TensorFlow's tutorial on image classification."""
    import tensorflow as tf

    layers, load = tf.keras.layers, tf.keras.utils.image_dataset_from_directory
    steps = [step for n in (16, 32, 64) for step in (layers.Conv2D(n, 3, activation="relu"), layers.MaxPooling2D())]
    first = [tf.keras.Input((96, 96, 3), name="image"), layers.Rescaling(1 / 255)]
    network = tf.keras.Sequential([*first, *steps, layers.Flatten(), layers.Dense(len(KINDS), activation="softmax")])
    network.compile("adam", "sparse_categorical_crossentropy")
    network.fit(load(OUT / "set/train", image_size=(96, 96), seed=1).cache(), epochs=6, verbose=0)
    network.export(OUT / "saved", verbose=False)
    network.export(str(place("keras-own")), format="onnx", verbose=False)
    for name, options in [("keras-tf2onnx", []), ("keras-nchw", ["--inputs-as-nchw", "image:0"])]:
        convert = [sys.executable, "-m", "tf2onnx.convert", "--saved-model", OUT / "saved", "--output", place(name)]
        subprocess.run(convert + options, check=True, capture_output=True)
    scores = network.predict(load(OUT / "set/val", image_size=(96, 96), shuffle=False), verbose=0)
    names = ["keras-own", "keras-tf2onnx", "keras-nchw"]
    for name in names:
        place(name).with_name("labels.txt").write_text("\n".join(KINDS))
    return {name: [KINDS[row.argmax()] for row in scores] for name in names}


def ultralytics():
    from ultralytics import YOLO

    if not place("ultralytics").exists():
        network = YOLO("yolo11n-cls.yaml")
        network.train(data=OUT / "set", epochs=12, imgsz=64, workers=0, project=OUT / "runs", plots=False, amp=False)
        shutil.copy(network.export(format="onnx"), place("ultralytics"))
    results = YOLO(place("ultralytics"), task="classify").predict(OUT / "set/val/*/*", verbose=False, stream=True)
    return {"ultralytics": [result.names[result.probs.top1] for result in results]}


def customvision():
    """The service is not free, so this is ResNet-18 in the form of its files: blue first, 0 to 255, a map as the output."""
    import onnx
    import torch

    network, names = resnet(), [f"class {number}" for number in range(1000)]
    mean, std = (255 * torch.tensor(network.pretrained_cfg[key]).view(3, 1, 1) for key in ("mean", "std"))

    class Whole(torch.nn.Sequential):
        def forward(self, data):
            return self[0]((data[:, [2, 1, 0]] - mean) / std).softmax(1)

    export(Whole(network), "customvision", dynamo=False, output_names=["shares"])
    file, make = onnx.load(place("customvision")), onnx.helper
    file.graph.node.append(make.make_node("ZipMap", ["shares"], ["loss"], domain="ai.onnx.ml", classlabels_strings=names))
    shares = make.make_map_type_proto(onnx.TensorProto.STRING, make.make_tensor_type_proto(onnx.TensorProto.FLOAT, None))
    file.graph.output[0].CopyFrom(make.make_value_info("loss", make.make_sequence_type_proto(shares)))
    file.opset_import.append(make.make_opsetid("ai.onnx.ml", 1))
    make.set_model_props(file, {"Image.BitmapPixelFormat": "Bgr8", "Image.NominalPixelRange": "NominalRange_0_255"})
    onnx.save(file, place("customvision"))
    planes = (numpy.array(image.resize((224, 224)), "float32").transpose(2, 0, 1)[None, ::-1].copy() for image in images())
    return {"customvision": [names[Whole(network)(torch.from_numpy(it)).argmax()] for it in planes]}


def compare(name, expected):
    command = [DLC, "classify", "--top", "5", "--model", place(name), *FILES]
    rows = list(csv.reader(io.StringIO(subprocess.run(command, stdout=subprocess.PIPE, text=True).stdout)))[1:]
    pairs = lambda row: zip([row[1], *row[4::2]], [row[2], *row[5::2]])
    fitting = lambda row: "|".join(sorted(label for label, share in pairs(row) if float(share) > 0.5))
    found = [fitting(row) if name == "several-labels" else row[1] for row in rows]
    same = sum(ours == theirs for ours, theirs in zip(found, expected))
    print(f"{name}: {same} of {len(FILES)} labels are the same; {len(set(expected))} different ones", flush=True)
    return same >= 0.99 * len(FILES)


results = []
for exporter in sys.argv[4:]:
    kept = OUT / f"{exporter}.json"
    if not kept.exists():
        kept.write_text(json.dumps(globals()[exporter]()))
    results += [compare(name, labels) for name, labels in json.loads(kept.read_text()).items()]
sys.exit(0 if all(results) else 1)
