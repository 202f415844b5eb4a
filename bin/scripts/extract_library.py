"""Extracts one shared library and its licences from a Python wheel.

Usage: extract_library.py WHEEL PREFIX FILE SHA256 PACKAGE

Writes PREFIX/lib/FILE and PREFIX/licenses/PACKAGE. The library is identified by its digest,
because wheels add versions and hashes to file names. Run by libtorch.sh.
"""

import hashlib
import os
import sys
import zipfile
from pathlib import Path


def main():
    wheel_path, prefix, file_name, digest, package = sys.argv[1:]
    library_dir = Path(prefix, "lib")
    licence_dir = Path(prefix, "licenses", package)
    library_dir.mkdir(parents=True)
    licence_dir.mkdir(parents=True)
    with zipfile.ZipFile(wheel_path) as wheel:
        for member in wheel.namelist():
            name = os.path.basename(member)
            if name.startswith(("LICENSE", "ThirdPartyNotices")):
                (licence_dir / name).write_bytes(wheel.read(member))
            elif ".so" in name and hashlib.sha256(wheel.read(member)).hexdigest() == digest:
                (library_dir / file_name).write_bytes(wheel.read(member))


if __name__ == "__main__":
    main()
