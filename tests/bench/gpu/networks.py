"""The benchmark's models as PyTorch modules that take 8-bit pixels."""

from __future__ import annotations

import json
from pathlib import Path

import torch

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
CLASSIFIERS = ("resnet50", "vit-b16")
SIDE = 224
# What an image is resized to before its crop, and the filter.
RESIZING: dict[str, tuple[int | tuple[int, int], str]] = {
    "resnet50": (256, "bicubic"),
    "vit-b16": ((SIDE, SIDE), "bilinear"),
    "dinov2-small": (256, "bicubic"),
    "clip-l14": (SIDE, "bicubic"),
}


class Network(torch.nn.Module):  # type: ignore[misc]
    """The model in `directory` with its normalization, on the GPU, in float16."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        import transformers

        self.name = directory.name
        self.projection = torch.nn.Identity()
        if self.name in CLASSIFIERS:
            self.model = transformers.AutoModelForImageClassification.from_pretrained(directory)
        elif self.name == "clip-l14":
            clip = transformers.CLIPModel.from_pretrained(directory)
            self.model = clip.vision_model
            self.projection = clip.visual_projection
        else:
            self.model = transformers.AutoModel.from_pretrained(directory)
        settings = json.loads((directory / "preprocessor_config.json").read_text())
        for name in ("mean", "std"):
            values = 255 * torch.tensor(settings[f"image_{name}"]).view(1, 3, 1, 1)
            self.register_buffer(name, values)
        self.eval().requires_grad_(False).to(DEVICE)
        self.to(torch.float16 if DEVICE == "cuda" else torch.float32)
        self.to(memory_format=torch.channels_last)

    def forward(self, pixels: torch.Tensor) -> torch.Tensor:
        """Takes `[batch, height, width, 3]`, and returns logits or embeddings in float32."""
        planes = pixels.permute(0, 3, 1, 2).to(self.mean.dtype)
        output = self.model(pixel_values=(planes - self.mean) / self.std)
        if self.name in CLASSIFIERS:
            return output.logits.float()
        return self.projection(output.pooler_output).float()
