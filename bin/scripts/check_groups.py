"""Fails if a crate depends on a crate of a later group. `src/README.md` describes the groups.

It reads the output of `cargo metadata --no-deps`. The dependencies of tests are exempt.
`make lint` runs this from the root of the repository.
"""

import json
import sys
from pathlib import Path

GROUPS = ["base", "data", "inference", "cluster", "clients"]


def group_of(directory, root):
    """Returns the group of the crate in `directory`, or `None` if that is not below `src/`."""
    parts = Path(directory).relative_to(root).parts
    return parts[1] if parts[:1] == ("src",) else None


def violations(metadata):
    root = Path(metadata["workspace_root"])
    for directory in sorted((root / "src").iterdir()):
        if directory.is_dir() and directory.name not in GROUPS:
            yield f"src/{directory.name} is not one of the groups"
    for package in metadata["packages"]:
        group = group_of(Path(package["manifest_path"]).parent, root)
        if group not in GROUPS:
            continue
        allowed = GROUPS[: GROUPS.index(group) + 1]
        for dependency in package["dependencies"]:
            # Only the crates of this workspace have a path.
            if "path" not in dependency or dependency["kind"] == "dev":
                continue
            other = group_of(dependency["path"], root)
            if other not in allowed:
                place = other or "tests"
                yield f"{package['name']} in {group} depends on {dependency['name']} in {place}"


def main():
    lines = list(violations(json.load(sys.stdin)))
    if lines:
        order = ", ".join(GROUPS)
        sys.exit("\n".join([*lines, f"A group may use only the groups before it: {order}."]))


if __name__ == "__main__":
    main()
