"""`python -m dlc.fetch NAME...` installs components if necessary, and prints their directories."""

import argparse
import os
import sys

from . import FetchError, cache, datasets, libraries, models

COMPONENTS = {component.name: component for component in libraries.ALL + models.ALL + datasets.ALL}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m dlc.fetch", description=__doc__)
    known = "one of " + ", ".join(COMPONENTS)
    parser.add_argument("names", nargs="+", choices=list(COMPONENTS), metavar="NAME", help=known)
    only_progress = "print an error to standard output, so that standard error has only progress"
    parser.add_argument("--errors-to-stdout", action="store_true", help=only_progress)
    arguments = parser.parse_args()
    errors = sys.stdout if arguments.errors_to_stdout else sys.stderr
    # The cache is refused if other users can write it, so the umask must not allow that.
    os.umask(os.umask(0) | 0o022)
    for name in arguments.names:
        try:
            print(cache.provide(COMPONENTS[name]))
        except (FetchError, OSError) as error:
            print(f"cannot fetch {name}: {error}", file=errors)
            sys.exit(1)
        except KeyboardInterrupt:
            sys.exit(130)


if __name__ == "__main__":
    main()
