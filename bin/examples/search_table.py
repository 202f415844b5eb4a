"""Finds the images that best match a text, in a table of embeddings.

    dlc infer google/siglip-base-patch16-224 photos --out embeddings/
    python search_table.py embeddings/ "a field of sunflowers"

The images are embedded once. The table records its model, whose text tower embeds each search.
"""

import sys

import numpy

import dlc

if len(sys.argv) != 3:
    sys.exit(__doc__)
table, text = sys.argv[1:]
try:
    # SigLIP 2 was trained on lower case. The other models convert a text themselves.
    query = dlc.embed_text(table, text.lower())
except dlc.DlcError as error:
    sys.exit(str(error))

rows = dlc.open_table(table).to_table().to_pandas()
if "embedding" not in rows:
    sys.exit(f"{table} has no embeddings: compute it without --labels, or with --embeddings")
rows = rows[rows["error"].isna()].copy()
embeddings = numpy.stack(rows["embedding"])
rows["similarity"] = embeddings @ query / numpy.linalg.norm(embeddings, axis=1)
for row in rows.nlargest(5, "similarity").itertuples():
    print(f"{row.similarity:.3f}  {row.file}")
