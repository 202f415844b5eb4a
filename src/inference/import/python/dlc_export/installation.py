"""`python -m dlc_export.installation PYTHONPATH` writes installation.json.

That file says what this Python must be able to read in the exporter's sandbox: see
import/export/confinement.rs. This module runs outside the sandbox, and never sees a checkpoint.
"""

import json
import os
import site
import sys
from contextlib import suppress
from importlib import metadata, util
from pathlib import Path

# The only variables of the user that the exporter gets.
VARIABLES = (
    "GLIBC_TUNABLES",
    "KMP_DUPLICATE_LIB_OK",
    "LANG",
    "LC_ALL",
    "LC_CTYPE",
    "LD_LIBRARY_PATH",
    "LD_PRELOAD",
    "MKL_NUM_THREADS",
    "MKL_THREADING_LAYER",
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "PYTHONHOME",
    "PYTHONUTF8",
)


def find_search_path(python_path):
    """Returns `sys.path` as it would be with this `PYTHONPATH`, without the working directory."""
    entries = [] if sys.flags.ignore_environment else python_path.split(os.pathsep)
    entries = [entry for entry in [*entries, *sys.path] if os.path.isabs(entry)]
    return [
        entry for entry in entries if os.path.exists(entry) and not os.path.samefile(entry, ".")
    ]


def find_environment(search_path):
    names = [name for name in VARIABLES if name in os.environ]
    if sys.flags.ignore_environment:
        names = [name for name in names if not name.startswith("PYTHON")]
    environment = {name: os.environ[name] for name in names}
    # Pass on the whole search path, because some of its entries come from environment variables
    # that the exporter does not get. PYTHONPATH cannot express an entry that contains its
    # separator.
    entries = [entry for entry in search_path if os.pathsep not in entry]
    environment["PYTHONPATH"] = os.pathsep.join(entries)
    # The exporter has another home directory.
    if site.ENABLE_USER_SITE:
        environment["PYTHONUSERBASE"] = site.getuserbase()
    else:
        environment["PYTHONNOUSERSITE"] = "1"
    return environment


def find_interpreter_files():
    """Returns the interpreter, its pyvenv.cfg, and the library directories of its prefixes.

    A prefix can be the home directory, so only its libraries count.
    """
    directory = Path(sys.executable).parent
    files = [sys.executable, directory / "pyvenv.cfg", directory.parent / "pyvenv.cfg"]
    for prefix in {sys.prefix, sys.exec_prefix, sys.base_prefix, sys.base_exec_prefix}:
        files += [Path(prefix, "lib"), Path(prefix, "lib64")]
    return files


def find_linked_packages(directory):
    """Returns where the links to modules and packages in a directory of the search path lead."""
    # Outside these two directories, as in a project, a link may lead to the user's data, so only
    # links to importable targets count there.
    has_only_packages = directory.name in ("site-packages", "dist-packages")
    targets = []
    for entry in directory.iterdir():
        # Another user's directory cannot be inspected.
        with suppress(OSError):
            if entry.suffix == ".dist-info" and (entry / "METADATA").is_symlink():
                # Spack, Nix and uv can link each file of a package into the environment.
                targets.append((entry / "METADATA").resolve().parent.parent)
            elif entry.is_symlink() and (has_only_packages or is_importable(entry.resolve())):
                targets.append(entry.resolve())
    return targets


def is_importable(path):
    return path.suffix in (".py", ".so", ".pth", ".dist-info") or (path / "__init__.py").exists()


def find_editable_packages(search_path):
    """Returns the packages that an import hook finds, as after `pip install --editable`."""
    locations = []
    for distribution in metadata.distributions(path=search_path):
        # Skip a broken package, because the exporter may not need it.
        with suppress(Exception):
            origin = json.loads(distribution.read_text("direct_url.json") or "{}")
            if not origin.get("dir_info", {}).get("editable"):
                continue
            names = distribution.read_text("top_level.txt") or distribution.metadata["Name"]
            for spec in filter(None, map(util.find_spec, names.replace("-", "_").split())):
                locations += spec.submodule_search_locations or [spec.origin]
    return locations


def find_library_directories():
    directories = os.environ.get("LD_LIBRARY_PATH", "").split(os.pathsep)
    for mapping in Path("/proc/self/maps").read_text(errors="replace").splitlines():
        path = mapping.split(maxsplit=5)[-1]
        if ".so" in path:
            directories.append(os.path.dirname(path))
    return directories


def to_list(paths):
    return sorted({str(path) for path in paths if path})


def main():
    search_path = find_search_path(sys.argv[1])
    readable = [*search_path, *find_interpreter_files(), *find_editable_packages(search_path)]
    for entry in search_path:
        # An entry can be a zip file.
        with suppress(OSError):
            readable += find_linked_packages(Path(entry))
    report = {
        "program": sys.executable,
        "environment": find_environment(search_path),
        "readable": to_list(readable),
        "library_directories": to_list(find_library_directories()),
    }
    Path("installation.json").write_text(json.dumps(report))


if __name__ == "__main__":
    main()
