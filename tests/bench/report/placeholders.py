"""Fills the placeholders of a Markdown template with figures.

- `{{VALUE}}` is a figure's id, or a Python expression over ids, such as `a.put / a.baseline`. Put
  spaces around a minus sign, because ids contain hyphens. A quotient has no unit.
- `{{VALUE | <= LIMIT}}` yields two table cells: the value, and the target with "met" or "missed".
  LIMIT is an expression too, and `>=` is the other comparison.
- `{{ID or TEXT}}` yields TEXT if the figure is absent although its siblings were measured.
- `{{speedups ID}}` yields the seconds of a feature's script, and a cell for each interface, which
  says how many times as fast it is.

>>> figures = {"put.ours": {"value": 1.234, "unit": "s"}, "put.plain": {"value": 0.5, "unit": "s"}}
>>> render = Renderer(figures).render
>>> render("{{put.ours}}, {{put.peer or failed}}")
'1.2 s, failed'
>>> render("{{put.ours / put.plain | <= 2}}")
'2.5 | ≤ 2: **missed**'
>>> render("{{put.ours | >= 2 * put.plain}}")
'1.2 s | ≥ 1 s: met'
>>> render("{{get.peer or failed}}")
Traceback (most recent call last):
SystemExit: error: get.peer is not in figures.json: run its benchmark
"""

import math
import operator
import re
import sys

PLACEHOLDER = re.compile(r"\{\{(.*?)\}\}")
ID = re.compile(r"[a-z][\w-]*(?:\.[\w-]+)+")
COMPARISONS = {"<=": ("≤", operator.le), ">=": ("≥", operator.ge)}
INTERFACES = ["command", "python", "predictor", "console", "http"]


def format_number(value):
    """Rounds to two significant digits, which is all that a noise of about 10 % allows.

    >>> [format_number(number) for number in (0, 8, 0.06123, 6.98, 9.96, 16.9, 160, 1319)]
    ['0', '8', '0.061', '7.0', '10', '17', '160', '1,300']
    """
    rounded = float(f"{value:.2g}")
    if value < 10 and value == int(value):
        # This is a count.
        return str(int(value))
    return f"{rounded:,.{max(0, 1 - math.floor(math.log10(abs(rounded))))}f}"


class Renderer:
    def __init__(self, figures):
        self.figures = figures

    def render(self, template):
        return PLACEHOLDER.sub(lambda match: self.expand(match[1]), template)

    def expand(self, text):
        if text.startswith("speedups "):
            return self.list_speedups(text.split()[1])
        if " | " in text:
            return self.compare(*text.split(" | "))
        expression, _, fallback = text.partition(" or ")
        siblings = expression.rpartition(".")[0] + "."
        has_siblings = any(name.startswith(siblings) for name in self.figures)
        if fallback and has_siblings and expression not in self.figures:
            return fallback
        return self.show(expression)

    def list_speedups(self, feature):
        script = f"{feature}.script.seconds"
        cells = [self.show(script)]
        for interface in INTERFACES:
            own = f"{feature}.{interface}.seconds"
            cells.append(self.show(f"{script} / {own}") if own in self.figures else "")
        return " | ".join(cells)

    def compare(self, expression, target):
        comparison, limit_expression = target.split(" ", 1)
        sign, is_met = COMPARISONS[comparison]
        limit = self.evaluate(limit_expression)
        target = f"{sign} {float(f'{limit:.2g}'):,g} {self.unit(expression)}".strip()
        verdict = "met" if is_met(self.evaluate(expression), limit) else "**missed**"
        return f"{self.show(expression)} | {target}: {verdict}"

    def show(self, expression):
        return f"{format_number(self.evaluate(expression))} {self.unit(expression)}".strip()

    def unit(self, expression):
        return "" if "/" in expression else self.figure(ID.search(expression)[0])["unit"]

    def figure(self, name):
        if name not in self.figures:
            sys.exit(f"error: {name} is not in figures.json: run its benchmark")
        return self.figures[name]

    def evaluate(self, expression):
        arithmetic = ID.sub(lambda name: repr(float(self.figure(name[0])["value"])), expression)
        return eval(arithmetic, {"__builtins__": {"min": min, "max": max}})
