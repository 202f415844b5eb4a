"""`make bench SUITE=jobs PARTS=duplicates`: dlc and faiss on a million vectors of 384 values.

Usage: duplicates.py DIRECTORY, with the variables DLC_BIN, and optionally ROUNDS and ROWS.

The vectors lie around 1,000 centers, and their variance falls off over the axes, as in a model's
embeddings. One in a hundred is a noisy copy of another. faiss gets the fewest probes with which it
finds `RECALL_MIN` of those pairs, whereas dlc has no such setting.
"""

# The shared helpers have no annotations.
# mypy: allow-untyped-calls, disable-error-code="import-not-found,import-untyped"
from __future__ import annotations

import os
import sys
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

import figures
from hosts import executable, python
from rounds import median, take_turns
from start import run

ROWS = int(os.environ.get("ROWS") or 1_000_000)
ROUNDS = int(os.environ.get("ROUNDS") or 3)
LENGTH = 384
COPIES = ROWS // 100
THRESHOLD = 0.9
RECALL_MIN = 0.95


def normalized(vectors: Any) -> Any:
    vectors /= np.linalg.norm(vectors, axis=1, keepdims=True)
    return vectors


def write_table() -> None:
    """Writes `table.parquet`, in which row N + ROWS / 2 copies row N, for N below `COPIES`."""
    generator = np.random.default_rng(0)
    scales = np.arange(1, LENGTH + 1, dtype=np.float32) ** -0.5

    def draw(count: int) -> Any:
        return normalized(generator.standard_normal((count, LENGTH), np.float32) * scales)

    vectors = normalized(draw(1_000)[generator.integers(1_000, size=ROWS)] + draw(ROWS))
    # The cosine of a pair is between 0.92 and 1.
    noise = draw(COPIES) * generator.uniform(0, 0.38, (COPIES, 1))
    vectors[ROWS // 2 :][:COPIES] = normalized(vectors[:COPIES] + noise)
    columns = {
        "file": [f"{row:08}.jpg" for row in range(ROWS)],
        "error": pa.nulls(ROWS, pa.string()),
        "embedding": pa.FixedSizeListArray.from_arrays(vectors.ravel(), LENGTH),
    }
    options = {"row_group_size": 25_000, "use_dictionary": False, "compression": "none"}
    pq.write_table(pa.table(columns), "table.parquet", **options)


def recall() -> float:
    """Returns the share of the planted pairs that `groups.parquet` has in one group."""
    rows = pq.read_table("groups.parquet").sort_by("file")
    groups = rows["group"].to_numpy()
    return float(np.mean(groups[:COPIES] == groups[ROWS // 2 :][:COPIES]))


def main() -> None:
    path = None if os.environ.get("ROWS") else figures.data_file()
    repository = os.getcwd()
    os.chdir(sys.argv[1])
    write_table()
    options = ["--model", "generated", "--threshold", str(THRESHOLD), "-o", "groups.parquet"]
    probes = 1

    def measure(system: str) -> Any:
        nonlocal probes
        commands = {
            "dlc": [executable("dlc"), "duplicates", "table.parquet", *options],
            "faiss": [*python("with_faiss.py"), "table.parquet", str(THRESHOLD), str(probes)],
        }
        metrics = run(commands[system])
        found = recall()
        os.remove("groups.parquet")
        print(
            f"  {system:6} {metrics['seconds']:6.1f} s {metrics['memory']:5} MB, finds {found:.1%}"
        )
        if found >= RECALL_MIN:
            return metrics
        if system == "dlc":
            sys.exit(f"error: dlc has found less than {RECALL_MIN:.0%} of the pairs")
        probes += 1
        return measure(system)

    samples = take_turns("jobs.duplicates", ["dlc", "faiss"], ROUNDS, measure)
    # A figure names its commit.
    os.chdir(repository)
    if path:
        figures.record(path, {metric: median(values) for metric, values in samples.items()})


if __name__ == "__main__":
    main()
