"""Downloads the native libraries and the pretrained models into the user's cache.

`make` runs this package, and so does a node of the wheel when it first needs one of them. It uses
only the standard library and pip, and runs on Python 3.8.

| module | purpose |
|---|---|
| `__main__` | the command line |
| `cache` | installs a component once, and verifies it on each use |
| `download` | gets wheels through pip, and files from the Hugging Face hub |
| `libraries` | libtorch, ONNX Runtime, libjpeg-turbo and the GPU libraries |
| `models` | the pretrained weights of the built-in models |
"""

import sys


class FetchError(Exception):
    """A component cannot be installed. The message is one line that says why, and what to do."""


def report(text: str) -> None:
    """Tells the user about progress. A node passes these lines on to its client."""
    print(text, file=sys.stderr, flush=True)
