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
    # The cache is refused if other users can write it, so the umask must not allow that.
    os.umask(os.umask(0) | 0o022)
    for name in parser.parse_args().names:
        try:
            print(cache.provide(COMPONENTS[name]))
        except (FetchError, OSError) as error:
            sys.exit(f"cannot fetch {name}: {error}")
        except KeyboardInterrupt:
            sys.exit(130)


if __name__ == "__main__":
    main()
