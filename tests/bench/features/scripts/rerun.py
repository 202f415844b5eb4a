"""Finds the images that have no row yet, or that are newer than the table."""

import os

import pyarrow.parquet

if __name__ == "__main__":
    known = set(pyarrow.parquet.ParquetFile("icons.parquet").read(["file"])["file"].to_pylist())
    written = os.stat("icons.parquet").st_mtime
    for label in os.listdir("icons"):
        for entry in os.scandir(f"icons/{label}"):
            if f"{label}/{entry.name}" not in known or entry.stat().st_mtime > written:
                raise SystemExit(f"error: {entry.path} is new")
