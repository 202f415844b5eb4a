"""The commands of the wheel."""

import re
import subprocess
import sys
from pathlib import Path
from typing import get_args

from conftest import command

import dlc
from dlc._options import Options, Task


def test_the_commands_are_dlc_and_dlc_cluster_but_not_node():
    assert Path(sys.prefix) in Path(dlc.__file__).parents
    programs = {path.name for path in Path(sys.prefix, "bin").iterdir()}
    assert {"dlc", "dlc-cluster"} <= programs and not {"node", "introducer"} & programs
    assert subprocess.check_output(["dlc-cluster", "--version"], text=True) == command("--version")
    assert "--share" in command("node", "--help")


def test_a_list_on_standard_input_starts_at_the_working_directory():
    infer = ["dlc", "infer", "colors.onnx", "-", "--out", "-"]
    rows = subprocess.check_output(infer, input="photos/01.png\n", text=True).splitlines()
    assert rows[1].startswith("photos/01.png,green,")


def test_the_program_and_the_package_list_the_same_tasks():
    *tasks, last = get_args(Task)
    listed = f"{', '.join(tasks)} or {last}"
    refused = subprocess.run(["dlc", "infer", "--task=other"], capture_output=True, text=True)
    assert listed in refused.stderr
    assert listed in " ".join(command("help", "infer").split())


def test_the_package_has_every_option_of_infer():
    flags = re.findall(r"^ {2}(?:-\w,| {3}) --([\w-]+)", command("help", "infer"), re.MULTILINE)
    # In Python, `model` is the first argument.
    names = {"table_model" if flag == "model" else flag.replace("-", "_") for flag in flags}
    assert names - {"help", "out", "report", "detach"} == set(Options.__annotations__)
