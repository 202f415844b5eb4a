"""Downloads files that are pinned by their SHA-256 digests, and reports the progress."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import suppress
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path

from . import FetchError, report
from .cache import digest_of

_REPORT_SECONDS = 3
# Short, because the machine may be offline.
_HUB_TIMEOUT_SECONDS = 20
_PR_SET_PDEATHSIG = 1


class _Progress:
    def __init__(self, name: str, megabytes: int) -> None:
        self._name = name
        self._megabytes = megabytes
        self._reported = time.monotonic()
        report(f"downloading {name} ({megabytes} MB)")

    def update(self, done_bytes: int) -> None:
        if time.monotonic() >= self._reported + _REPORT_SECONDS:
            self._reported = time.monotonic()
            done = min(done_bytes // 10**6, self._megabytes)
            report(f"downloading {self._name}: {done} of {self._megabytes} MB")


def die_with_parent() -> None:
    """A `preexec_fn`: a node kills this process if it stops, and children must not go on."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


@dataclass(frozen=True)
class Wheel:
    """A wheel on the package index that pip is configured to use."""

    requirement: str
    platform: str
    megabytes: int
    digest: str

    def download(self, directory: Path) -> Path:
        """Returns the file in `directory`, and downloads it unless it is there."""
        file = directory / f"{self.digest}.whl"
        if file.exists() and digest_of(file) == self.digest:
            return file
        with tempfile.TemporaryDirectory(dir=directory) as work:
            self._run_pip(Path(work).absolute())
            (downloaded,) = Path(work).glob("*.whl")
            _check(downloaded, self.digest, self.requirement)
            downloaded.rename(file)
        return file

    def _run_pip(self, work: Path) -> None:
        command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-input", "--no-deps"]
        command += ["--disable-pip-version-check", "--no-cache-dir", "--only-binary=:all:"]
        command += ["--python-version=3.11", "--implementation=cp", "--abi=cp311", "--abi=none"]
        command += [f"--platform={self.platform}", f"--dest={work}", self.requirement]
        # /tmp may be too small. An older pip cannot resume, and would reject that as an option.
        environment = {"PIP_RESUME_RETRIES": "5", **os.environ, "TMPDIR": str(work)}
        progress = _Progress(self.requirement, self.megabytes)
        log = work / "log"
        with log.open("wb") as output:
            pip = subprocess.Popen(
                command,
                # Python would prefer a `pip.py` in the user's working directory.
                cwd=work,
                env=environment,
                stdout=output,
                stderr=output,
                preexec_fn=die_with_parent,
            )
        while pip.poll() is None:
            time.sleep(0.1)
            with suppress(OSError):
                progress.update(sum(file.stat().st_size for file in work.rglob("*.whl")))
        if pip.returncode != 0:
            reason = log.read_text(errors="replace").strip().rpartition("\n")[2]
            raise FetchError(
                f"pip cannot download {self.requirement} ({reason}): if this machine is offline or "
                "uses a mirror, set PIP_INDEX_URL, PIP_PROXY or PIP_FIND_LINKS"
            )


@dataclass(frozen=True)
class HubFile:
    """A file on the Hugging Face hub, or on the mirror in HF_ENDPOINT."""

    repository: str
    name: str
    megabytes: int
    digest: str

    def download(self, directory: Path) -> Path:
        """Returns the file in `directory`. An interrupted download is resumed."""
        file = directory / self.name
        if file.exists() and digest_of(file) == self.digest:
            return file
        endpoint = os.environ.get("HF_ENDPOINT", "https://huggingface.co").rstrip("/")
        url = f"{endpoint}/{self.repository}/resolve/main/{self.name}"
        try:
            self._resume(url, file)
        except (OSError, HTTPException) as error:
            raise FetchError(
                f"cannot download {url} ({error}): try again, or set HF_ENDPOINT to a mirror"
            ) from None
        _check(file, self.digest, url)
        return file

    def _resume(self, url: str, file: Path) -> None:
        # One byte less, because a server refuses a range that begins at the end.
        offset = max(file.stat().st_size - 1, 0) if file.exists() else 0
        headers = {"Range": f"bytes={offset}-"} if offset else {}
        request = urllib.request.Request(url, headers=headers)
        with urllib.request.urlopen(request, timeout=_HUB_TIMEOUT_SECONDS) as response:
            progress = _Progress(f"{self.repository}/{self.name}", self.megabytes)
            with file.open("ab") as output:
                done = output.truncate(offset if response.status == 206 else 0)
                while chunk := response.read(1 << 20):
                    done += output.write(chunk)
                    progress.update(done)
            if response.length:
                raise HTTPException("the connection closed early")


def _check(file: Path, digest: str, source: str) -> None:
    actual = digest_of(file)
    if actual != digest:
        file.unlink()
        raise FetchError(
            f"{source} has the SHA-256 digest {actual} instead of {digest}: try again. If the "
            "error persists, the server has another file under this name"
        )
