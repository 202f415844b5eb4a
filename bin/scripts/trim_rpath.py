"""Removes the build machine's library directories from the rpath of an ELF executable.

Usage: trim_rpath.py EXECUTABLE

build.rs sets the rpath to `$ORIGIN/../lib` followed by these directories, and a compiler may add
its own. The string is truncated in place and padded with NUL bytes, so no offset changes.
Run by stage.sh.
"""

import re
import sys
from pathlib import Path

PORTABLE_RPATH = b"$ORIGIN/../lib"


def main():
    executable = Path(sys.argv[1])
    pattern = re.escape(PORTABLE_RPATH) + rb"[^\0]*"
    content, count = re.subn(
        pattern, lambda rpath: PORTABLE_RPATH.ljust(len(rpath[0]), b"\0"), executable.read_bytes()
    )
    if count != 1:
        sys.exit(f"error: {executable} has {count} rpaths instead of the one that build.rs sets")
    executable.write_bytes(content)


if __name__ == "__main__":
    main()
