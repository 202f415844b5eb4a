"""Removes the background from the images of a directory, and writes transparent PNG files.

python cut_out.py matting-model/ photos/ cut-outs/
"""

import io
import sys
from pathlib import Path

from PIL import Image, ImageOps

import dlc

model, photos, cut_outs = map(Path, sys.argv[1:])

for row in dlc.infer(model, photos, task="matting").to_pylist():
    if row["error"]:
        print(f"{row['file']}: {row['error']}")
        continue
    # The mask has the size of the upright image, so apply its EXIF orientation.
    image = ImageOps.exif_transpose(Image.open(photos / row["file"])).convert("RGB")
    image.putalpha(Image.open(io.BytesIO(row["mask"]["bytes"])))
    copy = cut_outs / f"{row['file']}.png"
    copy.parent.mkdir(parents=True, exist_ok=True)
    image.save(copy)
