"""Copies photographs into one directory per label. It changes no photograph, and replaces no file.

    python sort_photographs.py photos sorted rose tulip sunflower

`photos/june/1.jpg` becomes `sorted/rose/june/1.jpg`. Each photograph gets its nearest label.
"""

import shutil
import sys
from pathlib import Path

import dlc

source, target = (Path(name).resolve() for name in sys.argv[1:3])
labels = sys.argv[3:]
if target.is_relative_to(source) or source.is_relative_to(target):
    sys.exit(f"{target} overlaps with {source}: choose another directory for the copies")

for row in dlc.infer("google/siglip-base-patch16-224", source, labels=labels).to_pylist():
    if row["error"]:
        print(f"{row['file']}: {row['error']}")
        continue
    copy = target / row["label"].replace("/", "_") / row["file"]
    if copy.exists() or copy.is_symlink():
        print(f"{copy} exists already")
        continue
    copy.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy2(source / row["file"], copy)
