"""Exports classifiers of many families, and computes their logits with ONNX Runtime. src/networks/onnx_tests.rs compares
ours with them.

    networks.py OUT

The networks are those of torchvision and timm, with random weights. Both exporters of `torch.onnx` write each of them, and
one is also written with 8-bit integers. For each file, the script writes into the folder OUT:

    NAME.onnx    perhaps with NAME.onnx.data
    NAME.images  3 inputs, f32
    NAME.logits  their logits, f32
"""

import pathlib
import sys
import warnings

import numpy
import onnxruntime
import timm
import torch
from onnxruntime.quantization import CalibrationDataReader, quantize_static

FAMILIES = """resnet18 mobilenetv2_100 mobilenetv3_small_100 efficientnet_b0 convnext_atto vit_tiny_patch16_224
    deit_tiny_patch16_224 swin_tiny_patch4_window7_224 regnety_004 densenet121 repvgg_a0 mixer_s32_224 poolformer_s12
    ghostnet_100 edgenext_xx_small mobilevit_xxs levit_128s mnasnet_small res2net50_14w_8s hrnet_w18_small dla34""".split()


class Images(CalibrationDataReader):
    def __init__(self, images):
        self.images = iter(images)

    def get_next(self):
        image = next(self.images, None)
        return None if image is None else {"image": image[None]}


def compute(path, images):
    session = onnxruntime.InferenceSession(path, providers=["CPUExecutionProvider"])
    name = session.get_inputs()[0].name
    logits = [session.run(None, {name: image[None]})[0] for image in images]
    path.with_suffix(".images").write_bytes(images.tobytes())
    path.with_suffix(".logits").write_bytes(numpy.concatenate(logits).tobytes())


def main():
    out = pathlib.Path(sys.argv[1])
    warnings.filterwarnings("ignore")
    for number, family in enumerate(FAMILIES):
        torch.manual_seed(number)
        network = timm.create_model(family, num_classes=10 + number).eval()
        side = network.default_cfg["input_size"][-1]
        images = torch.randn(3, 3, side, side)
        new, old = (out / f"{family}-{exporter}.onnx" for exporter in ("new", "old"))
        torch.onnx.export(network, (images[:1],), new, dynamo=True, verbose=False)
        # With any number of images, or with one.
        axes = {"image": {0: "n"}} if number % 2 else None
        torch.onnx.export(network, (images[:1],), old, dynamo=False, input_names=["image"], dynamic_axes=axes)
        for path in new, old:
            compute(path, images.numpy())
        if family == "resnet18":
            integers = out / "resnet18-int8.onnx"
            quantize_static(old, integers, Images(images.numpy()))
            compute(integers, images.numpy())


if __name__ == "__main__":
    main()
