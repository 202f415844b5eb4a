"""Writes LeNet as an ONNX file, and digits as PNG and as larger JPEG files, into a directory."""

import json
import sys
from pathlib import Path

from PIL import Image

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests/bench/peers"))
from graphs import LeNet  # noqa: E402

DIGITS = 250

images, model = (Path(sys.argv[1], name) for name in ("images", "model"))
images.mkdir(parents=True)
model.mkdir()
for number in range(DIGITS):
    digit = Image.open(ROOT / f"data/samples/lenet{number}.png")
    digit.save(images / f"{number}.png")
    digit.convert("RGB").resize((150, 131)).save(images / f"{number}.jpg")
(model / "digits.onnx").write_bytes(LeNet().build())
(model / "labels.txt").write_text("\n".join("0123456789"))
settings = {"size": 28, "image_mean": 0.1307, "image_std": 0.3081}
(model / "preprocessor_config.json").write_text(json.dumps(settings))
