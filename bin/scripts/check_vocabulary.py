"""Fails if an identifier or a file name uses a nonstandard word for a standard concept.

`make lint` runs this from the root of the repository. It reads Rust and JavaScript sources, and
ignores their comments and strings.
"""

import re
import subprocess
import sys
from pathlib import Path

# Each word, and the standard term to use instead.
BANNED = {
    "door": "endpoint, listener",
    "figures": "metrics, measurements",
    "lane": "compute thread",
    "lanes": "compute threads",
    "lesson": "training request",
    "look": "run, lookup",
    "news": "progress, event, update",
    "planted": "failpoint",
    "risky": "sandboxed",
    "said": "output, metadata",
    "stranger": "unauthenticated, untrusted",
    "strangers": "unauthenticated, untrusted",
    "taught": "trained, probe",
    "teach": "train",
    "wish": "option, action",
    "wishes": "options",
}
# These words have a legitimate meaning elsewhere, but not in the code that handles models.
BANNED_NEAR_MODELS = {
    "features": "embedding",
    "network": "model",
    "networks": "models",
}
MODEL_CODE = (
    "src/client/",
    "src/daemon/worker/",
    "src/image/",
    "src/import/",
    "src/inference/",
    "src/model/",
    "src/predictor/",
)
# Names from the standard library.
ALLOWED = {"NetworkDown", "NetworkUnreachable"}

COMMENT = r"//[^\n]*|/\*.*?\*/"
STRING = r'"(?:\\.|[^"\\])*"'
IDENTIFIER = r"(?P<identifier>[A-Za-z_]\w*)"
TOKENS = {
    ".rs": [COMMENT, r'b?r(#*)".*?"\1', STRING, r"'(?:\\.[^']*|[^'])'", IDENTIFIER],
    ".js": [COMMENT, STRING, r"'(?:\\.|[^'\\\n])*'", r"`(?:\\.|[^`\\])*`", IDENTIFIER],
}


def identifiers(path):
    """Yields the line number and the text of each identifier in a source file."""
    source = path.read_text()
    for token in re.finditer("|".join(TOKENS[path.suffix]), source, re.DOTALL):
        if token["identifier"]:
            yield source.count("\n", 0, token.start()) + 1, token["identifier"]


def words(name):
    """Splits a name in snake, camel or upper case into lower-case words."""
    return [word.lower() for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name)]


def violations(path):
    """Yields a message for each banned word in the name or the identifiers of a file."""
    banned = dict(BANNED)
    if str(path).startswith(MODEL_CODE):
        banned.update(BANNED_NEAR_MODELS)
    for line, name in [(1, path.name), *identifiers(path)]:
        if name == "it":
            yield f"{path}:{line}: name `it` after what it holds"
        for word in words(name):
            if word in banned and name not in ALLOWED:
                yield f'{path}:{line}: `{name}` contains "{word}": use {banned[word]}'


def main():
    listing = subprocess.check_output(["git", "ls-files", "*.rs", "*.js"], text=True)
    messages = [message for name in listing.splitlines() for message in violations(Path(name))]
    if messages:
        sys.exit("\n".join(messages))


if __name__ == "__main__":
    main()
