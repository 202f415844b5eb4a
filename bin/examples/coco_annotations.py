"""Detects the objects in a directory, and writes them as COCO annotations, to correct by hand.

python coco_annotations.py facebook/detr-resnet-50 photos/ instances.json
"""

import json
import sys
from pathlib import Path

import dlc

model, photos, output = sys.argv[1:]
images, annotations, category_ids = [], [], {}

for image_id, row in enumerate(dlc.infer(model, photos).to_pylist(), 1):
    if row["error"]:
        print(f"{row['file']}: {row['error']}")
        continue
    size = {"width": row["width"], "height": row["height"]}
    images.append({"id": image_id, "file_name": row["file"], **size})
    for box in row["boxes"]:
        left, top, right, bottom = box["box"]
        bbox = [left, top, right - left, bottom - top]
        category_id = category_ids.setdefault(box["label"], len(category_ids) + 1)
        ids = {"id": len(annotations) + 1, "image_id": image_id, "category_id": category_id}
        annotations.append({**ids, "bbox": bbox, "area": bbox[2] * bbox[3], "iscrowd": 0})

categories = [{"id": number, "name": name} for name, number in category_ids.items()]
coco = {"images": images, "annotations": annotations, "categories": categories}
Path(output).write_text(json.dumps(coco))
