"""The least that a program can do with a model: a bare session of ONNX Runtime, without a table.

Usage: with_session.py MODEL.onnx IMAGES
"""

import sys
from pathlib import Path

import numpy
import onnxruntime
from PIL import Image

model, images = sys.argv[1:]
session = onnxruntime.InferenceSession(model)
for path in Path(images).iterdir():
    pixels = numpy.asarray(Image.open(path).convert("RGB").resize((224, 224)), "float32") / 255
    session.run(None, {session.get_inputs()[0].name: pixels.transpose(2, 0, 1)[None]})
