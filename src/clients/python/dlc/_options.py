"""The options of a job, and their translation into arguments of `dlc infer`."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any, Literal, Mapping, Sequence, TypedDict

from . import _strict_schema
from ._errors import InvalidInputError

Task = Literal[
    "classification",
    "multi-label",
    "embedding",
    "detection",
    "segmentation",
    "matting",
    "depth",
    "raw",
]


class RowOptions(TypedDict, total=False):
    """The keyword arguments that decide what the rows hold. `dlc help infer` describes them."""

    task: Task
    # Zero-shot labels in place of the model's own: a list, or whatever `--labels` takes.
    labels: str | Path | Sequence[str]
    output: str | Sequence[str]
    top: int
    threshold: float
    embeddings: bool
    normalize: bool
    # Never decode a large JPEG at a reduced scale, not even with `precision="half"`.
    full_decode: bool
    # "half" allows 16 bits where they are faster, and where a sample of the rows agrees.
    precision: Literal["full", "half"]
    # Keep only the boxes of these classes.
    classes: str | Sequence[str]
    # Run a detector on tiles with this side in pixels, which overlap by this fraction of a side.
    tile: int
    overlap: float
    # A classifier or an embedding model to run on each box of a detector.
    each_box: str | os.PathLike[str]
    # Up to eight further models, each of which adds a struct column with the name of its key.
    also: Mapping[str, str | os.PathLike[str]]
    # Add the struct column `metadata`: each image's size, format, SHA-256, capture time and GPS
    # position.
    metadata: bool


class Options(RowOptions, total=False):
    """The keyword arguments of `infer` and `Cluster.submit`."""

    # The column of a table that has the images or their addresses, if several could.
    column: str
    # Columns of a table, or members of tar shards, to copy into the rows.
    keep: str | Sequence[str]
    # The model that has computed a table of embeddings, if pandas or DuckDB has dropped its record.
    table_model: str | os.PathLike[str]
    # Without a cluster: prefixes of URLs that a list may name, even at a private address.
    share: str | Sequence[str]
    # With a directory as `out`: remove the results of vanished inputs, in this call only.
    prune: bool
    # With a directory as `out`: only add rows, in this and all later calls. It excludes `prune`.
    append: bool
    # With a directory as `out`: continue it although its "model" or "dataset" has changed.
    allow_change: str | Sequence[str]
    # Try the job on only the first `limit` inputs. `out` cannot be a directory then.
    limit: int
    batch_size: int
    # On a cluster: the job's rate relative to the other jobs.
    weight: int
    # Without a cluster: "auto", "cpu", "cuda", "cuda:N" or "webgpu".
    device: str
    # Also print the model's settings and the bottleneck.
    verbose: bool

    # Ask an OpenAI-compatible server about each image: its URL, or on a cluster its name. The model
    # is then the name that the server knows, and the key comes from `$DLC_ENDPOINT_KEY`.
    endpoint: str
    prompt: str
    # A file with the prompt, instead of `prompt`.
    prompt_file: str | os.PathLike[str]
    system: str
    # What an answer must look like: a Pydantic class, a JSON Schema, or the path of such a schema.
    # Its fields become columns. Without it, the column is `text`.
    schema: type | Mapping[str, Any] | str | os.PathLike[str]
    max_tokens: int
    # Each image is shrunk until no side has more pixels.
    max_side: int
    # Further fields of each request, such as `{"temperature": 0}`.
    request: Mapping[str, Any]
    # Without a cluster: the maximum number of requests in flight.
    endpoint_requests: int


def check_names(options: Mapping[str, Any], kind: type) -> None:
    """Raises `TypeError` for an option that `kind` (`Options` or `RowOptions`) does not have."""
    for name in options.keys() - kind.__annotations__.keys():
        known = ", ".join(kind.__annotations__)
        raise TypeError(f"unknown option {name!r}: the options are {known}")


def model_argument(model: Any) -> str:
    """Returns the MODEL argument of the command line.

    The caller must keep `model` alive, because a `dlc.Model` deletes its files when it is freed.
    """
    if not isinstance(model, (str, os.PathLike)):
        raise TypeError(
            f"the model is a {type(model).__name__}, but must be a name, a path or a `dlc.Model`: "
            "wrap a module with `dlc.Model.from_torch(module, preprocess)`"
        )
    return str(os.path.expanduser(model))


def to_arguments(options: Mapping[str, Any], scratch: Path) -> list[str]:
    """Returns the arguments that follow MODEL and DATASET. It may write a file into `scratch`."""
    arguments = []
    for name, value in options.items():
        if value is None or value is False:
            continue
        flag = "--" + name.replace("_", "-")
        if name == "also":
            arguments += _also_arguments(value)
        elif value is True:
            arguments.append(flag)
        elif name == "each_box":
            arguments.append(f"{flag}={model_argument(value)}")
        elif name == "table_model":
            arguments.append(f"--model={model_argument(value)}")
        elif name == "labels":
            arguments.append(f"--labels={_labels_argument(value, scratch)}")
        elif name == "prompt_file":
            arguments += path_arguments(**{"prompt-file": value})
        elif name == "schema":
            arguments.append(f"--schema={_schema_argument(value, scratch)}")
        elif name == "request" and not isinstance(value, str):
            arguments.append(f"--request={json.dumps(dict(value))}")
        elif name in ("output", "classes", "keep", "share", "allow_change"):
            arguments += [f"{flag}={item}" for item in as_list(value)]
        else:
            arguments.append(f"{flag}={value}")
    return arguments


def path_arguments(**paths: str | os.PathLike[str] | None) -> list[str]:
    """Returns `--NAME=PATH` for each of the `paths` that is given."""
    given = {name: path for name, path in paths.items() if path is not None}
    return [f"--{name}={os.path.expanduser(path)}" for name, path in given.items()]


def as_list(names: Any) -> list[str]:
    """Converts one name, several names or `None` to a list."""
    return [names] if isinstance(names, str) else list(names or [])


def _also_arguments(models: Any) -> list[str]:
    if not isinstance(models, Mapping):
        raise TypeError('`also` takes a model for each column, such as `also={"nsfw": model}`')
    arguments = []
    for column, model in models.items():
        # The command splits `--also=COLUMN=MODEL` at the first "=" of its value.
        if not isinstance(column, str) or "=" in column:
            raise InvalidInputError(f"`also` cannot name a column {column!r}: use a plain word")
        arguments.append(f"--also={column}={model_argument(model)}")
    return arguments


def _schema_argument(schema: Any, scratch: Path) -> str:
    """Returns the value of `--schema`, which is always a file."""
    if isinstance(schema, (str, os.PathLike)):
        return str(os.path.expanduser(schema))
    if hasattr(schema, "model_json_schema"):
        schema = _strict_schema.of_class(schema)
    if not isinstance(schema, Mapping):
        raise TypeError("`schema` takes a Pydantic class, a JSON Schema as a dictionary, or a path")
    file = scratch / "schema.json"
    file.write_text(json.dumps(dict(schema), ensure_ascii=False), encoding="utf-8")
    return str(file)


def _labels_argument(labels: Any, scratch: Path) -> str:
    """Returns the value of `--labels`.

    A list goes through a file, because its labels may contain commas.
    """
    if isinstance(labels, (str, Path)):
        return os.path.expanduser(labels)
    labels = list(labels)
    for label in labels:
        if not isinstance(label, str) or "\n" in label or not label.strip():
            raise InvalidInputError(f"the label {label!r} is not one line of text: rename it")
    file = scratch / "list-of-labels.txt"
    file.write_text("".join(f"{label}\n" for label in labels), encoding="utf-8")
    return str(file)
