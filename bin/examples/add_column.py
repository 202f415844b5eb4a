"""Adds the results of another model to a finished table, by a second job and a join.

    dlc infer facebook/dinov2-small photos --out rows/
    python add_column.py rows/ photos objects facebook/detr-resnet-50 joined.parquet

The new struct column `objects` has the model's columns, and an `error` of its own.
"""

import sys

import duckdb

import dlc

table, dataset, column, model, joined_file = sys.argv[1:]
old = duckdb.from_arrow(dlc.open_table(table))
if column.lower() in map(str.lower, old.columns):
    sys.exit(f"{table} has a column {column} already: choose another name")

# The second job has its own table, so an interrupted run is continued.
second_table = f"{table.rstrip('/')}-{column}/"
dlc.infer(model, dataset, out=second_table)

new = duckdb.from_arrow(dlc.open_table(second_table))
# If the dataset is a list of paths, it may name an image twice. DISTINCT ON keeps the join from
# multiplying those rows. DuckDB reads `new` from the Python variable.
added = duckdb.sql(f"""
    SELECT DISTINCT ON (file) file, struct_pack(*COLUMNS(* EXCLUDE file)) AS "{column}" FROM new
""")
old.join(added, "file", how="left").write_parquet(joined_file)
