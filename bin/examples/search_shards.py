"""Embeds the images in tar shards, and finds those that resemble an example, with FAISS.

    python search_shards.py 's3://data/shards/*.tar' example.jpg

The shards are in the WebDataset format: each image has a caption in a `.txt` member.
"""

import sys

import faiss
import numpy

import dlc

MODEL = "facebook/dinov2-small"
shards, example = sys.argv[1:]

rows = dlc.infer(MODEL, shards, normalize=True, keep=["txt"]).to_pandas()
rows = rows[rows["error"].isna()]
embeddings = numpy.stack(rows["embedding"])

# The inner product of two unit vectors is their cosine similarity.
index = faiss.IndexFlatIP(embeddings.shape[1])
index.add(embeddings)

query = dlc.infer(MODEL, [example], normalize=True).to_pandas()
similarities, positions = index.search(numpy.stack(query["embedding"]), k=min(5, len(rows)))
for similarity, row in zip(similarities[0], rows.iloc[positions[0]].itertuples()):
    print(f"{similarity:.3f}  {row.file}  {row.txt}")
