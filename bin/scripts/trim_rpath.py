"""Removes the build machine's library directories from the rpath of an ELF executable.

Usage: trim_rpath.py EXECUTABLE DIRECTORY[:DIRECTORY...]

build.rs sets the rpath to `$ORIGIN/../lib` followed by these directories. The string is truncated
in place and padded with NUL bytes, so no offset in the file changes. Run by stage.sh.
"""

import sys
from pathlib import Path

PORTABLE_RPATH = b"$ORIGIN/../lib"


def main():
    executable, directories = sys.argv[1:]
    build_rpath = PORTABLE_RPATH + b":" + directories.encode() + b"\0"
    content = Path(executable).read_bytes()
    if content.count(build_rpath) != 1:
        sys.exit(f"error: {executable} was linked against other libraries: run `make build` again")
    padded_rpath = PORTABLE_RPATH.ljust(len(build_rpath), b"\0")
    Path(executable).write_bytes(content.replace(build_rpath, padded_rpath))


if __name__ == "__main__":
    main()
