"""Runs an ONNX file in a dlc sandbox. cli/local/onnx_session.rs describes the protocol."""

from __future__ import annotations

import json
import math
import struct
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Iterator, NamedTuple

import numpy as np

from . import _programs
from ._command import child_environment
from ._errors import UnsupportedModelError

# Encodes a frame's length, and a tensor's rank and dimensions (runners/runner/tensors.rs).
_SIZE = struct.Struct("<Q")
# The types of a tensor's elements, by the byte that precedes them.
_ELEMENT_TYPES = ("<f4", "<i8")


class Input(NamedTuple):
    """An input of the model."""

    name: str
    # NumPy's name, or None if the input is not a tensor of numbers.
    type: str | None
    # None is a dynamic size.
    shape: tuple[int | None, ...]


class SessionError(Exception):
    """The model cannot be read or run. The message usually comes from `dlc onnx-session`."""


class OnnxSession:
    """A model in a running `dlc onnx-session`."""

    def __init__(self, requests: IO[bytes], responses: IO[bytes]) -> None:
        self._requests = requests
        self._responses = responses
        signature = json.loads(self._receive())
        self.inputs = [_to_input(entry) for entry in signature["inputs"]]
        self._outputs: list[str] = signature["outputs"]

    def run(self, arrays: dict[str, Any]) -> dict[str, Any]:
        """Takes an array for each input, and returns each output that is a numeric tensor."""
        parts = [part for entry in self.inputs for part in _encode(arrays[entry.name])]
        self._requests.writelines([_SIZE.pack(sum(map(len, parts))), *parts])
        self._requests.flush()
        return _decode(self._receive(), self._outputs)

    def _receive(self) -> bytes:
        error = self._read_frame()
        result = self._read_frame()
        if error:
            raise SessionError(error.decode(errors="replace"))
        return result

    def _read_frame(self) -> bytes:
        return self._read(_SIZE.unpack(self._read(_SIZE.size))[0])

    def _read(self, length: int) -> bytes:
        data = self._responses.read(length)
        if len(data) < length:
            raise SessionError("its subprocess has died, and may lack memory")
        return data


@contextmanager
def open_session(model: Path, copy: Path) -> Iterator[OnnxSession]:
    """Starts the model, and writes it with its external data to the one file `copy`."""
    process = subprocess.Popen(
        [_programs.DLC, "onnx-session", "--", model, copy],
        env=child_environment(),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        # Ctrl-C raises in this process, which then ends the subprocess.
        start_new_session=True,
    )
    assert process.stdin and process.stdout
    try:
        yield OnnxSession(process.stdin, process.stdout)
    except SessionError as error:
        raise UnsupportedModelError(f"cannot load {model}: {error}") from None
    finally:
        process.kill()
        process.wait()
        process.stdout.close()
        # An interrupted request may still be in the buffer.
        with suppress(BrokenPipeError):
            process.stdin.close()


def _to_input(entry: dict[str, Any]) -> Input:
    shape = tuple(None if size < 0 else size for size in entry["shape"] or ())
    return Input(entry["name"], entry["type"], shape)


def _encode(array: Any) -> list[bytes]:
    kind = 0 if array.dtype.kind == "f" else 1
    sizes = b"".join(_SIZE.pack(size) for size in (array.ndim, *array.shape))
    return [sizes, bytes([kind]), array.astype(_ELEMENT_TYPES[kind], copy=False).tobytes()]


def _decode(data: bytes, names: list[str]) -> dict[str, Any]:
    """Decodes one tensor for each of `names` from a response.

    NumPy raises if the sizes, which are untrusted, exceed the data.
    """
    arrays = {}
    offset = 0
    for name in names:
        [rank] = _SIZE.unpack_from(data, offset)
        shape = struct.unpack_from(f"<{rank}Q", data, offset + _SIZE.size)
        offset += _SIZE.size * (1 + rank)
        element_type = _ELEMENT_TYPES[data[offset]]
        array = np.frombuffer(data, element_type, math.prod(shape), offset + 1)
        arrays[name] = array.reshape(shape)
        offset += 1 + array.nbytes
    return arrays
