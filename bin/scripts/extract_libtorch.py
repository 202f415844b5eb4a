"""Extracts the headers, libraries and licences of a CPU build of libtorch from Python wheels.

Usage: extract_libtorch.py PREFIX WHEEL...

Run by libtorch.sh, which pins a digest of the extracted headers and libraries.
"""

import os
import shutil
import sys
import zipfile

LIBRARIES = {"libtorch_cpu.so", "libc10.so", "libgomp.so.1", "libcudart.so.13", "libcupti.so.13"}


def destination(member):
    """Returns the path of a wheel member relative to the prefix, or None if it is not needed."""
    directory, name = os.path.split(member)
    if member.startswith("torch/include/") and name:
        return member[len("torch/") :]
    if name in LIBRARIES and directory in ("torch/lib", "nvidia/cu13/lib"):
        return os.path.join("lib", name)
    if ".dist-info/" in directory and ("LICENSE" in name.upper() or name == "NOTICE"):
        # `make dist` redistributes these with the libraries.
        return os.path.join("licenses", member)
    return None


def extract(wheel_path, prefix):
    with zipfile.ZipFile(wheel_path) as wheel:
        for member in wheel.namelist():
            relative_path = destination(member)
            if relative_path is None:
                continue
            target = os.path.join(prefix, relative_path)
            os.makedirs(os.path.dirname(target), exist_ok=True)
            with wheel.open(member) as source, open(target, "wb") as output:
                shutil.copyfileobj(source, output, 1 << 20)


def main():
    prefix, *wheel_paths = sys.argv[1:]
    for wheel_path in wheel_paths:
        extract(wheel_path, prefix)
    missing = [name for name in LIBRARIES if not os.path.exists(os.path.join(prefix, "lib", name))]
    if missing:
        sys.exit("error: the wheels do not contain these libraries: " + ", ".join(sorted(missing)))


if __name__ == "__main__":
    main()
