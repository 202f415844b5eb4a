"""Converts a model from the hub for with_openvino.py. The benchmark does not time this.

Usage: convert_to_openvino.py MODEL TASK DIRECTORY
"""

# A torch from conda-forge must load its C++ library before OpenVINO loads the system's library.
import torch  # isort: skip

import json
import sys
from pathlib import Path

import openvino
import transformers

MODEL_CLASSES = {
    "classification": "AutoModelForImageClassification",
    "embedding": "AutoModel",
    "detection": "AutoModelForObjectDetection",
}

name, task, directory = sys.argv[1:]
model = getattr(transformers, MODEL_CLASSES[task]).from_pretrained(name)
processor = transformers.AutoImageProcessor.from_pretrained(name)


class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.model = model

    def forward(self, pixels):
        outputs = self.model(pixels)
        if task == "embedding":
            return outputs.pooler_output
        if task == "classification":
            return outputs.logits.softmax(-1)
        return outputs.logits.softmax(-1), outputs.pred_boxes


shape = [1, 3, -1, -1] if task == "detection" else [-1, 3, 224, 224]
example = torch.rand(1, 3, 224, 224)
converted = openvino.convert_model(Network().eval(), example_input=example, input=shape)

# The graph takes the decoder's bytes, and normalizes them faster than NumPy would.
steps = openvino.preprocess.PrePostProcessor(converted)
steps.input().tensor().set_element_type(openvino.Type.u8).set_layout(openvino.Layout("NHWC"))
steps.input().model().set_layout(openvino.Layout("NCHW"))
steps.input().preprocess().convert_element_type(openvino.Type.f32)
steps.input().preprocess().mean([255 * mean for mean in processor.image_mean])
steps.input().preprocess().scale([255 * deviation for deviation in processor.image_std])
openvino.save_model(steps.build(), Path(directory, "model.xml"), compress_to_fp16=False)
# This file comes last, because it marks the conversion as complete.
Path(directory, "labels.json").write_text(json.dumps(model.config.id2label))
