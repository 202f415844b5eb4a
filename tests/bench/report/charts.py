"""Draws the README's two charts as SVG.

The output depends only on the figures, which `make lint` relies on. A chart has its own background,
so that it is legible even where the page's theme differs from the system's.
"""

import html
import math

from placeholders import ABSENT, format_number

WIDTH = 840
MARGIN = 20
STYLE = """
svg { --paper: #fff; --ink: #1f2328; --muted: #59636e; --grid: #d1d9e0; --peer: #8c959f;
  --first: #0969da; font: 14px sans-serif }
@media (prefers-color-scheme: dark) {
  svg { --paper: #0d1117; --ink: #f0f6fc; --muted: #9198a1; --grid: #3d444d; --peer: #6e7681;
    --first: #4493f8 }
}
text { fill: var(--ink) }
.title { font-size: 17px; font-weight: bold }
.first { fill: var(--first) }
.heading { font-weight: bold }
.note { fill: var(--muted); font-size: 13px }
"""

WORKLOADS = {"free": "Feeding a fast model", "digits": "Digits", "small": "ResNet-18"}
SYSTEMS = {"dlc": "dlc", "ray": "Ray Data", "daft": "Daft", "script": "script"}
METRICS = {
    "seconds": "Seconds from the command to the Parquet file (lower is better)",
    "rate": "Images/s in the steady state (higher is better)",
}
BAR_PITCH = 22

PLOT_LEFT = 70
PLOT_RIGHT = WIDTH - 40
PLOT_TOP = 90
PLOT_BOTTOM = 330


def text(x, y, content, style="", anchor="start"):
    attributes = f'x="{x:.0f}" y="{y:.0f}" class="{style}" text-anchor="{anchor}"'
    return f"<text {attributes}>{html.escape(content)}</text>"


def rectangle(x, y, width, height, colour):
    geometry = f'x="{x:.0f}" y="{y:.0f}" width="{width:.0f}" height="{height:.0f}"'
    return f'<rect {geometry} rx="2" style="fill: var(--{colour})"/>'


def line(points, colour, width):
    points = " ".join(f"{x:.0f},{y:.0f}" for x, y in points)
    style = f"fill: none; stroke: var(--{colour}); stroke-width: {width}"
    return f'<polyline points="{points}" style="{style}"/>'


def document(title, note, height, elements):
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" '
        f'viewBox="0 0 {WIDTH} {height}" role="img">',
        f"<title>{html.escape(title)}</title>",
        f"<style>{STYLE}</style>",
        rectangle(0, 0, WIDTH, height, "paper"),
        text(MARGIN, 30, title, "title"),
        text(MARGIN, 50, note, "note"),
        *elements,
        "</svg>\n",
    ]
    return "\n".join(lines)


def peers(figures):
    """Draws a panel of bars for each metric and workload."""
    panel_width = (WIDTH - 2 * MARGIN) / len(WORKLOADS)
    elements = []
    top = 82
    for metric, heading in METRICS.items():
        elements.append(text(MARGIN, top, heading, "heading"))
        for column, (workload, name) in enumerate(WORKLOADS.items()):
            left = MARGIN + column * panel_width
            ids = {system: f"peers.{workload}.{system}.{metric}" for system in SYSTEMS}
            values = {system: figures[it]["value"] for system, it in ids.items() if it in figures}
            elements.append(text(left, top + 22, name, "note"))
            elements += bars(left, top + 30, panel_width, values)
        top += 60 + len(SYSTEMS) * BAR_PITCH
    note = "The same ONNX file and images, in turns. Each panel has its own scale, from zero."
    return document("dlc and its peers on one machine", note, top - 16, elements)


def bars(left, top, width, values):
    """Yields a labelled bar for each system."""
    bar_left = left + 70
    longest = width - 140
    for row, (system, name) in enumerate(SYSTEMS.items()):
        y = top + row * BAR_PITCH
        yield text(left, y + 13, name)
        if system not in values:
            yield text(bar_left, y + 13, ABSENT, "note")
            continue
        length = max(1, longest * values[system] / max(values.values()))
        yield rectangle(bar_left, y, length, 16, "first" if system == "dlc" else "peer")
        yield text(bar_left + length + 6, y + 13, format_number(values[system]))


def scale(figures):
    """Draws the steady throughput over the number of nodes."""
    points = steady_rates(figures)
    if points:
        elements = plot(points)
    else:
        elements = [text(WIDTH / 2, (PLOT_TOP + PLOT_BOTTOM) / 2, ABSENT, "note", "middle")]
    note = (
        "Real programs in network namespaces, on photographs of 4 MB. "
        "Each node has 8 cores that sleep instead of computing."
    )
    title = "Throughput over the number of nodes, on SIMULATED cores"
    return document(title, note, PLOT_BOTTOM + 54, elements)


def steady_rates(figures):
    """Returns sorted pairs of nodes and images/s, from the ids scale.in-place.NODES.steady."""
    ids = [it for it in figures if it.startswith("scale.in-place.") and it.endswith(".steady")]
    return sorted((int(it.split(".")[2]), figures[it]["value"]) for it in ids)


def plot(points):
    """Yields the axes, and a labelled line."""
    node_counts = [nodes for nodes, _ in points]
    highest = max(rate for _, rate in points)
    step = 10 ** math.floor(math.log10(highest))
    ceiling = step * (math.floor(highest / step) + 1)

    def position(nodes, rate):
        x = PLOT_LEFT + (PLOT_RIGHT - PLOT_LEFT) * nodes / node_counts[-1]
        return x, PLOT_BOTTOM - (PLOT_BOTTOM - PLOT_TOP) * rate / ceiling

    for rate in range(0, ceiling + 1, step):
        _, y = position(0, rate)
        yield line([(PLOT_LEFT, y), (PLOT_RIGHT, y)], "grid", 1)
        yield text(PLOT_LEFT - 8, y + 4, str(rate), "note", "end")
    for nodes in node_counts:
        yield text(position(nodes, 0)[0], PLOT_BOTTOM + 20, str(nodes), "note", "middle")
    yield text(MARGIN, PLOT_TOP - 14, "images/s in the steady state", "note")
    yield text((PLOT_LEFT + PLOT_RIGHT) / 2, PLOT_BOTTOM + 40, "nodes", "note", "middle")
    yield line([position(*point) for point in points], "first", 2.5)
    for nodes, rate in points:
        x, y = position(nodes, rate)
        yield f'<circle cx="{x:.0f}" cy="{y:.0f}" r="4" style="fill: var(--first)"/>'
        yield text(x - 4, y - 9, f"{rate:.0f}", "first", "end")
    yield text(WIDTH / 2, PLOT_BOTTOM - 20, "The nodes read a share, up to its 10 Gbit/s.")
