"""Resolves paths and `file:` URIs to local files, and redacts secrets in addresses."""

from __future__ import annotations

import os
import re
from pathlib import Path
from urllib.parse import unquote

from ._errors import InvalidInputError

# Spark and Daft list local files this way. Hadoop writes only one slash.
_FILE_URI = re.compile(r"file:(?://(?P<host>[^/]*))?(?P<path>/.*)", re.IGNORECASE | re.DOTALL)
_ADDRESS = re.compile(r"\s*[\w+.-]+://")
# The scheme of a URL, or what is left of the scheme in a malformed URL.
_SCHEME = re.compile(r"\w+:/+|//+")
# A mark that may begin a URL's parameters, or the `://` of a URL that is percent-encoded.
_PARAMETER_MARK = re.compile(r"[?#;&]|%3a%2f%2f", re.IGNORECASE)
# Matches text that begins like URL parameters, but is the harmless end of a path, as in `R&D/a.jpg`
# and in the key `shard.parquet#12`.
_END_OF_PATH = re.compile(r"#[\d.]+|[?#;&][^=]*\.(?:jpe?g|png|webp|gif|bmp|tiff?)", re.IGNORECASE)


def local_file(text: str) -> Path:
    """Returns the absolute path of the regular file that a path or a `file:` URI names.

    Raises:
        InvalidInputError: There is no such file on this machine.
    """
    if not text:
        raise InvalidInputError("the path is empty")
    if "\0" in text:
        raise InvalidInputError("the path has a NUL byte")
    try:
        file = Path(_to_path(text)).absolute()
        if file.is_file():
            return file
    except UnicodeError:
        raise InvalidInputError("the path has a character that no file name can have") from None
    except OSError as error:
        raise InvalidInputError(f"cannot read {redact(text)}: {error.strerror}") from None
    # Reading a pipe or a device could take forever.
    if os.path.exists(file):
        raise InvalidInputError(f"{redact(str(file))} is not a regular file")
    raise InvalidInputError(f"this machine cannot find the file {redact(str(file))}")


def _to_path(text: str) -> str:
    uri = _FILE_URI.fullmatch(text)
    if not uri and _ADDRESS.match(text):
        raise InvalidInputError("only local files are read here: download the image first")
    if not uri:
        return os.path.expanduser(text)
    if (uri["host"] or "localhost").lower() != "localhost":
        raise InvalidInputError("the URI names another machine: write file:///PATH")
    # Python and Spark escape the characters of a URI, and Daft does not.
    written = uri["path"]
    unescaped = unquote(written, errors="surrogateescape")
    if unescaped == written or not os.path.exists(unescaped):
        return written
    if os.path.exists(written):
        raise InvalidInputError(
            "the URI names two files, with and without its escapes: pass a plain path"
        )
    return unescaped


def redact(entry: str) -> str:
    """Returns a path or an address without anything that could be a password or a parameter.

    The entry need not be a valid URL. If a part might be a secret, that part is removed.
    """
    start = _SCHEME.match(entry)
    scheme = start[0] if start else ""
    mark = _PARAMETER_MARK.search(entry)
    if mark and not scheme and _END_OF_PATH.fullmatch(entry, mark.start()):
        mark = None
    shown = f"{entry[: mark.end()]}..." if mark else entry
    user, _, _ = entry.rpartition("@")
    if ":" not in user and "//" not in user:
        return shown
    # Either a password contains a character such as `?`, or a parameter contains the `@`. Any part
    # of the address could then be secret.
    if mark and mark.start() < len(user):
        return f"{scheme}..."
    return f"{scheme}...{shown[len(user) :]}"


def redact_words(text: str) -> str:
    """Applies `redact` to the addresses in a sentence, or to a text that is one address."""
    words = text.split()
    # An address may contain spaces.
    if words and "/" in words[0]:
        return redact(text.strip())
    return " ".join(redact(word) if re.search("[/@=]", word) else word for word in words)
