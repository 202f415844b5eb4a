"""Fails if a Markdown file links to a file or a heading that does not exist.

`make lint` runs this from the root of the repository. It does not follow links to other sites.
"""

import re
import subprocess
import sys
from pathlib import Path

CODE_BLOCK = re.compile(r"^```.*?^```", re.DOTALL | re.MULTILINE)
HEADING = re.compile(r"^#+ (.*)", re.MULTILINE)
LINK = re.compile(r"\]\(([^)\s]+)\)")
# The templates of the benchmark report. Their links are checked in the generated files.
TEMPLATES = Path("tests/bench/report")


def prose(path):
    return CODE_BLOCK.sub("", path.read_text("utf-8"))


def anchors(path):
    """Returns the anchors that GitHub derives from the headings."""
    headings = HEADING.findall(prose(path))
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def broken_links(path, tracked):
    for link in LINK.findall(prose(path)):
        if re.match(r"\w+:", link):
            continue
        name, _, anchor = link.partition("#")
        target = (path.parent / name if name else path).resolve()
        if target not in tracked:
            yield f"{path}: the target of {link} is not in the repository"
        elif anchor and anchor not in anchors(target):
            yield f"{path}: {link} names no heading"


def main():
    listing = subprocess.check_output(["git", "ls-files"], text=True)
    files = [Path(name) for name in listing.splitlines()]
    tracked = {path.resolve() for file in files for path in [file, *file.parents]}
    pages = [file for file in files if file.suffix == ".md" and file.parent != TEMPLATES]
    messages = [message for page in pages for message in broken_links(page, tracked)]
    if messages:
        sys.exit("\n".join(messages))


if __name__ == "__main__":
    main()
