"""Writes the benchmark report, the charts and the README's figures from tests/bench/figures.json.

`make bench-report` runs this. With `--check`, as in `make lint`, it writes nothing, and fails if a
generated file is stale.
"""

import argparse
import json
import sys
from pathlib import Path

import charts
from placeholders import Renderer, format_roughly

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
NOTICE = "<!-- `make bench-report` writes this from tests/bench/report/{}. Edit it there. -->\n"
# The first day of the work on this release. The report marks all older figures.
RELEASE_BEGAN = "2027-01-05"
README_START = "<!-- figures: start -->\n"
README_END = "<!-- figures: end -->\n"


def render(renderer, template):
    return NOTICE.format(template) + renderer.render((HERE / template).read_text("utf-8"))


def readme(figures):
    """Returns the README with new text between its markers."""
    before, _, rest = (ROOT / "README.md").read_text("utf-8").partition(README_START)
    _, end, after = rest.partition(README_END)
    if not end:
        sys.exit(f"error: README.md lacks {README_START.strip()} or {README_END.strip()}")
    renderer = Renderer(figures, RELEASE_BEGAN, format_roughly)
    text = render(renderer, "summary.md")
    check_one_source([figures[name] for name in renderer.ids])
    return before + README_START + text + README_END + after


def check_one_source(figures):
    """Fails unless all `figures` are from one clean commit and one machine."""
    sources = sorted({(figure["commit"], figure["machine"]) for figure in figures})
    if len(sources) > 1 or sources[0][0].endswith("-dirty"):
        sys.exit(
            f"error: the README's figures are from {sources}, but need one clean commit and one "
            "machine: commit your changes, and run all of `make bench SUITE=pytorch`"
        )


def print_summary(renderer, figures):
    for comparison in renderer.missed:
        print(f"missed: {comparison}")
    absent = renderer.ids - figures.keys()
    print(
        f"tests/bench/README.md: targets met: {len(renderer.met)}, missed: {len(renderer.missed)}, "
        f"inconclusive: {len(renderer.inconclusive)}; "
        f"figures not measured: {len(absent)} of {len(renderer.ids)}"
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if a generated file is stale")
    arguments = parser.parse_args()
    figures = json.loads((ROOT / "tests/bench/figures.json").read_text("utf-8"))
    renderer = Renderer(figures, RELEASE_BEGAN)
    files = {
        "tests/bench/README.md": render(renderer, "template.md"),
        "README.md": readme(figures),
        "data/docs/peers.svg": charts.peers(figures),
        "data/docs/scale.svg": charts.scale(figures),
    }
    for name, text in files.items():
        path = ROOT / name
        if not arguments.check:
            path.write_text(text, "utf-8")
        elif not path.exists() or path.read_text("utf-8") != text:
            sys.exit(f"error: {name} is stale or was edited by hand: run `make bench-report`")
    if not arguments.check:
        print_summary(renderer, figures)


if __name__ == "__main__":
    main()
