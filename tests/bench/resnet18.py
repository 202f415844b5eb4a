"""Exports timm/resnet18.a1_in1k from DIRECTORY/model.safetensors to DIRECTORY/resnet18.onnx.

Usage: resnet18.py DIRECTORY

Source: He et al., "Deep Residual Learning for Image Recognition", 2015, table 1.
"""

import sys
from pathlib import Path

from graph import FLOAT, Graph, Safetensors


class ResNet18(Graph):
    def __init__(self, tensors):
        super().__init__()
        self.tensors = tensors

    def weight(self, name):
        shape, values = self.tensors.read(name)
        return self.constant(name, FLOAT, shape, values.tobytes())

    def convolution(self, x, name, norm, stride=1):
        padding = self.tensors.header[f"{name}.weight"]["shape"][-1] // 2
        kernel = self.weight(f"{name}.weight")
        x = self.node("Conv", [x, kernel], strides=[stride] * 2, pads=[padding] * 4)
        parts = ["weight", "bias", "running_mean", "running_var"]
        return self.node("BatchNormalization", [x, *(self.weight(f"{norm}.{it}") for it in parts)])

    def block(self, x, name, stride):
        y = self.node("Relu", [self.convolution(x, f"{name}.conv1", f"{name}.bn1", stride)])
        y = self.convolution(y, f"{name}.conv2", f"{name}.bn2")
        if stride > 1:
            x = self.convolution(x, f"{name}.downsample.0", f"{name}.downsample.1", stride)
        return self.node("Relu", [self.node("Add", [x, y])])

    def build(self):
        x = self.node("Relu", [self.convolution("image", "conv1", "bn1", 2)])
        x = self.node("MaxPool", [x], kernel_shape=[3, 3], strides=[2, 2], pads=[1] * 4)
        for stage in range(1, 5):
            x = self.block(x, f"layer{stage}.0", 1 if stage == 1 else 2)
            x = self.block(x, f"layer{stage}.1", 1)
        x = self.node("Flatten", [self.node("GlobalAveragePool", [x])])
        self.node("Gemm", [x, self.weight("fc.weight"), self.weight("fc.bias")], "logits", transB=1)
        return self.image_classifier("resnet18", 17, 224, {"logits": 1000})


if __name__ == "__main__":
    directory = Path(sys.argv[1])
    model = ResNet18(Safetensors(directory / "model.safetensors"))
    (directory / "resnet18.onnx").write_bytes(model.build())
