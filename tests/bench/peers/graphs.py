"""Two ONNX models: LeNet as in src/inference/torch/lenet.rs, and one that costs nothing."""

import sys
from pathlib import Path

MODELS = Path(__file__).parents[3] / "models"
sys.path.insert(0, str(Path(__file__).parents[1]))
from graph import FLOAT, Graph, Safetensors, value_info  # noqa: E402


class LeNet(Graph):
    def __init__(self):
        super().__init__()
        self.tensors = Safetensors(MODELS / "lenet.safetensors")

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


class FreeModel(Graph):
    """Returns a grid of 4 x 4 of its 224 x 224 pixels."""

    OUTPUTS = 48

    def build(self):
        grid = self.node("MaxPool", ["image"], kernel_shape=[1, 1], strides=[56, 56])
        self.node("Flatten", [grid], "logits")
        return self.image_classifier("free", 17, 224, {"logits": self.OUTPUTS})
