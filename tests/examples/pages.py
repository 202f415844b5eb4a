"""Runs the code blocks of a how-to page in their order, and compares the output that it shows."""

import doctest
import os
import re
import signal
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

HOW_TO = Path(__file__).resolve().parents[2] / "bin/docs/how-to"
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
NOT_COMMANDS = {"json", "text", "yaml"}
# Numbers, their units and absolute paths depend on the images and on the machine.
VARYING = re.compile(r"(?<!\S)/\S+|(?:\d+ min )?[\d.]+ (?:s|[kMG]?B)\b|-?\d[\d.,]*")


def normalize(text):
    return " ".join(re.findall(r"\w+", VARYING.sub("0", text)))


def check_output(shown, output):
    """Asserts that `output` has the `shown` lines, except lines shortened in the middle by `…`."""
    for line in shown:
        if line != "^C" and "…" not in line.removesuffix(" in …"):
            assert normalize(line) in normalize(output), f"{line!r} is not in:\n{output}"


def kill_group(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


class Page(ExitStack):
    """A how-to page whose code blocks a test runs in order. Leaving the context ends all
    processes."""

    def __init__(self, name):
        super().__init__()
        blocks = BLOCK.findall((HOW_TO / f"{name}.md").read_text())
        self.blocks = [block for block in blocks if block[0] not in NOT_COMMANDS]
        # What a reader would type in place of the page's hosts and paths.
        self.replacements = {}
        self.variables = {}

    def take(self, *languages):
        language, code = self.blocks.pop(0)
        assert language in languages, code
        for old, new in self.replacements.items():
            code = code.replace(old, new)
        return code

    def skip(self, start):
        """Skips a block that needs a special machine."""
        assert self.take("sh", "python").startswith(start)

    def run_python(self, **variables):
        """Runs the next Python block. `variables` defines the names that the page assumes."""
        self.variables.update(variables)
        code = self.take("python")
        if code.startswith(">>>"):
            test = doctest.DocTestParser().get_doctest(code, self.variables, "page", None, 0)
            assert not doctest.DocTestRunner().run(test).failed
        else:
            exec(code, self.variables)

    def run(self, status=0):
        """Runs the commands until one fails, and returns their output."""
        script = self.take("sh", "console")
        shown = []
        if script.startswith("$ "):
            shown = [line for line in script.splitlines() if not line.startswith("$ ")]
            script = "\n".join(re.findall(r"^\$ (.*)", script, re.MULTILINE))
        return self.run_script(script, shown, status)

    def run_script(self, script, shown=(), status=0):
        process = self.start(f"exec 2>&1\n{script}")
        output, _ = process.communicate()
        assert process.returncode == status, output
        check_output(shown, output)
        return output

    def start(self, script):
        process = subprocess.Popen(
            ["bash", "-ec", script],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.enter_context(process)
        self.callback(kill_group, process)
        return process

    def start_server(self, script):
        """Starts a server with `script`, and returns the address on which it listens."""
        return self.start(script).stdout.readline().split()[1]
