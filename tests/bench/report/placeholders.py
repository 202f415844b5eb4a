"""Fills the placeholders of a Markdown template with figures.

- `{{VALUE}}` is a figure's id, or a Python expression over ids, such as `a.put / a.baseline`. Put
  spaces around a minus sign, because ids contain hyphens. A quotient has no unit.
- `{{VALUE | <= LIMIT}}` yields two table cells: the value, and the target with "met" or "missed".
  LIMIT is an expression too, and `>=` is the other comparison.
- `{{VALUE ± NOISE | <= LIMIT}}` says "inconclusive" if LIMIT is within NOISE percent of VALUE.
- `{{ID or TEXT}}` yields TEXT if the figure is absent although its siblings were measured.
- The lines `{{if ID}}`, `{{else}}` and `{{end}}` select text by whether the figure was measured.
- `{{source}}` names the commits and machines of the figures since the previous `{{source}}`.

>>> source = {"commit": "abc1234", "machine": "M", "date": "2026-01-02"}
>>> figures = {
...     "put.ours": {"value": 1.234, "unit": "s", **source},
...     "put.plain": {"value": 0.5, "unit": "s", **source},
... }
>>> render = Renderer(figures).render
>>> render("{{put.ours}}, {{get.ours}}. {{source}} {{source}}")
'1.23 s, not measured. Measured at commit abc1234 on M (2026-01-02). Not measured yet.'
>>> render("{{put.ours / put.plain | <= 2}}")
'2.47 | ≤ 2: **missed**'
>>> render("{{put.ours | >= 2 * put.plain}}")
'1.23 s | ≥ 1 s: met'
>>> render("{{put.ours ± 30 | <= 1}}, {{put.ours ± 10 | <= 1}}")
'1.23 s | ≤ 1 s: inconclusive, 1.23 s | ≤ 1 s: **missed**'
>>> render("{{get.ours / put.plain | <= 2}}")
'not measured | ≤ 2'
>>> render("{{put.peer or failed}}, {{get.peer or failed}}")
'failed, not measured'
>>> choice = "{{if ID}}\\nyes\\n{{else}}\\nno\\n{{end}}\\n"
>>> [render(choice.replace("ID", name)).strip() for name in ("put.ours", "get.ours")]
['yes', 'no']
"""

import math
import operator
import re

PLACEHOLDER = re.compile(r"\{\{(.*?)\}\}")
CONDITIONAL = re.compile(r"\{\{if (\S+)\}\}\n(.*?)\{\{else\}\}\n(.*?)\{\{end\}\}\n", re.DOTALL)
ID = re.compile(r"[a-z][\w-]*(?:\.[\w-]+)+")
COMPARISONS = {"<=": ("≤", operator.le), ">=": ("≥", operator.ge)}
ABSENT = "not measured"


def format_number(value):
    """Rounds to three significant digits. Whole numbers and those from 100 on get no decimals.

    >>> [format_number(it) for it in (0, 8, 0.06123, 0.9996, 93.99, 20634.4)]
    ['0', '8', '0.0612', '1.00', '94.0', '20,634']
    """
    if value == int(value):
        return f"{value:,.0f}"
    magnitude = math.floor(math.log10(abs(float(f"{value:.3g}"))))
    return f"{value:,.{max(0, 2 - magnitude)}f}"


def format_roughly(value):
    """Rounds to two significant digits, which is all that a noise of about 10 % allows.

    >>> [format_roughly(number) for number in (6.34, 6.98, 9.96, 16.9, 160, 1319)]
    ['6.3', '7.0', '10', '17', '160', '1,300']
    """
    rounded = float(f"{value:.2g}")
    if value < 10 and value == int(value):
        # This is a count.
        return str(int(value))
    return f"{rounded:,.{max(0, 1 - math.floor(math.log10(rounded)))}f}"


def describe_sources(figures):
    """Returns a sentence that names each commit and machine of `figures`, with the last date."""
    dates = {}
    for figure in sorted(figures, key=lambda it: (it["date"], it["commit"], it["machine"])):
        dates[figure["commit"], figure["machine"]] = figure["date"]
    sources = [
        f"commit {commit} on {machine} ({date})" for (commit, machine), date in dates.items()
    ]
    return f"Measured at {'; '.join(sources)}." if sources else "Not measured yet."


class Renderer:
    """Marks each value with † if one of its figures is from before the date `release_began`.

    >>> figures = {"put.ours": {"value": 2, "unit": "s", "date": "2026-01-02"}}
    >>> [Renderer(figures, day).render("{{put.ours}}") for day in ("2026-01-02", "2026-01-03")]
    ['2 s', '2 s†']
    """

    def __init__(self, figures, release_began="", format_value=format_number):
        self.figures = figures
        self.release_began = release_began
        self.format_value = format_value
        # The ids that templates have named, and the comparisons by their result.
        self.ids = set()
        self.met = []
        self.missed = []
        self.inconclusive = []
        self.since_source = []

    def render(self, template):
        template = CONDITIONAL.sub(self.select_branch, template)
        return PLACEHOLDER.sub(lambda match: self.expand(match[1]), template)

    def select_branch(self, conditional):
        name, if_measured, if_absent = conditional.groups()
        return if_measured if name in self.figures else if_absent

    def expand(self, text):
        if text == "source":
            figures, self.since_source = self.since_source, []
            return describe_sources(figures)
        if " | " in text:
            return self.compare(*text.split(" | "))
        expression, _, fallback = text.partition(" or ")
        siblings = expression.rpartition(".")[0] + "."
        has_siblings = any(name.startswith(siblings) for name in self.figures)
        return self.show(expression) or (fallback if fallback and has_siblings else ABSENT)

    def compare(self, expression, target):
        expression, _, noise = expression.partition(" ± ")
        comparison, limit_expression = target.split(" ", 1)
        sign, is_met = COMPARISONS[comparison]
        value = self.evaluate(expression)
        limit = self.evaluate(limit_expression)
        shown = self.show(expression) or ABSENT
        if limit is None:
            return f"{shown} | {ABSENT}"
        target = f"{sign} {float(f'{limit:.3g}'):,g} {self.unit(expression)}".strip()
        if value is None:
            return f"{shown} | {target}"
        percent = self.evaluate(noise) if noise else None
        if percent is not None and abs(value - limit) <= value * percent / 100:
            self.inconclusive.append(expression)
            return f"{shown} | {target}: inconclusive"
        if is_met(value, limit):
            self.met.append(expression)
            return f"{shown} | {target}: met"
        self.missed.append(f"{expression} is {shown}, target {target}")
        return f"{shown} | {target}: **missed**"

    def show(self, expression):
        """Returns the value with its unit, or None if a figure is absent."""
        value = self.evaluate(expression)
        if value is None:
            return None
        dates = [self.figures[name]["date"] for name in ID.findall(expression)]
        mark = "†" if min(dates) < self.release_began else ""
        return f"{self.format_value(value)} {self.unit(expression)}".strip() + mark

    def unit(self, expression):
        first = self.figures.get(ID.search(expression)[0], {})
        return "" if "/" in expression else first.get("unit", "")

    def evaluate(self, expression):
        ids = ID.findall(expression)
        self.ids.update(ids)
        if not all(name in self.figures for name in ids):
            return None
        self.since_source += [self.figures[name] for name in ids]
        arithmetic = ID.sub(lambda name: repr(float(self.figures[name[0]]["value"])), expression)
        return eval(arithmetic, {"__builtins__": {"min": min, "max": max}})
