"""The build hook of the wheel: builds the programs, and bundles them in `dlc/_bundle`.

The wheel is for this machine's C library, unless wheel.sh has set WHEEL_GLIBC and the compiler.
"""

import os
import subprocess
import sys
import tempfile

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class BundleHook(BuildHookInterface):
    def initialize(self, version, build_data):
        if version == "editable":
            raise RuntimeError("the package needs its programs: use `pip install .` without -e")
        self.bundle = tempfile.TemporaryDirectory()
        command = ["make", "--no-print-directory", "bundle", f"BUNDLE={self.bundle.name}"]
        command += [f"PYTHON={sys.executable}", "PYTHON_MIN=3.9"]
        subprocess.run(command, cwd=self.root, check=True)
        glibc = os.environ.get("WHEEL_GLIBC")
        system = f"manylinux_{glibc.replace('.', '_')}" if glibc else "linux"
        machine = os.environ.get("DLC_ARCH") or os.uname().machine
        build_data["tag"] = f"py3-none-{system}_{machine}"
        build_data["pure_python"] = False
        build_data["force_include"][self.bundle.name] = "dlc/_bundle"

    def finalize(self, version, build_data, artifact_path):
        self.bundle.cleanup()
