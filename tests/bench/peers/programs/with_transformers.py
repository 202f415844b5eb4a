"""Runs a pipeline of transformers over a directory, as its documentation does.

Usage: with_transformers.py TASK MODEL BATCH_SIZE DIRECTORY OUT.jsonl
"""

import json
import sys
from pathlib import Path

import transformers

task, model, batch_size, directory, out = sys.argv[1:]
files = sorted(Path(directory).iterdir())
pipeline = transformers.pipeline(task, model=model)
results = pipeline([str(file) for file in files], batch_size=int(batch_size))
with open(out, "w") as table:
    for file, result in zip(files, results):
        print(json.dumps({"file": file.name, "result": result}), file=table)
