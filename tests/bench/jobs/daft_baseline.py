"""A baseline for `classify` with Daft: the work of baseline.py, with one process per core.

Usage: daft_baseline.py MODEL.onnx CROP_SIZE SHORTER_SIDE DIRECTORY
"""

import io
import os
import sys
import tempfile

os.environ["DO_NOT_TRACK"] = "1"
# Daft's worker processes import `baseline` too.
os.environ["PYTHONPATH"] = os.path.dirname(os.path.abspath(__file__))

import baseline
import daft
import numpy


@daft.cls(max_concurrency=len(os.sched_getaffinity(0)), use_process=True)
class Classifier:
    def __init__(self, model, crop_size, shorter_side):
        self.session = baseline.start_session(model)
        self.sizes = (crop_size, shorter_side)

    @daft.method.batch(return_dtype=daft.DataType.int64(), batch_size=8)
    def label(self, files):
        images = [baseline.preprocess(io.BytesIO(file), *self.sizes) for file in files.to_pylist()]
        return baseline.predict(self.session, numpy.stack(images))


if __name__ == "__main__":
    model, crop_size, shorter_side, directory = sys.argv[1:]
    classifier = Classifier(model, int(crop_size), int(shorter_side))
    labels = classifier.label(daft.col("path").download()).alias("label")
    with tempfile.TemporaryDirectory() as output:
        daft.from_glob_path(f"{directory}/*.jpg").select("path", labels).write_parquet(output)
