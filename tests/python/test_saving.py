"""`Model.save` keeps the earlier model or the new one, at whichever step it is interrupted."""

import errno
import itertools
import os
import shutil
import sys
from pathlib import Path

import pytest

import dlc
from dlc import _replacement

FILES = ["description.json", "model.onnx"]
COMPLETED, INTERRUPTED = 0, 1


def model_of(text):
    """Returns a model whose files all contain `text`. `save` only copies them, so that suffices."""
    model = dlc.Model("tiny")
    for name in FILES:
        Path(model, "dlc-export", name).write_text(text)
    return model


def content_of(directory):
    return {Path("saved", directory, name).read_text() for name in FILES}


def fail_with(error):
    def fail():
        raise error

    return fail


def save_in_fork(model, step, fault):
    """Saves `model` in a child process, and calls `fault` before file operation number `step`.
    Returns whether `save` got that far."""
    if child := os.fork():
        return os.WEXITSTATUS(os.waitpid(child, 0)[1]) == INTERRUPTED
    steps = itertools.count()

    def hook(event, _):
        if event.startswith(("os.", "shutil.", "open", "ctypes.")) and next(steps) == step:
            fault()

    try:
        sys.addaudithook(hook)
        model.save("saved")
    finally:
        os._exit(INTERRUPTED if next(steps) > step else COMPLETED)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("can_exchange", [True, False])
@pytest.mark.parametrize("fault", ["interrupt", "full disk", "kill"])
def test_no_interruption_loses_the_earlier_model(fault, can_exchange, monkeypatch):
    faults = {
        "interrupt": fail_with(KeyboardInterrupt()),
        "full disk": fail_with(OSError(errno.ENOSPC, "full")),
        "kill": lambda: os._exit(INTERRUPTED),
    }
    if not can_exchange:
        monkeypatch.setattr(_replacement, "_exchange", lambda *_: False)
    # The test does not cut the power, and syncs are slow on a busy disk.
    monkeypatch.setattr(os, "fsync", lambda _: None)
    old, new = model_of("old"), model_of("new")
    outcomes = set()
    for step in itertools.count():
        old.save("saved")
        if not save_in_fork(new, step, faults[fault]):
            break
        is_aside = fault == "kill" and not can_exchange and not Path("saved/dlc-export").exists()
        (text,) = content_of("dlc-export.replaced" if is_aside else "dlc-export")
        outcomes.add(text)
        new.save("saved")
        assert content_of("dlc-export") == {"new"}
        assert not Path("saved/dlc-export.replaced").exists()
        shutil.rmtree("saved")
    assert outcomes == {"old", "new"}
    assert os.listdir("saved") == ["dlc-export"] and content_of("dlc-export") == {"new"}


def test_a_foreign_directory_with_the_name_of_the_backup_is_not_deleted():
    model_of("old").save("saved")
    Path("saved/dlc-export.replaced").mkdir()
    with pytest.raises(dlc.InvalidInputError, match="replaced is not a saved model"):
        model_of("new").save("saved")
