"""The subprocesses of predictors. cli/local/predictor/serve.rs describes their protocol.

Ray, Daft and Spark unpickle a new copy of a predictor for each task. To let the copies share one
subprocess, this module owns the subprocesses, and finds each by the digest of its package. They end
with this process, however that ends.

A *package* is a model with its options in a single file, which `dlc models pack` writes.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
import threading
import weakref
from contextlib import suppress
from typing import IO, Any

from . import _allocation
from ._command import child_environment, parse_message, to_error
from ._errors import DlcError
from ._programs import DLC

# How many subprocesses may die on one request. An image may have crashed the first subprocess, so
# the later subprocesses decode the images in sandboxes.
_ATTEMPTS = 3
_EXIT_SECONDS = 0.5
_LENGTH_BYTES = 8


class _Process:
    """One run of `dlc predict`. It is stopped when nobody refers to it."""

    def __init__(self, settings: dict[str, str], is_isolated: bool) -> None:
        self.settings = settings
        self._log = tempfile.TemporaryFile()
        self._log_offset = 0
        self._socket, other_end = socket.socketpair()
        # New sockets are non-blocking if the application has called `socket.setdefaulttimeout`.
        for end in (self._socket, other_end):
            end.setblocking(True)
        with other_end:
            self._process = subprocess.Popen(
                [DLC, "predict", *(["--isolated"] if is_isolated else [])],
                env={**child_environment(), **settings},
                stdin=other_end.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=self._log,
                # Ctrl-C in a terminal or a notebook must not end an idle subprocess.
                start_new_session=True,
            )
        self.stop = weakref.finalize(
            self, _stop, self._process, self._socket, self._log, os.getpid()
        )

    def is_running(self) -> bool:
        return self._process.poll() is None

    def send(self, message: Any) -> None:
        self._socket.sendall(message, socket.MSG_NOSIGNAL)

    def receive_frame(self) -> bytearray:
        return self._receive(int.from_bytes(self._receive(_LENGTH_BYTES), "little"))

    def _receive(self, length: int) -> bytearray:
        data = bytearray(length)
        rest = memoryview(data)
        while rest:
            count = self._socket.recv_into(rest)
            if count == 0:
                raise ConnectionResetError
            rest = rest[count:]
        return data

    def wait(self) -> int:
        """Waits for the subprocess, whose socket has closed, and returns its exit status."""
        return self._process.wait()

    def relay_messages(self) -> None:
        """Prints the subprocess's new notices, and raises any error that it has reported."""
        size = os.fstat(self._log.fileno()).st_size
        lines = os.pread(self._log.fileno(), size - self._log_offset, self._log_offset)
        self._log_offset += len(lines)
        for message in map(parse_message, lines.splitlines()):
            if "error" in message:
                raise to_error(message)
            if "notice" in message:
                print(message["notice"], file=sys.stderr)


def _stop(process: subprocess.Popen[bytes], end: socket.socket, log: IO[bytes], owner: int) -> None:
    """Closes the socket and the log, and ends the subprocess unless this is a fork of `owner`."""
    with end, log:
        if os.getpid() != owner:
            # Otherwise `Popen` would warn that it still runs.
            process.returncode = 0
            return
        with suppress(OSError, subprocess.TimeoutExpired):
            end.shutdown(socket.SHUT_RDWR)
            process.wait(_EXIT_SECONDS)
        process.kill()
        process.wait()


class _Server:
    """Keeps a subprocess `dlc predict` running for one model. Threads take turns."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process: _Process | None = None

    def request(self, package: Any, message: bytes) -> bytearray:
        settings = _allocation.settings()
        with self._lock:
            for attempt in range(_ATTEMPTS):
                # Keep the subprocess only on success. After an interrupt, the next request would
                # otherwise read the response to this request.
                process, self._process = self._process, None
                try:
                    if not (process and process.is_running() and process.settings == settings):
                        process = _Process(settings, is_isolated=attempt > 0)
                        process.send(package)
                    process.send(message)
                    response = process.receive_frame()
                    process.relay_messages()
                    self._process = process
                    return response
                except ConnectionError:
                    # The subprocess has died. Try again, unless it has reported an error.
                    assert process
                    status = process.wait()
                    process.relay_messages()
                finally:
                    if process and not self._process:
                        process.stop()
        raise DlcError(
            f"the predictor's subprocess has died {_ATTEMPTS} times, last with status {status}: "
            "it may lack memory"
        )


_servers: dict[str, _Server] = {}
os.register_at_fork(after_in_child=_servers.clear)


def frame(data: bytes) -> list[bytes]:
    """Returns the two pieces of a protocol frame: the length prefix, and `data`."""
    return [len(data).to_bytes(_LENGTH_BYTES, "little"), data]


def request(digest: str, package: Any, message: bytes) -> bytearray:
    """Returns the response of the subprocess for the packed model, starting it if necessary."""
    return _servers.setdefault(digest, _Server()).request(package, message)


def release(digest: str) -> None:
    """Ends the subprocess of the model package `digest`, as soon as no thread is using it."""
    _servers.pop(digest, None)
