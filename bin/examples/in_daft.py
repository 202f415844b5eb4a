"""Runs a model on the column `image` of a Delta table with Daft, and writes Parquet.

    python in_daft.py facebook/dinov2-small products/ embeddings/

It needs `pip install daft deltalake`.
"""

import sys

import daft

import dlc

model, source, output = sys.argv[1:]
predictor = dlc.Predictor(model)

products = daft.read_deltalake(source)
rows = products.select("id", predictor.daft(products["image"]))
rows.write_parquet(output)

# An image that is null or damaged has a row too, with the reason.
rows = daft.read_parquet(output)
for row in rows.where(rows["error"].not_null()).iter_rows():
    print(f"product {row['id']}: {row['error']}")
