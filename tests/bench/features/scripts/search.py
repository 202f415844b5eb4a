"""Prints the ten files whose embeddings are most similar to the embedding of `query.jpg`."""

import numpy
from PIL import Image

from infer import compute
from vectors import read_batches, read_files

if __name__ == "__main__":
    query = compute("embedding", Image.open("query.jpg").convert("RGB"))
    parts = [batch @ query / numpy.sqrt(numpy.vecdot(batch, batch)) for batch in read_batches()]
    files = read_files()
    for row in numpy.argsort(-numpy.concatenate(parts))[:10]:
        print(files[row])
