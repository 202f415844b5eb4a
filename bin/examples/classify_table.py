"""Classifies the images that a Parquet table names by their S3 addresses.

    python classify_table.py s3://shop/products.parquet labels.parquet

The table has the columns `id` and `image_url`.
"""

import sys

import pandas

import dlc

products_file, labels_file = sys.argv[1:]
products = pandas.read_parquet(products_file)

rows = dlc.infer("microsoft/resnet-50", products, column="image_url", keep=["id"], top=3)
rows = rows.to_pandas()
rows.to_parquet(labels_file)

print(rows["label"].value_counts().head(5).to_string(header=False))
# An image that is missing or damaged has a row too, with the reason.
for row in rows.dropna(subset="error").itertuples():
    print(f"product {row.id}: {row.error}")
