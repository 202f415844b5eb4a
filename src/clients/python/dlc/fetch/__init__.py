"""Downloads all pinned files (libraries, weights and datasets) into the user's cache.

`make` runs this package, and a node that pip has installed runs it when it needs a file. It uses
only the standard library and pip, and runs on Python 3.8.

| module | purpose |
|---|---|
| `__main__` | the command line |
| `cache` | installs a component once, and verifies it on each use |
| `ownership` | checks that no other user can have written the cache |
| `download` | gets files through pip, npm or HTTP |
| `libraries` | libtorch, ONNX Runtime, libjpeg-turbo and the GPU libraries |
| `models` | the pretrained weights of the built-in models |
| `datasets` | the inputs of the demo and the tests |

The models that users name are not pinned, and need no Python: see src/inference/import/hub.rs.

A *component* is a directory of files that are installed together, such as libtorch or MNIST.
"""

import sys


class FetchError(Exception):
    """A download cannot be installed. The message is one line that says why, and what to do."""


def report(text: str) -> None:
    """Tells the user about progress. A node passes these lines on to its client."""
    print(text, file=sys.stderr, flush=True)
