"""An ONNX model that costs nothing."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
from graph import Graph  # noqa: E402


class FreeModel(Graph):
    """Returns a grid of 4 x 4 of its 224 x 224 pixels."""

    OUTPUTS = 48

    def build(self):
        grid = self.node("MaxPool", ["image"], kernel_shape=[1, 1], strides=[56, 56])
        self.node("Flatten", [grid], "logits")
        return self.image_classifier("free", 17, 224, {"logits": self.OUTPUTS})
