"""Runs a PyTorch model that you have trained: here a ResNet-18 for five kinds of flowers.

python own_pytorch_model.py flowers.pt s3://photos/2026 labels.parquet
"""

import sys

import torch
from torchvision import models, transforms

import dlc

weights_file, images, labels_file = sys.argv[1:]
classes = ["daisy", "dandelion", "roses", "sunflowers", "tulips"]

module = models.resnet18(num_classes=len(classes))
module.load_state_dict(torch.load(weights_file))
steps = [
    transforms.Resize(256),
    transforms.CenterCrop(224),
    transforms.ToTensor(),
    transforms.Normalize(mean=[0.485, 0.456, 0.406], std=[0.229, 0.224, 0.225]),
]

# dlc exports the module to ONNX, and refuses to run it unless both give the same results.
model = dlc.Model.from_torch(module, transforms.Compose(steps), labels=classes)
rows = dlc.infer(model, images).to_pandas()
rows.to_parquet(labels_file)
print(rows["label"].value_counts().to_string(header=False))
