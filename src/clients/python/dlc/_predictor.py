"""A model as a function on batches, which can travel to the workers of Ray, Daft or Spark.

Those three are called *engines* here. The model travels as a *package*: the single file that `dlc
models pack` writes, and that a subprocess `dlc predict` loads on each worker.
"""

from __future__ import annotations

import base64
import os
import weakref
from pathlib import Path
from typing import TYPE_CHECKING, Any, Iterable, Iterator, Sequence

from . import _command, _subprocess, _temporary
from ._batches import has_named_columns, to_batch
from ._cells import Cell, Unusable, from_daft, locate
from ._companions import append_index, free_names, index_of
from ._errors import InvalidInputError
from ._options import RowOptions, as_list, check_names, model_argument, to_arguments
from ._tables import check_columns, check_image_type, find_column

if TYPE_CHECKING:
    import pyarrow as pa
    from typing_extensions import Unpack

    from ._cluster import PathLike

# A larger batch is sent in several requests.
_REQUEST_IMAGES_MAX = 1_024
_REQUEST_BYTES_MAX = 64 << 20
_DAFT_BATCH_ROWS = 256


class Predictor:
    """Maps a batch of images to a table of rows, here or in a worker of Ray, Daft or Spark.

        predictor = dlc.Predictor("facebook/dinov2-small", column="bytes")
        dataset.map_batches(predictor, batch_format="pyarrow")  # Ray Data
        frame.mapInArrow(predictor.batches, predictor.spark_schema(frame.schema))  # Spark
        frame.select("id", predictor.daft(frame["bytes"]))  # Daft

    It holds the verified model, and can be pickled. A worker needs only this package. Each process
    loads the model once, in a subprocess that uses the cores and the GPUs of the current task, or
    all of them outside an engine.

    Attributes:
        schema: The columns that the predictor computes: `error`, and the task's columns.
    """

    def __init__(
        self,
        model: PathLike,
        column: str | None = None,
        *,
        keep: str | Sequence[str] | None = None,
        progress: bool | None = None,
        **options: Unpack[RowOptions],
    ) -> None:
        """Exports, verifies and tries the model.

        Args:
            model, progress, options: As for `dlc.infer`.
            column: The column with encoded images or local paths, if several could have them.
            keep: The columns to copy into the rows. The default is all but `column`.

        Raises:
            InvalidInputError, NotFoundError: The model or the options cannot be used.
        """
        import pyarrow as pa

        check_names(options, RowOptions)
        self._column = column
        self._keep = None if keep is None else as_list(keep)
        with _temporary.directory() as scratch:
            file = Path(scratch, "package")
            arguments = [model_argument(model), str(file), *to_arguments(options, Path(scratch))]
            packed = _command.run(["models", "pack", *arguments], progress=progress)
            # Ray shares such a buffer between the tasks of a machine, instead of copying it.
            self._package = pa.py_buffer(file.read_bytes())
        self._digest: str = packed["digest"]
        self.schema: pa.Schema = pa.ipc.open_stream(base64.b64decode(packed["schema"])).schema
        # Unpickled copies skip `__init__` and do not unload the model, because an engine drops a
        # copy after each task.
        weakref.finalize(self, _subprocess.release, self._digest)

    def __repr__(self) -> str:
        return f"<dlc.Predictor of {', '.join(self.schema.names)}>"

    def __call__(self, batch: Any) -> pa.Table:
        """Returns one row per image, in order: the columns of `keep`, then the columns of `schema`.

        `batch` is a list or a table, as `dlc.infer` takes them, but has no URLs. A cell that
        cannot be used gets an `error`, and does not affect the other rows. A kept column whose name
        is taken gets the prefix `input_`.

        Raises:
            InvalidInputError: The batch lacks a column, or its type cannot hold images.
            DlcError: This machine cannot run the model.
        """
        import pyarrow as pa

        if isinstance(batch, (str, os.PathLike)):
            raise InvalidInputError("a predictor takes a batch: put the path into a list")
        # By default all columns are kept, so `to_batch` must convert all of them.
        names = map(str, batch) if has_named_columns(batch) else []
        keep = list(names) if self._keep is None else self._keep
        inputs = to_batch(batch, column=self._column, keep=keep)
        table = inputs.table
        if table.num_columns == 0:
            return self.schema.empty_table()
        column = self._find_column(table.schema)
        check_image_type(column, table[column])
        kept = table.select(self._kept_names(table.column_names, column))
        inputs.check_kept(kept.column_names, column)
        kept = kept.rename_columns(free_names(kept.column_names, self.schema.names))
        index = index_of(batch)
        rows = self._predict(inputs.cells(column), column)
        schema = pa.schema([*kept.schema, *self.schema])
        rows = pa.Table.from_arrays(kept.columns + rows.columns, schema=schema)
        return rows if index is None else append_index(rows, index)

    def close(self) -> None:
        """Frees the model's memory in this process. The next call loads it again.

        That also happens when this object is deleted, and after ten idle minutes.
        """
        _subprocess.release(self._digest)

    def batches(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Yields the rows of each batch, for Spark's `mapInArrow`. Embeddings are plain lists."""
        for batch in batches:
            rows = self(batch)
            yield from rows.cast(_without_fixed_lists(rows.schema)).to_batches()

    def spark_schema(self, schema: Any) -> Any:
        """Returns the `StructType` that `batches` gives for a frame with this `schema`."""
        import pyarrow as pa
        from pyspark.sql.pandas.types import from_arrow_schema
        from pyspark.sql.types import StructField, StructType

        column = self._find_column(pa.schema(map(_approximate_field, schema)))
        kept = [schema[name] for name in self._kept_names(schema.names, column)]
        names = free_names((field.name for field in kept), self.schema.names)
        fields = [StructField(new, old.dataType, old.nullable) for new, old in zip(names, kept)]
        return StructType(fields + from_arrow_schema(_without_fixed_lists(self.schema)).fields)

    def daft(self, images: Any) -> Any:
        """Returns the expression that Daft's `select` expands to the columns of `schema`.

        With a name, from `alias` or `with_column`, it is one column of structs instead.
        """
        import daft
        import pyarrow as pa

        # On Ray, Daft sends a function with each task.
        is_on_ray = daft.get_or_infer_runner_type() == "ray"
        fetch = _share_through_ray(self) if is_on_ray else lambda: self

        def predict(series: Any) -> Any:
            # Daft invents a name for the result of an expression.
            name = "image" if series.name().startswith("__") else series.name()
            rows = fetch()._predict(from_daft(series), name)
            columns = [values.combine_chunks() for values in rows.columns]
            return pa.StructArray.from_arrays(columns, fields=list(rows.schema))

        kind = daft.DataType.from_arrow_type(pa.struct(self.schema))
        decorate = daft.func.batch(return_dtype=kind, batch_size=_DAFT_BATCH_ROWS)
        struct = decorate(predict)(daft.col(images) if isinstance(images, str) else images)
        columns = struct.unnest()
        # Make `alias` name the whole struct. Otherwise Daft would give the same name to each
        # unnested column, and keep only the last.
        columns.alias = struct.alias
        return columns

    def _find_column(self, schema: pa.Schema) -> str:
        check_columns(schema.names, as_list(self._column) + (self._keep or schema.names))
        return find_column(schema, self._column)

    def _kept_names(self, names: list[str], column: str) -> list[str]:
        return [name for name in names if name != column] if self._keep is None else self._keep

    def _predict(self, cells: Iterable[Cell], column: str) -> pa.Table:
        import pyarrow as pa

        batches = []
        for message in _requests(cells, column):
            response = _subprocess.request(self._digest, self._package, message)
            batches.append(pa.ipc.open_stream(response).read_next_batch())
        return pa.Table.from_batches(batches) if batches else self.schema.empty_table()


def _requests(cells: Iterable[Cell], column: str) -> Iterator[bytes]:
    """Encodes cells as requests to `dlc predict`, each with a limited count and size."""
    letters = bytearray()
    frames: list[bytes] = []
    size = 0
    for cell in cells:
        letter, data = _encode(locate(cell, column))
        letters += letter
        frames += _subprocess.frame(data)
        size += len(data)
        if len(letters) == _REQUEST_IMAGES_MAX or size >= _REQUEST_BYTES_MAX:
            yield b"".join(_subprocess.frame(bytes(letters)) + frames)
            letters.clear()
            frames.clear()
            size = 0
    if letters:
        yield b"".join(_subprocess.frame(bytes(letters)) + frames)


def _encode(image: bytes | Path | Unusable) -> tuple[bytes, bytes]:
    """Returns the letter that marks an error, a path or bytes in a request, and the payload."""
    if isinstance(image, Unusable):
        return b"e", image.reason.encode()
    if isinstance(image, Path):
        return b"p", os.fsencode(image)
    return b"b", image


def _approximate_field(field: Any) -> pa.Field:
    """Converts a Spark field to Arrow, keeping only the types that can hold images or paths."""
    import pyarrow as pa

    kind = field.dataType.typeName()
    if kind == "struct":
        return pa.field(field.name, pa.struct(map(_approximate_field, field.dataType)))
    # "bool" is a placeholder for every other type.
    return pa.field(field.name, kind if kind in ("binary", "string") else "bool")


def _without_fixed_lists(schema: pa.Schema) -> pa.Schema:
    import pyarrow as pa

    return pa.schema(
        field.with_type(pa.list_(field.type.value_type))
        if pa.types.is_fixed_size_list(field.type)
        else field
        for field in schema
    )


def _share_through_ray(predictor: Predictor) -> Any:
    """Returns a small function that fetches `predictor` from Ray's object store."""
    import ray.cloudpickle

    # With Daft's own pickler, the reference would lose its owner, and `get` would wait forever.
    reference = ray.cloudpickle.dumps(ray.put(predictor))
    return lambda: ray.get(ray.cloudpickle.loads(reference))
