"""Summarizes a finished job, and warns of inputs that have no result.

A row is *stale* if an earlier job has written it into the table `out`, and it stays there although
its input is now unreadable or gone.
"""

from __future__ import annotations

import inspect
import warnings
from collections import Counter
from typing import Any, Mapping, NamedTuple

from ._errors import (
    DlcWarning,
    ErrorRowsWarning,
    RemovedRowsWarning,
    SkippedFilesWarning,
    StaleRowsWarning,
)

# A warning names at most this many causes.
_CAUSES_MAX = 3


class Summary(NamedTuple):
    """The counts of a completed job."""

    job: int
    # The rows of its table. With `out`, that includes the rows of earlier runs.
    rows: int
    # The rows that this job has computed, including error rows.
    computed: int
    errors: int
    # The files that are not inputs.
    skipped: int
    # With `out`: the earlier results that stay because their inputs could not be read, or because
    # the table would otherwise lose more than a tenth of its results.
    stale: int = 0
    # With `out`: the results that have moved to `_removed/`, because their inputs have vanished.
    # With `append`, these are the results that newer rows have replaced.
    removed: int = 0
    # After `infer`: the share of the labelled rows that are correct, if the true labels are the
    # model's classes.
    accuracy: float | None = None


def summarize(ended: dict[str, Any], cell_errors: Mapping[int, str]) -> Summary:
    """Reads the JSON object of `wait` or `infer --out`, and warns of what has no result.

    `cell_errors` says by row why a value of the input table was no usable image. The job knows
    only that it has got a null or an empty file in its place.
    """
    computed = ended.get("computed", ended["count"])
    rows = ended.get("rows", computed)
    counts = {name: ended.get(name, 0) for name in ["errors", "skipped", "stale", "removed"]}
    summary = Summary(ended["job"], rows, computed, **counts, accuracy=ended.get("accuracy"))
    omissions = ended["omissions"]
    if summary.errors:
        text = f"{summary.errors:,} of {computed:,} rows have an `error` instead of a result"
        _warn(ErrorRowsWarning, text, _group(cell_errors) or omissions["errors"])
    # `protected` counts the rows that the safeguard against mass removal has kept.
    if ended.get("protected"):
        text = (
            f"the table would lose more than a tenth of its results, so {ended['protected']:,} "
            'rows of vanished inputs stay as stale. To remove them, pass `allow_change="size"`'
        )
        _warn(StaleRowsWarning, text, [])
    elif summary.stale:
        text = f"stale rows, whose inputs could not be read: {summary.stale:,}"
        _warn(StaleRowsWarning, text, omissions["stale"])
    # `replaced` equals `removed` if the job appends, and is otherwise 0.
    if ended.get("replaced"):
        text = f"earlier results of changed files that have moved to _removed/: {summary.removed:,}"
        _warn(RemovedRowsWarning, text, [])
    elif summary.removed:
        text = f"rows of vanished inputs that have moved to _removed/: {summary.removed:,}"
        _warn(RemovedRowsWarning, f"{text}. With `append=True`, such rows stay in the table", [])
    if summary.skipped:
        groups = omissions["skipped"]["files"] + omissions["skipped"]["others"]
        _warn(SkippedFilesWarning, f"paths that were skipped: {summary.skipped:,}", groups)
    return summary


def _group(cell_errors: Mapping[int, str]) -> list[dict[str, Any]]:
    first_rows = {cause: row for row, cause in reversed(list(cell_errors.items()))}
    return [
        {"count": count, "cause": cause, "example": f"row {first_rows[cause]}"}
        for cause, count in Counter(cell_errors.values()).most_common()
    ]


def _warn(category: type[DlcWarning], text: str, groups: list[dict[str, Any]]) -> None:
    causes = [
        f"{group['count']:,} × {group['cause']} (such as {group['example']})" for group in groups
    ]
    warnings.warn("; ".join([text, *causes[:_CAUSES_MAX]]), category, _caller_level())


def _caller_level() -> int:
    """Returns the `stacklevel` at which the warning names the user's line."""
    level = 0
    frame = inspect.currentframe()
    while frame and frame.f_globals.get("__name__", "").split(".")[0] in (
        __package__,
        "contextlib",
    ):
        frame = frame.f_back
        level += 1
    return level
