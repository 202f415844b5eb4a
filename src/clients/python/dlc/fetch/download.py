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
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from typing import Iterator

from . import FetchError, report
from .cache import digest_of

_REPORT_SECONDS = 3
# Short, because the machine may be offline.
_TIMEOUT_SECONDS = 20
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


def _die_with_parent() -> None:
    """Makes a child die with this process, which a stopping node kills. Used as a `preexec_fn`."""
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
        # TMPDIR is set because /tmp may be too small. Resuming is enabled through a variable,
        # because an older pip would reject the option `--resume-retries`.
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
                preexec_fn=_die_with_parent,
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
        endpoint = os.environ.get("HF_ENDPOINT", "https://huggingface.co").rstrip("/")
        url = f"{endpoint}/{self.repository}/resolve/main/{self.name}"
        remedy = "set HF_ENDPOINT to a mirror"
        title = f"{self.repository}/{self.name}"
        return WebFile(title, url, self.megabytes, self.digest, remedy).download(directory)


@dataclass(frozen=True)
class WebFile:
    """A file at a URL."""

    title: str
    url: str
    megabytes: int
    # None if mirrors compress the file differently. The unpacked files are still verified.
    digest: str | None
    # What the user can do if the server is unreachable.
    remedy: str

    def download(self, directory: Path) -> Path:
        """Returns the file in `directory`. An interrupted download is resumed."""
        file = directory / os.path.basename(self.url)
        if file.exists() and digest_of(file) == self.digest:
            return file
        try:
            self._resume(file)
        except (OSError, HTTPException) as error:
            raise FetchError(
                f"cannot download {self.url} ({error}): try again, or {self.remedy}"
            ) from None
        if self.digest:
            _check(file, self.digest, self.url)
        return file

    def _resume(self, file: Path) -> None:
        # Request the last byte again, because a server refuses a range that begins at the end of
        # the file. Without a digest to verify the result, start from the beginning.
        offset = max(file.stat().st_size - 1, 0) if self.digest and file.exists() else 0
        headers = {"Range": f"bytes={offset}-"} if offset else {}
        request = urllib.request.Request(self.url, headers=headers)
        with _deadline():
            response = urllib.request.urlopen(request, timeout=_TIMEOUT_SECONDS)
        with response, file.open("ab") as output:
            progress = _Progress(self.title, self.megabytes)
            done = output.truncate(offset if response.status == 206 else 0)
            while chunk := response.read(1 << 20):
                done += output.write(chunk)
                progress.update(done)
            # `length` is the number of announced bytes that have not been read.
            if response.length:
                raise HTTPException("the connection closed early")


@contextmanager
def _deadline() -> Iterator[None]:
    """Raises `HTTPException` if the block takes longer than `_TIMEOUT_SECONDS`.

    Behind a silent firewall, urllib would wait for each address of a host in turn.
    """

    def expire(*_: object) -> None:
        raise HTTPException("timed out")

    signal.signal(signal.SIGALRM, expire)
    signal.alarm(_TIMEOUT_SECONDS)
    try:
        yield
    finally:
        signal.alarm(0)


@dataclass(frozen=True)
class NpmPackage:
    """A package on the registry that npm is configured to use."""

    name: str
    version: str
    digest: str

    def download(self, directory: Path) -> Path:
        """Downloads the package's archive into `directory`, and returns its path."""
        package = f"{self.name}@{self.version}"
        report(f"downloading {package}")
        command = ["npm", "pack", "--ignore-scripts", "--cache=npm", "--fetch-retries=0"]
        command += [f"--fetch-timeout={1000 * _TIMEOUT_SECONDS}", package]
        try:
            subprocess.run(command, cwd=directory, capture_output=True, check=True)
        except (OSError, subprocess.CalledProcessError):
            raise FetchError(f"npm cannot download {package}: install or configure npm") from None
        file = directory / f"{self.name}-{self.version}.tgz"
        _check(file, self.digest, package)
        return file


def _check(file: Path, digest: str, source: str) -> None:
    actual = digest_of(file)
    if actual != digest:
        file.unlink()
        raise FetchError(
            f"{source} has the SHA-256 digest {actual} instead of {digest}: try again. If the "
            "error persists, the server has another file under this name"
        )
