"""Detects the objects in the images of a directory, and writes copies with their boxes.

python draw_boxes.py photos/ annotated/
"""

import sys
from pathlib import Path

from PIL import Image, ImageDraw, ImageOps

import dlc

photos, annotated = map(Path, sys.argv[1:])

for row in dlc.infer("facebook/detr-resnet-50", photos, threshold=0.9).to_pylist():
    if row["error"]:
        print(f"{row['file']}: {row['error']}")
        continue
    # The boxes are in pixels of the upright image, so apply its EXIF orientation.
    image = ImageOps.exif_transpose(Image.open(photos / row["file"])).convert("RGB")
    canvas = ImageDraw.Draw(image)
    for found in row["boxes"]:
        left, top = found["box"][:2]
        canvas.rectangle(found["box"], outline="red", width=3)
        canvas.text((left + 5, top + 5), found["label"], fill="red", font_size=16)
    copy = annotated / f"{row['file']}.jpg"
    copy.parent.mkdir(parents=True, exist_ok=True)
    image.save(copy)
    print(f"{row['file']}: {', '.join(found['label'] for found in row['boxes'])}")
