"""Summarizes a finished job, and warns of inputs and results that do not match."""

from __future__ import annotations

import inspect
import warnings
from collections import Counter
from typing import Any, Mapping, NamedTuple

from ._errors import (
    DlcWarning,
    ErrorRowsWarning,
    SkippedFilesWarning,
    StaleRowsWarning,
    VanishedRowsWarning,
)

# A warning names at most this many causes.
_CAUSES_MAX = 3


class Summary(NamedTuple):
    """The counts of a completed job."""

    # `None` for the labels of a table of embeddings, which need no job.
    job: int | None
    # The rows of its table. With `out`, that includes the rows of earlier runs.
    rows: int
    # The rows that this job has computed, including error rows.
    computed: int
    errors: int
    # The files that are not inputs.
    skipped: int
    # With `out`: the earlier results that stay although their inputs could not be read, or with
    # `append` have changed.
    stale: int = 0
    # With `prune`: the results of vanished inputs that this job has removed.
    removed: int = 0
    # After `infer`: the share of the labelled rows that are correct, if the true labels are the
    # model's classes.
    accuracy: float | None = None
    # With `out`: the results that stay although the dataset no longer has their inputs.
    vanished: int = 0


def summarize(ended: dict[str, Any], cell_errors: Mapping[int, str]) -> Summary:
    """Reads the JSON object of `wait` or `infer --out`, and warns of what has no result.

    `cell_errors` says by row why a value of the input table was no usable image. The job knows
    only that it has got a null or an empty file in its place.
    """
    computed = ended.get("computed", ended["count"])
    rows = ended.get("rows", computed)
    names = ["errors", "skipped", "stale", "vanished", "removed"]
    counts = {name: ended.get(name, 0) for name in names}
    summary = Summary(ended["job"], rows, computed, **counts, accuracy=ended.get("accuracy"))
    omissions = ended["omissions"]
    if summary.errors:
        text = f"{summary.errors:,} of {rows:,} rows have an `error` instead of a result"
        _warn(ErrorRowsWarning, text, _group(cell_errors) or omissions["errors"])
    # Only a directory of parts has results from earlier runs.
    if "stale" in ended:
        _warn_of_earlier_results(ended)
    if summary.skipped:
        groups = omissions["skipped"]["files"] + omissions["skipped"]["others"]
        _warn(SkippedFilesWarning, f"paths that were skipped: {summary.skipped:,}", groups)
    return summary


def warn_of_vanished(count: int) -> None:
    text = (
        f"results whose inputs have vanished from the dataset: {count:,}. "
        "To remove them, run `infer` with `prune=True`"
    )
    _warn(VanishedRowsWarning, text, [])


def _warn_of_earlier_results(ended: dict[str, Any]) -> None:
    if ended["changed"]:
        text = (
            f"stale rows, whose inputs have changed or could not be read: {ended['stale']:,}. "
            "A table with `append` replaces no result, so give new paths to the changed files, "
            f"such as {', '.join(ended['changed'])}"
        )
        _warn(StaleRowsWarning, text, ended["omissions"]["stale"])
    elif ended["stale"]:
        text = f"stale rows, whose inputs could not be read: {ended['stale']:,}"
        _warn(StaleRowsWarning, text, ended["omissions"]["stale"])

    if ended["prune_refusal"]:
        text = f"`prune=True` has removed nothing: {ended['prune_refusal']}"
        _warn(VanishedRowsWarning, text, [])
    elif ended["vanished"] and not ended["append"]:
        warn_of_vanished(ended["vanished"])

    if ended["missing_parts"]:
        text = (
            f"the table has lost parts, such as {', '.join(ended['missing_parts'])}. Those of "
            "their inputs that the dataset still has were computed again"
        )
        _warn(DlcWarning, text, [])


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
