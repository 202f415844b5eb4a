"""Prints COCO's metrics for `boxes.parquet`."""

import pyarrow.parquet
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval

if __name__ == "__main__":
    truth = COCO("instances.json")
    ids = {image["file_name"]: image["id"] for image in truth.dataset["images"]}
    detections = []
    for row in pyarrow.parquet.ParquetFile("boxes.parquet").read().to_pylist():
        for box in row["boxes"]:
            left, top, right, bottom = box["box"]
            sides = [left, top, right - left, bottom - top]
            identity = {"image_id": ids[row["file"]], "category_id": int(box["label"])}
            detections.append({**identity, "bbox": sides, "score": box["confidence"]})
    evaluation = COCOeval(truth, truth.loadRes(detections), "bbox")
    evaluation.evaluate()
    evaluation.accumulate()
    evaluation.summarize()
