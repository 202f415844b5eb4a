"""Updates tests/bench/figures.json, as `record` in tests/support/measurements.rs does."""

import datetime
import json
import os
import re
import subprocess
from pathlib import Path

FILE = Path(__file__).resolve().parents[1] / "figures.json"
# By the last component of an id.
UNITS = {"images": "images", "memory": "MB", "repeated": "calls", "rows": "%", "seconds": "s"}


def data_file():
    """Returns None for a trial, whose figures stay out of the report."""
    if os.environ.get("FIGURES"):
        return Path(os.environ["FIGURES"])
    return None if os.environ.get("ROUNDS") or os.environ.get("SIZE") else FILE


def machine():
    cpu = Path("/proc/cpuinfo").read_text()
    name = re.search(r"model name\s*: (.*)", cpu)[1]
    vectors = "AVX-512" if "avx512f" in cpu else "AVX2" if "avx2" in cpu else "no AVX2"
    return f"{name}, {len(os.sched_getaffinity(0))} cores, {vectors}"


def commit():
    head = subprocess.check_output(["git", "rev-parse", "--short=7", "HEAD"], text=True).strip()
    sources = [":/", ":/!*.md", ":/!tests/bench/figures.json"]
    difference = subprocess.run(["git", "diff", "--quiet", "HEAD", "--", *sources])
    return f"{head}-dirty" if difference.returncode else head


def record(path, values, replaced_prefixes=()):
    """Replaces the figures with these ids. The value None removes one.

    Also removes all earlier figures whose ids begin with one of `replaced_prefixes`.
    """
    origin = {"commit": commit(), "machine": machine(), "date": datetime.date.today().isoformat()}
    figures = json.loads(path.read_text()) if path.exists() else {}
    figures = {name: figures[name] for name in figures if not name.startswith(replaced_prefixes)}
    for name, value in values.items():
        if value is None:
            figures.pop(name, None)
        else:
            unit = UNITS[name.split(".")[-1]]
            figures[name] = {"value": float(f"{value:.5g}"), "unit": unit, **origin}
    path.write_text(json.dumps(figures, indent=2, sort_keys=True, ensure_ascii=False) + "\n")
