"""`make bench SUITE=features`: each feature through each interface, beside a script, in turns.

The arguments name features, and sizes of their inputs. WORK names a directory that keeps the
generated inputs for the next run.
"""

# The shared helpers have no annotations.
# mypy: allow-untyped-calls, disable-error-code="import-not-found"
from __future__ import annotations

import contextlib
import os
import sys
import tempfile
import time
from pathlib import Path

import pyarrow.parquet

import figures
from features import FEATURES, Calls
from inputs import SIZES, write_inputs
from interfaces import Node
from rounds import median, take_turns

ROUNDS = int(os.environ.get("ROUNDS") or 3)
RECALL_MIN = 0.9


def count_results() -> int | None:
    """Returns the number of rows without an error in `out.parquet`, if a call has written it."""
    if not Path("out.parquet").exists():
        return None
    table = pyarrow.parquet.ParquetFile("out.parquet").read()
    return int(table["error"].null_count if "error" in table.column_names else len(table))


def check_planted_pairs(interface: str) -> None:
    """Fails unless `out.parquet` groups most of the copies that `draw_embeddings` has made."""
    table = pyarrow.parquet.ParquetFile("out.parquet").read()
    rows = (int(Path(file).stem) for file in table["file"].to_pylist())
    groups = dict(zip(rows, table["group"].to_pylist()))
    pairs = [(groups[row], groups[row + len(groups) // 2]) for row in range(len(groups) // 100)]
    found = sum(first is not None and first == second for first, second in pairs)
    if found < RECALL_MIN * len(pairs):
        sys.exit(f"error: {interface} has found only {found} of {len(pairs)} planted pairs")


def remove_outputs() -> None:
    for path in Path().glob("out.*"):
        path.unlink()


def hide_pandas(directory: Path) -> None:
    """pyarrow imports pandas if it can, which would slow down scripts that do not use it."""
    (directory / "pandas.py").write_text("raise ImportError")
    os.environ["PYTHONPATH"] = str(directory)


def time_calls(prefix: str, calls: Calls) -> dict[str, float]:
    counts: dict[str, int | None] = {}

    def measure(interface: str) -> dict[str, float]:
        remove_outputs()
        started = time.perf_counter()
        calls[interface]()
        seconds = time.perf_counter() - started
        counts[interface] = count_results()
        if ".duplicates." in prefix and interface != "python":
            check_planted_pairs(interface)
        print(f"  {interface:10} {seconds:6.2f} s")
        return {"seconds": seconds}

    # The console imports the model into its node, where the HTTP API finds it.
    if "http" in calls:
        remove_outputs()
        calls["console"]()
    samples = take_turns(prefix, list(calls), ROUNDS, measure)
    # The API writes no file, and Python may return its table instead.
    expected = [count for name, count in counts.items() if count or name not in ("http", "python")]
    if len(set(expected)) > 1:
        sys.exit(f"error: the tables of {prefix} have different numbers of results: {counts}")
    return {name: median(values) for name, values in samples.items()}


def time_size(size: str, names: list[str]) -> dict[str, float]:
    """Times the features with these `names` in the working directory."""
    # Trained models stay out of the user's directory.
    os.environ["XDG_DATA_HOME"] = os.getcwd()
    if not Path("complete").exists():
        print(f"writing the {size} inputs")
        write_inputs(SIZES[size])
        Path("complete").touch()
    medians: dict[str, float] = {}
    with contextlib.ExitStack() as stack:
        node = Node(stack)
        for name in names:
            medians |= time_calls(f"features.{name}.{size}", FEATURES[name](node))
    return medians


def main() -> None:
    parts = sys.argv[1:]
    if not set(parts) <= {*FEATURES, *SIZES}:
        sys.exit(f"error: PARTS selects from: {' '.join([*FEATURES, *SIZES])}")
    names = [part for part in parts if part in FEATURES] or list(FEATURES)
    with tempfile.TemporaryDirectory() as temporary:
        hide_pandas(Path(temporary))
        for size in [part for part in parts if part in SIZES] or list(SIZES):
            directory = Path(os.environ.get("WORK") or temporary, size)
            directory.mkdir(parents=True, exist_ok=True)
            with contextlib.chdir(directory):
                medians = time_size(size, names)
            if path := figures.data_file():
                figures.record(path, medians)


if __name__ == "__main__":
    main()
