"""Exports a model for with_session.py, with its weights as external data.

Usage: export_for_session.py MODEL OUTPUT.onnx

If MODEL is an absolute path, that directory first gets CLIP ViT-L/14 with random weights.
"""

import sys
from pathlib import Path

import torch
import transformers


class FirstOutput(torch.nn.Module):
    def __init__(self, model):
        super().__init__()
        self.model = model

    def forward(self, pixels):
        return self.model(pixel_values=pixels)[0]


def save_large_clip(directory):
    vision = {"hidden_size": 1024, "intermediate_size": 4096, "num_hidden_layers": 24}
    vision |= {"num_attention_heads": 16, "patch_size": 14, "projection_dim": 768}
    text = {"hidden_size": 768, "intermediate_size": 3072, "num_attention_heads": 12}
    text |= {"projection_dim": 768}
    config = transformers.CLIPConfig(vision_config=vision, text_config=text, projection_dim=768)
    transformers.CLIPModel(config).save_pretrained(directory)
    transformers.CLIPImageProcessor().save_pretrained(directory)


name, output = sys.argv[1:]
if Path(name).is_absolute():
    save_large_clip(name)
    model = transformers.CLIPVisionModelWithProjection.from_pretrained(name)
else:
    model = transformers.AutoModelForImageClassification.from_pretrained(name)
example = (torch.zeros(1, 3, 224, 224),)
with torch.no_grad():
    torch.onnx.export(FirstOutput(model).eval(), example, output, external_data=True, verbose=False)
