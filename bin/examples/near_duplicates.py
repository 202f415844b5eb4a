"""Lists the pairs of images that have nearly the same embedding, such as cropped copies.

    dlc infer facebook/dinov2-small photos --out embeddings/
    python near_duplicates.py embeddings/

It compares all pairs, which is practical for up to about a million images.

An embedding changes with an image's quality, so this misses many degraded copies. Of 30 small
photographs, it found 29 copies with JPEG quality 50, 27 at half the size, and 17 with both. A
perceptual hash, such as `dhash` of the package ImageHash, found all of those.
"""

import sys

import faiss
import numpy

import dlc

# A lower value also finds other photographs of the same scene.
SIMILARITY_MIN = 0.9

rows = dlc.open_table(sys.argv[1]).to_table().to_pandas().query("error.isna()")
files = list(rows["file"])
embeddings = numpy.stack(rows["embedding"])
faiss.normalize_L2(embeddings)

index = faiss.IndexFlatIP(embeddings.shape[1])
index.add(embeddings)
# The matches of image i are at the positions starts[i]:starts[i + 1] of the other two arrays.
starts, similarities, neighbors = index.range_search(embeddings, SIMILARITY_MIN)

for first, file in enumerate(files):
    for match in range(starts[first], starts[first + 1]):
        if neighbors[match] > first:
            print(f"{similarities[match]:.3f}  {file}  {files[neighbors[match]]}")
