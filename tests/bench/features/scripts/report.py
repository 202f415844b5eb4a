"""Writes a page with the accuracy, a sample of 48 results, and the 48 most confident mistakes."""

from __future__ import annotations

import base64
import html
import io
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pyarrow.parquet
from PIL import Image

TILES = 48


def draw(row: dict[str, Any]) -> str:
    image = Image.open(f"photos/{row['file']}")
    image.thumbnail((640, 640))
    file = io.BytesIO()
    image.save(file, "JPEG")
    source = f"data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()}"
    return f'<figure><img src="{source}">{html.escape(row["label"])}</figure>'


if __name__ == "__main__":
    rows = pyarrow.parquet.ParquetFile("photos.parquet").read().to_pylist()
    mistakes = [row for row in rows if row["label"] != row["file"].split("/")[0]]
    mistakes.sort(key=lambda row: -row["confidence"])
    shown = rows[:: max(len(rows) // TILES, 1)][:TILES] + mistakes[:TILES]
    accuracy = f"<p>{1 - len(mistakes) / len(rows):.1%}</p>"
    with ThreadPoolExecutor() as pool:
        Path("out.html").write_text(accuracy + "".join(pool.map(draw, shown)))
