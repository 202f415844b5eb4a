"""Exports classifiers of many architectures, and computes reference logits with ONNX Runtime.

Usage: models.py OUTPUT_DIR

The models come from timm, with random weights. Each is exported with both `torch.onnx` exporters
(dynamo and TorchScript), and ResNet-18 is also quantized to int8. runners/onnx/tests.rs
compares our logits with these. For each model, the script writes:

    NAME.onnx    the model, possibly with external data in NAME.onnx.data
    NAME.images  3 inputs, as f32
    NAME.logits  their logits, as f32
"""

import pathlib
import sys
import warnings

import numpy
import onnxruntime
import timm
import torch
from onnxruntime.quantization import CalibrationDataReader, quantize_static

FAMILIES = """
    resnet18 mobilenetv2_100 mobilenetv3_small_100 efficientnet_b0 convnext_atto
    vit_tiny_patch16_224 deit_tiny_patch16_224 swin_tiny_patch4_window7_224 regnety_004 densenet121
    repvgg_a0 mixer_s32_224 poolformer_s12 ghostnet_100 edgenext_xx_small mobilevit_xxs levit_128s
    mnasnet_small res2net50_14w_8s hrnet_w18_small dla34
""".split()


class CalibrationImages(CalibrationDataReader):
    def __init__(self, images):
        self.images = iter(images)

    def get_next(self):
        image = next(self.images, None)
        return None if image is None else {"image": image[None]}


def write_reference(path, images):
    session = onnxruntime.InferenceSession(path, providers=["CPUExecutionProvider"])
    name = session.get_inputs()[0].name
    logits = [session.run(None, {name: image[None]})[0] for image in images]
    path.with_suffix(".images").write_bytes(images.tobytes())
    path.with_suffix(".logits").write_bytes(numpy.concatenate(logits).tobytes())


def main():
    out = pathlib.Path(sys.argv[1])
    warnings.filterwarnings("ignore")
    for index, family in enumerate(FAMILIES):
        torch.manual_seed(index)
        model = timm.create_model(family, num_classes=10 + index).eval()
        size = model.default_cfg["input_size"][-1]
        images = torch.randn(3, 3, size, size)
        dynamo = out / f"{family}-new.onnx"
        torchscript = out / f"{family}-old.onnx"
        torch.onnx.export(model, (images[:1],), dynamo, dynamo=True, verbose=False)
        # Alternate between a dynamic batch dimension and a fixed batch size of 1.
        axes = {"image": {0: "n"}} if index % 2 else None
        torch.onnx.export(
            model,
            (images[:1],),
            torchscript,
            dynamo=False,
            input_names=["image"],
            dynamic_axes=axes,
        )
        for path in dynamo, torchscript:
            write_reference(path, images.numpy())
        if family == "resnet18":
            quantized = out / "resnet18-int8.onnx"
            quantize_static(torchscript, quantized, CalibrationImages(images.numpy()))
            write_reference(quantized, images.numpy())


if __name__ == "__main__":
    main()
