"""Lists the pairs of images that are nearly the same, such as resized or recompressed copies.

    python near_duplicates.py photos/

It compares all pairs, which is practical for up to about a million images.
"""

import sys

import faiss
import numpy

import dlc

# A lower value also finds other photographs of the same scene.
SIMILARITY_MIN = 0.9

rows = dlc.infer("facebook/dinov2-small", sys.argv[1], normalize=True).to_pandas()
rows = rows[rows["error"].isna()]
files = list(rows["file"])
embeddings = numpy.stack(rows["embedding"])

index = faiss.IndexFlatIP(embeddings.shape[1])
index.add(embeddings)
starts, similarities, neighbors = index.range_search(embeddings, SIMILARITY_MIN)

for first, file in enumerate(files):
    for match in range(starts[first], starts[first + 1]):
        if neighbors[match] > first:
            print(f"{similarities[match]:.3f}  {file}  {files[neighbors[match]]}")
