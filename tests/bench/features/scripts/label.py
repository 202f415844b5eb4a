"""Labels each embedding with a linear head. Its weights do not affect the time."""

import numpy
import pyarrow
import pyarrow.parquet

from vectors import LENGTH, read_batches, read_files

if __name__ == "__main__":
    head = numpy.random.default_rng(0).standard_normal((LENGTH, 20), numpy.float32)
    logits = numpy.concatenate([batch @ head for batch in read_batches()])
    confidences = 1 / numpy.exp(logits - logits.max(axis=1, keepdims=True)).sum(axis=1)
    columns = {"file": read_files(), "label": logits.argmax(axis=1), "confidence": confidences}
    pyarrow.parquet.write_table(pyarrow.table(columns), "out.parquet")
