"""The commands `dlc` and `dlc-cluster`, which replace this process with the bundled program."""

import os
import signal
import sys

from ._programs import DLC, environment


def main() -> None:
    # Python ignores these signals, and the program would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    os.execve(DLC, [DLC, *sys.argv[1:]], environment())


if __name__ == "__main__":
    main()
