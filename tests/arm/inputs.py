"""Writes LeNet as an ONNX file, and digits as PNG and as larger JPEG files, into a directory."""

import json
import sys
from pathlib import Path

from PIL import Image

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests/bench"))
from graph import FLOAT, Graph, Safetensors, value_info  # noqa: E402

DIGITS = 250


class LeNet(Graph):
    """As in src/inference/torch/lenet.rs."""

    def __init__(self):
        super().__init__()
        self.tensors = Safetensors(ROOT / "models/lenet.safetensors")

    def weight(self, name):
        shape, values = self.tensors.read(name)
        return self.constant(name, FLOAT, shape, values.tobytes())

    def layer(self, op_type, x, name, output=None, **attributes):
        inputs = [x, self.weight(f"{name}.weight"), self.weight(f"{name}.bias")]
        return self.node(op_type, inputs, output, **attributes)

    def build(self):
        x = "image"
        for name, padding in [("conv1", 2), ("conv2", 0)]:
            x = self.node("Relu", [self.layer("Conv", x, name, pads=[padding] * 4)])
            x = self.node("MaxPool", [x], kernel_shape=[2, 2], strides=[2, 2])
        x = self.node("Flatten", [x])
        for name in ["fc1", "fc2"]:
            x = self.node("Relu", [self.layer("Gemm", x, name, transB=1)])
        self.layer("Gemm", x, "fc3", "logits", transB=1)
        image = value_info("image", "images", 1, 28, 28)
        return self.model("digits", {"": 17}, image, value_info("logits", "images", 10))


images, model = (Path(sys.argv[1], name) for name in ("images", "model"))
images.mkdir(parents=True)
model.mkdir()
for number in range(DIGITS):
    digit = Image.open(ROOT / f"data/samples/lenet{number}.png")
    digit.save(images / f"{number}.png")
    digit.convert("RGB").resize((150, 131)).save(images / f"{number}.jpg")
(model / "digits.onnx").write_bytes(LeNet().build())
(model / "labels.txt").write_text("\n".join("0123456789"))
settings = {"size": 28, "image_mean": 0.1307, "image_std": 0.3081}
(model / "preprocessor_config.json").write_text(json.dumps(settings))
