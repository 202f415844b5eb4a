"""The ways to call dlc: the command, Python, and the console and the HTTP API of a running node."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Any

SCRIPTS = Path(__file__).resolve().with_name("scripts")
POLL_SECONDS = 0.02


def run(*command: str | Path) -> None:
    ended = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if ended.returncode:
        sys.exit(f"error: {' '.join(map(str, command))} has failed:\n{ended.stderr}")


def run_dlc(*arguments: str) -> None:
    run(Path(os.environ["DLC_BIN"], "dlc"), "--node", "private", *arguments)


def run_python(code: str) -> None:
    run(sys.executable, "-c", f"import dlc; {code}")


def run_script(name: str, *arguments: str) -> None:
    run(sys.executable, SCRIPTS / f"{name}.py", *arguments)


class Node:
    """A cluster of one node, which shares the working directory. It ends with the `stack`."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self.home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        _, introducer = self.start("introducer")
        options = ["--introducer", introducer, "--http", "127.0.0.1:0"]
        options += ["--data-dir", str(self.home / "data")]
        options += ["--share", str(Path.cwd()), "--writable", str(Path("tables").absolute())]
        self.console, _ = self.start("node", *options)
        self.type("join")
        (address,) = (word for word in self.type("dashboard").split() if "http://" in word)
        self.origin = "/".join(address.split("/")[:3])
        self.token = (self.home / "data/token").read_text().strip()

    def start(self, program: str, *arguments: str) -> tuple[subprocess.Popen[str], str]:
        """Returns the process, and the address on which it listens."""
        command = [f"{os.environ['DLC_BIN']}/{program}", "--listen", "127.0.0.1:0", *arguments]
        log = self.home / "log"
        process = subprocess.Popen(
            [*command, "--cluster-key", self.home / "cluster.key"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self.stack.enter_context(log.open("a")),
            text=True,
        )
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        assert process.stdout
        if not (line := process.stdout.readline()):
            sys.exit(f"error: the {program} has not started:\n{log.read_text()}")
        return process, line.split()[1]

    def type(self, line: str) -> str:
        """Runs a command in the console, and returns its output."""
        console = self.console
        assert console.stdin and console.stdout
        # The console has no prompt in a pipe, so the help of `put` marks the end.
        print(line, "help put", sep="\n", file=console.stdin, flush=True)
        output = ""
        while not (text := console.stdout.readline()).startswith("Example: put"):
            if not text or text.startswith("error"):
                sys.exit(f"error: `{line}` has failed in the console: {text}")
            output += text
        return output

    def request(self, path: str, body: dict[str, Any] | None = None) -> bytes:
        data = json.dumps(body).encode() if body else None
        headers = {"Authorization": f"Bearer {self.token}"}
        request = urllib.request.Request(f"{self.origin}/api/jobs{path}", data, headers)
        with urllib.request.urlopen(request) as response:
            return bytes(response.read())

    def submit(self, **fields: Any) -> None:
        """Runs a job through the HTTP API, and downloads its table unless it has an `out`."""
        job = json.loads(self.request("", fields))["job"]
        while (state := json.loads(self.request(f"/{job}")))["status"] != "COMPLETED":
            if state["status"] not in ("QUEUED", "IN_PROGRESS"):
                sys.exit(f"error: the job has failed: {state}")
            time.sleep(POLL_SECONDS)
        if "out" not in fields:
            Path("out.parquet").write_bytes(self.request(f"/{job}/results.parquet"))
