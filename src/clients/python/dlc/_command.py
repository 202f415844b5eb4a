"""Runs the program `dlc` as a subprocess.

The variable `DLC_PARENT` makes it end with this process, and write JSON lines to standard error:
`{"progress": …}` several times a second, `{"notice": TEXT}` for the user, and
`{"error": MESSAGE, "kind": KIND}` at the end. Other lines, such as a debug log, are shown too.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import warnings
from contextlib import suppress
from typing import IO, Any, Callable, Sequence

from ._errors import (
    DlcError,
    InvalidInputError,
    JobCancelledError,
    JobFailedError,
    NotFoundError,
    UnavailableError,
)
from ._programs import DLC, environment

# The exit status of a command that has finished, with error rows.
_ERROR_ROWS = 3
_ERRORS = {
    "invalid_input": InvalidInputError,
    "not_found": NotFoundError,
    "unavailable": UnavailableError,
}
_JOB_ERRORS = {"FAILED": JobFailedError, "CANCELLED": JobCancelledError}
# After an interrupt, a command that runs its own node needs time to write the finished rows.
_STOP_SECONDS = 60
# The notice with which every reader of a table counts the results of vanished inputs.
_VANISHED = re.compile(r"The table has ([\d,]+) results? whose inputs? ha(?:s|ve) vanished\.")
# The notice that names the file with the answers of a job that has ended early.
_SAVED = re.compile(r"saved [\d,]+ rows? in ")


def run(
    arguments: Sequence[str],
    *,
    progress: bool | None = None,
    stdin: IO[bytes] | None = None,
    on_vanished: Callable[[int], None] = lambda count: None,
) -> dict[str, Any]:
    """Runs `dlc --json ARGUMENTS`, and returns its object. Raises a `DlcError` if it fails.

    A notice about the results of vanished inputs is not shown, because it becomes a warning, which
    `progress=False` does not hide. `on_vanished` gets its count. A job's summary has the count too.
    """
    with tempfile.TemporaryFile() as output:
        process = subprocess.Popen(
            [DLC, "--json", *arguments],
            env=child_environment(),
            stdin=stdin or subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.PIPE,
            # Otherwise Ctrl-C would reach the command twice, which means "discard the rows".
            start_new_session=True,
        )
        try:
            failure = _relay_messages(process, progress, on_vanished)
            process.wait()
        finally:
            _stop(process)
        output.seek(0)
        text = output.read()
    result: dict[str, Any] = json.loads(text or "{}")
    # Prefer the status that the command has reported: if this process ignores SIGCHLD, every
    # `returncode` is 0.
    status = failure.get("status", process.returncode)
    if text and status in (0, _ERROR_ROWS):
        return result
    message = failure.get("error", f"dlc has ended without a result, and with status {status}")
    if result.get("status") in _JOB_ERRORS:
        raise _JOB_ERRORS[result["status"]](message, result["job"])
    raise to_error({**failure, "error": message})


def child_environment() -> dict[str, str]:
    return {**environment(), "DLC_PARENT": str(os.getpid())}


def to_error(failure: dict[str, str]) -> DlcError:
    return _ERRORS.get(failure.get("kind", ""), DlcError)(failure["error"])


def _relay_messages(
    process: subprocess.Popen[bytes], progress: bool | None, on_vanished: Callable[[int], None]
) -> dict[str, Any]:
    """Shows the progress and the notices until the command ends. Returns its error, if any."""
    assert process.stderr
    failure = {}
    display = _Display(progress)
    try:
        for line in process.stderr:
            message = parse_message(line)
            if "progress" in message:
                display.show_progress(message["progress"])
            elif "error" in message:
                failure = message
            elif vanished := _VANISHED.search(message["notice"]):
                on_vanished(int(vanished[1].replace(",", "")))
            else:
                display.show_notice(
                    message["notice"], is_vital=bool(_SAVED.match(message["notice"]))
                )
    finally:
        display.close_bar()
    return failure


def parse_message(data: bytes) -> dict[str, Any]:
    """Parses a line of the command's standard error. A line of plain text becomes a notice."""
    line = data.decode(errors="replace").rstrip("\n")
    if line.startswith(('{"progress":', '{"error":', '{"notice":')):
        with suppress(ValueError):
            return dict(json.loads(line))
    return {"notice": line}


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Interrupts a command that still runs, and waits for it to remove any temporary node."""
    try:
        process.send_signal(signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            _, messages = process.communicate(timeout=_STOP_SECONDS)
            # The user must learn where the paid answers of an endpoint are.
            for line in (messages or b"").splitlines():
                notice = parse_message(line).get("notice", "")
                if _SAVED.match(notice):
                    print(f"dlc: {notice}", file=sys.stderr)
    finally:
        process.kill()
        process.wait()


class _Display:
    """One tqdm bar at a time. By default it is drawn only on a terminal or in a notebook."""

    def __init__(self, progress: bool | None) -> None:
        self._is_quiet = progress is False
        is_interactive = "ipykernel" in sys.modules or bool(sys.stderr and sys.stderr.isatty())
        self._has_bars = is_interactive if progress is None else progress
        self._bar: Any = None
        self._bar_id: tuple[int, bool] | None = None

    def show_progress(self, reading: dict[str, Any]) -> None:
        if not self._has_bars:
            return
        # A notebook's bar that has begun without a total cannot show a total later.
        bar_id = (reading["id"], reading["total"] is None)
        if bar_id != self._bar_id:
            self.close_bar()
            self._bar_id = bar_id
            unit = reading["unit"]
            is_step_clock = unit == " steps" and reading["total"] is None
            self._bar = _tqdm()(
                desc=reading["action"],
                initial=reading["done"],
                total=reading["total"],
                unit=unit,
                unit_scale=unit == "B",
                leave=False,
                # The steps of an export have no total, so show the elapsed time and no bar.
                bar_format="[{elapsed}] {desc}" if is_step_clock else None,
            )
        self._bar.set_description(reading["action"], refresh=False)
        self._bar.total = reading["total"]
        self._bar.update(reading["done"] - self._bar.n)

    def show_notice(self, text: str, is_vital: bool) -> None:
        if self._is_quiet and not is_vital:
            return
        if self._bar is None:
            print(text, file=sys.stderr)
        else:
            self._bar.write(text, file=sys.stderr)

    def close_bar(self) -> None:
        if self._bar is not None:
            self._bar.close()
            self._bar = None


def _tqdm() -> Any:
    # A notebook without ipywidgets gets the text bar, which is no reason to warn.
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        from tqdm.auto import tqdm
    return tqdm
