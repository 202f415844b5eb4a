"""Fails if more than two sibling modules of a crate import each other in a circle.

A module's submodules count as that module, and a name that a parent re-exports counts as a name of
the module that defines it. Tests and comments are ignored. Method calls are not imports.
A module `migrations` is ignored too: it converts into the live types, whose attributes name it.

`make lint` runs this from the root of the repository. Arguments such as `tables` select crates.
"""

import re
import sys
from collections import defaultdict
from pathlib import Path

CIRCLE_MAX = 2
COMMENT_OR_LITERAL = re.compile(
    r"""//[^\n]*|/\*.*?\*/|\bb?r(#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])'""", re.DOTALL
)
# These two rely on rustfmt, which indents a closing brace like the start of its item.
TEST_ITEM = re.compile(r"^( *)#\[cfg\(test\)\].*?(?:;$|\{$.*?^\1\})", re.DOTALL | re.MULTILINE)
MODULE = re.compile(r"^( *)(?:pub\S* )?mod (\w+)(?:;| \{$(.*?)^\1\})", re.DOTALL | re.MULTILINE)
USE = re.compile(r"\buse\s+([^;]+);")
INNERMOST_GROUP = re.compile(r"([\w:]*)\{([^{}]*)\}")
INLINE_PATH = re.compile(r"\w+(?:::\w+)+")
DEFINITION = re.compile(r"^pub\S* (?:(?:const|unsafe) (?=fn))?\w+ (\w+)", re.MULTILINE)


def read_code(file):
    return TEST_ITEM.sub("", COMMENT_OR_LITERAL.sub("", file.read_text("utf-8")))


def expand_group(group):
    """Turns a match of `a::{b, c}` into `a::b,a::c`."""
    return ",".join(group[1] + item.strip() for item in group[2].split(",") if item.strip())


def imports(code):
    """Yields each name that a `use` binds, with its path."""
    for tree in USE.findall(code):
        while INNERMOST_GROUP.search(tree):
            tree = INNERMOST_GROUP.sub(expand_group, tree)
        for item in tree.split(","):
            target, _, alias = item.partition(" as ")
            path = [segment for segment in target.split("::") if segment != "self"]
            yield alias or path[-1], path


class Module:
    def __init__(self, directory, code, ancestors):
        self.directory = directory
        self.lineage = [*ancestors, self]
        self.children = {}
        for _, name, body in MODULE.findall(code):
            child_code = body or read_code(directory / f"{name}.rs")
            self.children[name] = Module(directory / name, child_code, self.lineage)
        self.code = MODULE.sub("", code)
        self.imports = list(imports(self.code))

    def descendants(self):
        yield self
        for child in self.children.values():
            yield from child.descendants()

    def paths(self):
        yield from (path for _, path in self.imports)
        yield from (path.split("::") for path in INLINE_PATH.findall(USE.sub("", self.code)))

    def resolve(self, path, importer):
        """Returns the first module on `path` that does not contain `importer`, if there is one."""
        if self not in importer.lineage:
            return self
        if not path:
            return None
        first, *rest = path
        if first in ("crate", "super"):
            return self.lineage[0 if first == "crate" else -2].resolve(rest, importer)
        if first in self.children:
            return self.children[first].resolve(rest, importer)
        for name, target in self.imports:
            # Follow an import of this name, except one such as `use a::a`, which would recurse
            # forever.
            if name == first != target[0]:
                return self.resolve(target + rest, importer)
            child = self.children.get(target[0])
            if name == "*" and child and first in DEFINITION.findall(child.code):
                return child.resolve(path, importer)
        return None


def sibling_imports(crate):
    """Returns the names that each module takes from each of its siblings."""
    graph = defaultdict(lambda: defaultdict(set))
    for module in crate.descendants():
        for path in module.paths():
            target = module.resolve(path, module)
            if target and module not in target.lineage and target.directory.name != "migrations":
                # The import counts for `module` or its ancestor, whichever is a sibling of
                # `target`.
                sibling = module.lineage[len(target.lineage) - 1]
                graph[sibling.directory][target.directory].add(path[-1])
    return graph


def reachable(graph, start):
    found = set()
    frontier = {start}
    while frontier:
        found |= frontier
        frontier = {target for source in frontier for target in graph.get(source, ())} - found
    return found


def describe_circles(graph):
    reach = {module: reachable(graph, module) for module in graph}
    components = {
        tuple(sorted(other for other in reach[module] if module in reach.get(other, ())))
        for module in graph
    }
    for circle in sorted(component for component in components if len(component) > CIRCLE_MAX):
        yield f"{circle[0].parent}: {len(circle)} modules import each other in a circle:"
        for source in circle:
            for target, names in sorted(graph[source].items()):
                if target in circle:
                    yield f"  {source.name} -> {target.name}: {', '.join(sorted(names))}"


def main():
    names = sys.argv[1:] or ["*"]
    roots = [root for name in names for root in Path("src").glob(f"*/{name}/lib.rs")]
    crates = [Module(root.parent, read_code(root), []) for root in sorted(roots)]
    lines = [line for crate in crates for line in describe_circles(sibling_imports(crate))]
    if lines:
        sys.exit("\n".join([*lines, "Move what these modules share into a module below them."]))


if __name__ == "__main__":
    main()
