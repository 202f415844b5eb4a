"""Extracts the shared libraries of Python wheels into one directory, and their licences below it.

Usage: extract_gpu_libraries.py DIRECTORY WHEEL...

Run by gpu-libraries.sh.
"""

import os
import re
import shutil
import sys
import zipfile
from pathlib import Path


def destination(directory, member):
    """Returns None for a member that is not needed."""
    name = os.path.basename(member)
    if name.lower().startswith(("license", "thirdpartynotices")):
        return directory / "licenses" / member.split("/")[0] / name
    if not re.fullmatch(r"lib.*\.so[.0-9]*", name) or "tensorrt" in name:
        return None
    # A runner asks for ONNX Runtime without a version.
    return directory / re.sub(r"^(libonnxruntime\.so).*", r"\1", name)


def main():
    for wheel_path in sys.argv[2:]:
        with zipfile.ZipFile(wheel_path) as wheel:
            for member in wheel.infolist():
                path = destination(Path(sys.argv[1]), member.filename)
                if path and not member.is_dir():
                    path.parent.mkdir(parents=True, exist_ok=True)
                    with wheel.open(member) as source, open(path, "wb") as target:
                        shutil.copyfileobj(source, target)


if __name__ == "__main__":
    main()
