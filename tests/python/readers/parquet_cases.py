"""Parquet datasets from pyarrow and Polars. The reference is `pyarrow.dataset`."""

import base64
from urllib.parse import quote

import cases
import polars
import pyarrow as pa
import pyarrow.dataset
import pyarrow.parquet as pq
import random_columns
from cases import DATA, IMAGES, Case, Record, Refusal
from hypothesis import assume, reject
from hypothesis import strategies as st

POLARS_ERRORS = (polars.exceptions.PolarsError, polars.exceptions.PanicException)
HUB_IMAGE = pa.struct({"bytes": pa.binary(), "path": pa.string()})


def hub_image(number):
    return {"bytes": IMAGES[number], "path": f"{number}.png"}


def hub_images(number):
    return [hub_image(number // divisor) for divisor in range(1, 2 + number % 3)]


# The types of the column of inputs, and how a cell is made from an image's number.
FORMS = {
    "struct": ([HUB_IMAGE], hub_image),
    "bytes": (random_columns.BINARIES, IMAGES.__getitem__),
    "base64": (random_columns.TEXTS, lambda number: base64.b64encode(IMAGES[number]).decode()),
    "path": ([*random_columns.TEXTS, random_columns.CATEGORY], cases.image_file),
    "list": ([pa.list_(HUB_IMAGE), pa.large_list(HUB_IMAGE)], hub_images),
}

common_settings = {
    "compression": st.sampled_from(["snappy", "zstd", "gzip", "lz4", "brotli"]),
    "row_group_size": st.sampled_from([3, 16, 1000]),
    "data_page_size": st.sampled_from([1, 300, 5000]),
}
pyarrow_settings = {
    **common_settings,
    "write_batch_size": st.sampled_from([1, 7]),
    "data_page_version": st.just("2.0"),
    "use_dictionary": st.just(False),
    "dictionary_pagesize_limit": st.just(200),
    "write_page_index": st.just(True),
    "write_page_checksum": st.just(True),
    "write_statistics": st.just(False),
    # Spark writes like this.
    "store_schema": st.just(False),
    "store_decimal_as_integer": st.just(True),
    "use_deprecated_int96_timestamps": st.just(True),
    "use_compliant_nested_type": st.just(False),
}
partition_values = st.sampled_from([[1, 20, -3, None], ["a", "b/c d", "2026-01-02", "é=", 7]])


def pyarrow_writer(draw):
    settings = draw(st.fixed_dictionaries({}, optional=pyarrow_settings))

    def write(table, path):
        # An encoding can be chosen only in place of a dictionary.
        fields = table.schema if "use_dictionary" in settings else []
        encodings = {field.name: draw(st.sampled_from(encodings_of(field))) for field in fields}
        pq.write_table(table, path, column_encoding=encodings or None, **settings)

    return write


def encodings_of(field):
    if field.type in random_columns.INTEGERS:
        return ["PLAIN", "DELTA_BINARY_PACKED", "BYTE_STREAM_SPLIT"]
    if field.type in random_columns.TEXTS + random_columns.BINARIES:
        return ["PLAIN", "DELTA_BYTE_ARRAY", "DELTA_LENGTH_BYTE_ARRAY"]
    return ["PLAIN"]


def polars_writer(draw):
    settings = draw(st.fixed_dictionaries({}, optional=common_settings))
    return lambda table, path: polars.from_arrow(table).write_parquet(path, **settings)


def draw_table(draw, column, form, kept):
    count = draw(cases.record_counts)
    kinds, make_cell = FORMS[form]
    cells = [make_cell(number) for number in draw(cases.image_numbers(count))]
    if count > 2 and draw(st.booleans()):
        cells[draw(st.integers(0, count - 1))] = None
    columns = {name: draw(random_columns.arrays(kind, count)) for name, kind in kept.items()}
    columns[column] = pa.array(cells, draw(st.sampled_from(kinds)))
    return pa.table(columns).select(draw(st.permutations(list(columns))))


def drift(draw, kept):
    """Leaves some columns out, and changes the types of the others."""
    names = [name for name in kept if draw(st.integers(0, 3)) < 3]
    return {name: draw(random_columns.similar_types(kept[name])) for name in names}


def generate(draw, writer):
    column = draw(cases.input_names)
    form = draw(st.sampled_from(list(FORMS)))
    kept = draw(st.dictionaries(cases.column_names, random_columns.types, min_size=1, max_size=5))
    days = draw(st.none() | partition_values)
    has_drift = draw(st.booleans())
    write = writer(draw)
    for index, name in enumerate(draw(cases.shard_names)):
        directory = DATA
        if days:
            day = draw(st.sampled_from(days if index else days[:3]))
            directory /= "day=" + quote(str(day or "__HIVE_DEFAULT_PARTITION__"), safe="")
        directory.mkdir(exist_ok=True)
        table = draw_table(draw, column, form, drift(draw, kept) if index and has_drift else kept)
        path = directory / f"{name}.parquet"
        try:
            write(table, path)
            assume(len(pq.ParquetFile(path).read()) == len(table))
        except (pa.ArrowException, OSError, *POLARS_ERRORS):
            # The libraries cannot write, or cannot read back, every nesting of types.
            reject()
    if draw(st.booleans()):
        (DATA / "_SUCCESS").touch()
        (DATA / "_temporary").mkdir()
        (DATA / "_temporary/0.parquet").write_bytes(path.read_bytes())
    case = read_back(column, form, [*kept, "day"] if days else list(kept))
    if any(map(has_brotli, DATA.rglob("*.parquet"))):
        case.refusal = Refusal.BROTLI
    case.options = draw(st.sampled_from([[], ["--column", column]]))
    return case


def has_brotli(path):
    footer = pq.read_metadata(path)
    return footer.num_row_groups and footer.row_group(0).column(0).compression == "BROTLI"


def read_back(column, form, kept):
    dataset = pyarrow.dataset.dataset(DATA, partitioning="hive")
    inputs = []
    tables = []
    for fragment in dataset.get_fragments():
        table = pq.ParquetFile(fragment.path).read()
        keys = pyarrow.dataset.get_partition_keys(fragment.partition_expression)
        for name, value in keys.items():
            kind = dataset.schema.field(name).type
            table = table.append_column(name, pa.array([value] * len(table), kind))
        shard = fragment.path.removeprefix(f"{DATA}/")
        cells = enumerate(table[column].to_pylist())
        inputs += [read_cell(form, cell, f"{shard}#{row}") for row, cell in cells]
        table = table.drop_columns(column).append_column(column, pa.nulls(len(table)))
        logical = {field.name: random_columns.logical_type(field.type) for field in table.schema}
        tables.append(table.cast(pa.schema(logical)))
    try:
        unified = pa.concat_tables(tables, promote_options="permissive").select(kept)
        types = {field.name: field.type for field in unified.schema}
        rows = unified.to_pylist()
        refusal = None
    except pa.ArrowException:
        # If dlc finds a common type where pyarrow does not, it must still keep every value.
        types = dict.fromkeys(kept)
        rows = [row for table in tables for row in table.to_pylist()]
        refusal = Refusal.INCOMPATIBLE_TYPES
    records = [
        Record(file, cases.read_number(image), {name: row.get(name) for name in kept})
        for images, row in zip(inputs, rows, strict=True)
        for file, image in images
    ]
    return Case(".parquet", records, types, refusal=refusal)


def read_cell(form, cell, name):
    """Returns the name and the image of each input in a cell."""
    if cell is None or form == "bytes":
        return [(name, cell)]
    if form == "list":
        return [(f"{name}.{index}", image["bytes"]) for index, image in enumerate(cell)]
    if form == "path":
        return [(cell, cell)]
    return [(name, cell["bytes"] if form == "struct" else base64.b64decode(cell))]
