"""Converts lists, data frames and datasets to Arrow. An unusable image does not raise an error.

A *cell* is one value of a column of images: a path, encoded bytes or pixels. An *odd* cell does not
fit the Arrow type of its column, and is stored beside the table. `keep` names the columns that the
user wants copied into the results.
"""

from __future__ import annotations

import os
import sys
from collections import Counter
from itertools import islice
from typing import TYPE_CHECKING, Any, Collection, Iterator, Mapping, NamedTuple

from ._cells import Cell, Unusable, from_arrow, to_cell
from ._errors import InvalidInputError
from ._pixels import check_sample_type, is_array, is_one_image, is_pillow_image, sample_bits
from ._tables import IMAGE_NAMES, PATH_NAMES, has_images, is_text

if TYPE_CHECKING:
    import pyarrow as pa

_KINDS = "a path, or a list or a table of paths or images"
_STREAMED_ROWS = 256


class Batch(NamedTuple):
    """An Arrow table with one row per input, and the values that its column types cannot hold."""

    table: pa.Table
    # By column and row: the cells that are unusable, or of another kind than most of their column.
    # The table has nulls in their places.
    odd_cells: dict[str, dict[int, Cell]]

    def cells(self, column: str) -> Iterator[Cell]:
        """Yields every cell of a column of images or paths."""
        odd_cells = self.odd_cells.get(column, {})
        for row, cell in enumerate(from_arrow(self.table[column])):
            yield odd_cells.get(row, cell)

    def cell(self, column: str, row: int) -> Cell:
        (cell,) = from_arrow(self.table[column].slice(row, 1))
        return self.odd_cells.get(column, {}).get(row, cell)

    def check_kept(self, keep: Collection[str], column: str | None) -> None:
        """Raises if a column to copy into the results has lost values in the conversion to Arrow.

        The `column` of the images is exempt.
        """
        for name in keep:
            if name != column and self.odd_cells.get(name):
                raise InvalidInputError(
                    f"cannot keep the column {name!r}, because its row {min(self.odd_cells[name])} "
                    "does not fit the type of the others: convert the column, or name it as the "
                    "`column` if it has the images"
                )


def to_batch(
    inputs: Any, *, column: str | None = None, keep: Collection[str] = (), limit: int | None = None
) -> Batch:
    """Converts the first `limit` inputs to a `Batch`.

    A list becomes a single column named `column`. In a data frame or a dictionary, a non-image
    column that Arrow cannot hold is left out, or raises an error if it is in `keep`.
    """
    import pyarrow as pa

    if hasattr(inputs, "collect"):
        raise InvalidInputError("the table is lazy: pass the result of its `collect()`")
    try:
        # Duck typing: `with_format` marks a Hugging Face dataset, and `schema` an Arrow-like table.
        if hasattr(inputs, "with_format"):
            return Batch(_from_hub_dataset(inputs, limit), {})
        if has_named_columns(inputs):
            return _from_columns(inputs, column, keep, limit)
        if hasattr(inputs, "schema"):
            return Batch(pa.table(inputs).slice(0, limit), {})
        name = column or "image"
        return _from_columns({name: _as_sequence(inputs)}, name, keep, limit)
    except InvalidInputError:
        raise
    except (TypeError, ValueError, pa.ArrowException) as error:
        raise InvalidInputError(f"the inputs must be {_KINDS}: {error}") from error


def has_named_columns(inputs: Any) -> bool:
    """Recognizes a data frame of pandas, and a mapping such as the batch of `Dataset.map`."""
    return _is_frame(inputs) or isinstance(inputs, Mapping)


def _is_frame(inputs: Any) -> bool:
    return hasattr(inputs, "iloc") and hasattr(inputs, "columns")


def _as_sequence(inputs: Any) -> Any:
    """Puts a single image into a list. Refuses a dataset of torchvision before it is loaded."""
    torch_data = sys.modules.get("torch.utils.data")
    is_indexed = (
        torch_data and isinstance(inputs, torch_data.Dataset) and hasattr(inputs, "__len__")
    )
    if is_indexed and len(inputs) > 0 and isinstance(inputs[0], tuple):
        raise InvalidInputError(
            "the dataset yields tuples, such as an image and its label: pass the `root` of an "
            "`ImageFolder`, or a list of only the images"
        )
    if is_array(inputs):
        check_sample_type(inputs)
        return [inputs] if is_one_image(inputs) else inputs
    return [inputs] if isinstance(inputs, bytes) or is_pillow_image(inputs) else inputs


def _from_columns(
    inputs: Any, column: str | None, keep: Collection[str], limit: int | None
) -> Batch:
    """Converts a data frame or a mapping of columns. A frame's named index becomes columns too."""
    import pyarrow as pa

    if _is_frame(inputs) and all(
        name not in [None, *inputs.columns] for name in inputs.index.names
    ):
        inputs = inputs.reset_index()
    columns = {}
    for key, values in inputs.items():
        try:
            columns[str(key)] = _take(values, limit)
        except TypeError as error:
            if str(key) == column or str(key) in keep:
                raise InvalidInputError(f"the inputs must be {_KINDS}: {error}") from error
    candidates = [column] if column else _find_candidates(columns)
    arrays = {}
    odd_cells = {}
    for name, values in columns.items():
        if not isinstance(values, list):
            arrays[name] = values
        elif name in candidates:
            arrays[name], odd_cells[name] = _to_image_column(name, values)
        else:
            try:
                arrays[name] = _to_data_column(values)
            except (TypeError, ValueError, OverflowError, pa.ArrowException) as error:
                if name in keep:
                    raise InvalidInputError(f"cannot use the column {name!r}: {error}") from error
    return Batch(pa.table(arrays), odd_cells)


