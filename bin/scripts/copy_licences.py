"""Copies the licence files of all third-party crates to DIRECTORY/CRATE-VERSION.

Usage: copy_licences.py DIRECTORY

Run by stage.sh, in the root of the workspace.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

LICENCE_PREFIXES = ("LICENSE", "LICENCE", "COPYING", "NOTICE", "UNLICENSE")


def third_party_packages():
    command = [os.environ.get("CARGO", "cargo"), "metadata", "--locked", "--format-version", "1"]
    machine = os.environ.get("DLC_ARCH") or os.uname().machine
    command += ["--filter-platform", f"{machine}-unknown-linux-gnu"]
    packages = json.loads(subprocess.check_output(command))["packages"]
    # Workspace members have no source.
    return [package for package in packages if package["source"] is not None]


def main():
    for package in third_party_packages():
        target = Path(sys.argv[1], f"{package['name']}-{package['version']}")
        for file in Path(package["manifest_path"]).parent.iterdir():
            if file.is_file() and file.name.upper().startswith(LICENCE_PREFIXES):
                target.mkdir(parents=True, exist_ok=True)
                shutil.copy(file, target)


if __name__ == "__main__":
    main()
