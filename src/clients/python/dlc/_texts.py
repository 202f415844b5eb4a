"""Embeds texts, so that they can be compared with the embeddings of images."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Iterable, overload

from . import _command, _temporary
from ._options import model_argument

if TYPE_CHECKING:
    import pyarrow as pa

    from ._cluster import PathLike


@overload
def embed_text(  # type: ignore[overload-overlap]
    model_or_table: PathLike | pa.Table, texts: str, *, progress: bool | None = None
) -> list[float]: ...


@overload
def embed_text(
    model_or_table: PathLike | pa.Table, texts: Iterable[str], *, progress: bool | None = None
) -> list[list[float]]: ...


def embed_text(
    model_or_table: PathLike | pa.Table, texts: str | Iterable[str], *, progress: bool | None = None
) -> list[float] | list[list[float]]:
    """Returns the embedding of each text, from the text tower of a CLIP or SigLIP model.

    This needs no cluster. The texts get no prompt, and a long text is truncated.

    Args:
        model_or_table: OWNER/NAME on Hugging Face, or a `save_pretrained` directory. Or a table
            that such a model has computed: a Parquet file, a directory of parts, or the result of
            `infer`. The model that the table records then embeds the texts. If you concatenate
            tables, Arrow keeps only the record of the first.
        texts: A list of texts, or one text.
        progress: As for `infer`.

    Returns:
        A list with one vector of length 1 per text. For one text, its vector.

    Raises:
        InvalidInputError: The model has no text tower or has changed, or the table mixes models or
            records none.
        NotFoundError, UnavailableError: The model cannot be downloaded.
    """
    listed = [texts] if isinstance(texts, str) else list(texts)
    for text in listed:
        if not isinstance(text, str):
            raise TypeError(f"a text is a {type(text).__name__}, but must be a str")
    with _temporary.directory() as scratch:
        model = _name(model_or_table, Path(scratch))
        path = Path(scratch, "texts.json")
        path.write_text(json.dumps(listed, ensure_ascii=False), "utf-8")
        with path.open("rb") as stdin:
            arguments = ["embed-text", "--json-input", "--", model]
            result = _command.run(arguments, progress=progress, stdin=stdin)
    embeddings: list[list[float]] = result["embeddings"]
    return embeddings[0] if isinstance(texts, str) else embeddings


def _name(model_or_table: PathLike | pa.Table, scratch: Path) -> str:
    """Returns the argument MODEL|TABLE. A table in memory becomes a file with its metadata."""
    import pyarrow.parquet

    if not isinstance(model_or_table, pyarrow.Table):
        return model_argument(model_or_table)
    path = scratch / "table.parquet"
    pyarrow.parquet.write_table(model_or_table.slice(0, 1), path)
    return str(path)