def _take(values: Any, limit: int | None) -> pa.Array | pa.ChunkedArray | list[Any]:
    """Returns the first values: in Arrow if they have one type that it knows, or else as a list."""
    import pyarrow as pa

    if isinstance(values, (pa.Array, pa.ChunkedArray)):
        return values.slice(0, limit)
    if getattr(values, "ndim", 0) == 1 and str(getattr(values, "dtype", "object")) != "object":
        try:
            return pa.array(values, from_pandas=True).slice(0, limit)
        except (TypeError, ValueError, pa.ArrowException):
            # A single string that is not valid Unicode makes the conversion fail.
            pass
    return list(islice(values, limit))


def _find_candidates(columns: dict[str, Any]) -> list[str]:
    """Returns the columns that could have the images, even if only some of their values do."""
    candidates = []
    for name, values in columns.items():
        if isinstance(values, list):
            has_inputs = any(map(_could_be_input, values))
        else:
            has_inputs = is_text(values.type) or has_images(values.type)
        if has_inputs:
            candidates.append(name)
    # The name of a column counts even if this batch has no usable cell in it.
    if not any(name.lower() in IMAGE_NAMES for name in candidates):
        candidates += [name for name in columns if name.lower() in IMAGE_NAMES]
    if candidates:
        return candidates
    # 16-bit arrays are only a last resort, because they are more likely depth maps or masks.
    lists = {name: values for name, values in columns.items() if isinstance(values, list)}
    return [name for name in lists if any(_has_pixels(value, 16) for value in lists[name])]


def _could_be_input(value: Any) -> bool:
    if isinstance(value, dict):
        return "bytes" in value and isinstance(value["bytes"], (bytes, type(None)))
    is_file = isinstance(value, (str, os.PathLike, bytes, bytearray, memoryview))
    return is_file or is_pillow_image(value) or _has_pixels(value, 8)


def _has_pixels(value: Any, bits: int) -> bool:
    if not is_array(value) or sample_bits(value) != bits:
        return False
    shape: tuple[int, ...] = tuple(value.shape)
    return len(shape) == 2 or (len(shape) == 3 and min(shape[0], shape[2]) <= 4)


def _to_image_column(name: str, values: list[Any]) -> tuple[pa.Array, dict[int, Cell]]:
    """Returns a column of the commonest kind of cells, and the other cells by their rows."""
    import pyarrow as pa

    cells = [to_cell(value) for value in values]
    kinds = [_kind_in_arrow(cell) for cell in cells]
    counts = Counter(kinds)
    # The first kind wins a tie. A path in a column of images can still be read, whereas an image in
    # a column of paths may get an error row.
    order = [str, dict, bytes] if name.lower() in PATH_NAMES else [dict, bytes, str]
    commonest = max(order, key=lambda kind: counts[kind])
    fitting = [cell if kind is commonest else None for cell, kind in zip(cells, kinds)]
    odd_cells = {row: cell for row, cell in enumerate(cells) if cell is not fitting[row]}
    hub_struct = pa.struct({"bytes": pa.binary(), "path": pa.string()})
    if odd_cells and counts[commonest] == 0 and name.lower() in IMAGE_NAMES:
        # All values are null. Give the column an image type anyway, or another column with paths
        # would be chosen as the input.
        return pa.array(fitting, hub_struct), odd_cells
    try:
        return pa.array(fitting), odd_cells
    except (TypeError, ValueError, OverflowError, pa.ArrowException):
        # The structs have further fields, whose types differ. This type leaves them out.
        return pa.array(fitting, hub_struct), odd_cells


def _kind_in_arrow(cell: Cell) -> type | None:
    """Returns the type of a cell, or `None` if the cell is null or Arrow cannot hold it."""
    path = cell["path"] if isinstance(cell, dict) else cell
    if isinstance(path, str):
        try:
            path.encode()
        except UnicodeError:
            return None
    return next((kind for kind in (str, bytes, dict) if isinstance(cell, kind)), None)


def _to_data_column(values: list[Any]) -> pa.Array:
    import pyarrow as pa

    cells = [_to_data(value) for value in values]
    # Arrow would silently turn the texts into bytes.
    if {str, bytes} <= set(map(type, cells)):
        raise InvalidInputError("it mixes bytes and str")
    return pa.array(cells, from_pandas=True)


def _to_data(value: Any) -> Any:
    """Converts a value of a non-image column to a type that Arrow accepts.

    An array stays a nested list of numbers, because it may be a mask or the true boxes.
    """
    if is_array(value):
        return value.tolist()
    if not is_pillow_image(value) and not isinstance(value, (os.PathLike, bytearray, memoryview)):
        return value
    cell = to_cell(value)
    if isinstance(cell, Unusable):
        raise InvalidInputError(cell.reason)
    return cell


def _from_hub_dataset(dataset: Any, limit: int | None) -> pa.Table:
    """Reads the rows of the library `datasets` in their current order, without decoding them."""
    import pyarrow as pa

    if isinstance(dataset, dict):
        raise InvalidInputError(f"the dataset has the splits {list(dataset)}: pass one of them")
    if getattr(dataset, "format", {}).get("type") == "custom":
        raise InvalidInputError(
            "the dataset has a transform, but the model does its own preprocessing: pass "
            "`dataset.with_format(None)`, or a list of the transformed images"
        )
    if hasattr(dataset, "num_rows"):
        return dataset.with_format("arrow")[:limit]
    stream = dataset if limit is None else dataset.take(limit)
    tables = list(stream.with_format("arrow").iter(_STREAMED_ROWS))
    return pa.concat_tables(tables, promote_options="permissive") if tables else pa.table({})
