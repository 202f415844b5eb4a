"""Finds the images that best match a text, in a table of embeddings.

    dlc infer google/siglip-base-patch16-224 photos --normalize --out embeddings/
    python search_table.py embeddings/ "a field of sunflowers"

The images are embedded once. A search runs only the text encoder of the same model.
"""

import sys

import numpy
import torch
from pandas import read_parquet
from transformers import AutoModel, AutoTokenizer

MODEL = "google/siglip-base-patch16-224"
table, text = sys.argv[1:]

# SigLIP was trained on texts in lower case, padded to 64 tokens.
tokenizer = AutoTokenizer.from_pretrained(MODEL)
tokens = tokenizer([text.lower()], padding="max_length", max_length=64, truncation=True)
encoder = AutoModel.from_pretrained(MODEL).text_model
query = encoder(torch.tensor(tokens["input_ids"])).pooler_output[0].detach().numpy()

rows = read_parquet(table)
rows = rows[rows["error"].isna()].copy()
rows["similarity"] = numpy.stack(rows["embedding"]) @ query / numpy.linalg.norm(query)
for row in rows.nlargest(5, "similarity").itertuples():
    print(f"{row.similarity:.3f}  {row.file}")
