"""Writes the benchmark report and the README's figures from tests/bench/figures.json.

`make bench-report` runs this. With `--check`, as in `make lint`, it writes nothing, and fails if a
generated file is stale.
"""

import argparse
import json
import sys
from pathlib import Path

from placeholders import Renderer

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
NOTICE = "<!-- `make bench-report` writes this from tests/bench/report/{}. Edit it there. -->\n"
README_START = "<!-- figures: start -->\n"
README_END = "<!-- figures: end -->\n"


def render(renderer, template):
    text = (HERE / template).read_text("utf-8")
    text = text.replace("{{source}}", describe_source(renderer.figures))
    return NOTICE.format(template) + renderer.render(text)


def readme(renderer):
    """Returns the README with new text between its markers."""
    before, _, rest = (ROOT / "README.md").read_text("utf-8").partition(README_START)
    _, end, after = rest.partition(README_END)
    if not end:
        sys.exit(f"error: README.md lacks {README_START.strip()} or {README_END.strip()}")
    return before + README_START + render(renderer, "summary.md") + README_END + after


def describe_source(figures):
    """Names the commit and the machine of all `figures`. Fails unless there is one of each."""
    sources = sorted({(figure["commit"], figure["machine"]) for figure in figures.values()})
    if len(sources) != 1 or sources[0][0].endswith("-dirty"):
        sys.exit(
            f"error: the figures are from {sources}, but need one clean commit and one machine: "
            "commit your changes, and run all of `make bench`"
        )
    return "commit {} on {}".format(*sources[0])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if a generated file is stale")
    arguments = parser.parse_args()
    figures = json.loads((ROOT / "tests/bench/figures.json").read_text("utf-8"))
    renderer = Renderer(figures)
    files = {
        "tests/bench/README.md": render(renderer, "template.md"),
        "README.md": readme(renderer),
    }
    for name, text in files.items():
        path = ROOT / name
        if not arguments.check:
            path.write_text(text, "utf-8")
        elif not path.exists() or path.read_text("utf-8") != text:
            sys.exit(f"error: {name} is stale or was edited by hand: run `make bench-report`")


if __name__ == "__main__":
    main()
