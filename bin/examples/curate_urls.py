"""Keeps the URLs whose images are large enough, are not flagged, and do not look like others.

    dlc infer facebook/dinov2-small urls.parquet --also nsfw=./nsfw --metadata --out rows/
    python curate_urls.py rows/ curated.parquet

The query compares all pairs, which suits about 50,000 images. `dlc duplicates` is much faster.
Both miss many copies that are small and heavily compressed: that example gives the figures.
"""

import sys

import duckdb

import dlc

QUERY = """
WITH usable AS (
    SELECT file, embedding, metadata, metadata.width * metadata.height AS pixels
    FROM images
    WHERE error IS NULL AND least(metadata.width, metadata.height) >= 200 AND nsfw.label != 'nsfw'
    -- Of identical files, the first URL stays.
    QUALIFY row_number() OVER (PARTITION BY metadata.sha256 ORDER BY file) = 1
)
SELECT file AS url, metadata.* FROM usable
-- Of images that look the same, the largest image stays.
ANTI JOIN usable AS larger ON (larger.pixels, larger.file) > (usable.pixels, usable.file)
    AND list_cosine_similarity(larger.embedding, usable.embedding) > 0.9
"""

table, curated_file = sys.argv[1:]
images = duckdb.from_arrow(dlc.open_table(table))
images.query("images", QUERY).write_parquet(curated_file)
print(f"kept {len(duckdb.read_parquet(curated_file))} of {len(images)} URLs")
