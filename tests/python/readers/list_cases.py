"""Lists of paths as CSV, TSV and JSON Lines. The references are Python's `csv` and `json`."""

import csv
import io
import json
import os
from urllib.parse import quote, unquote

import cases
import polars
import pyarrow as pa
import pyarrow.csv
import random_columns
from cases import COMPRESSORS, DATA, Case, Record, Refusal
from hypothesis import strategies as st

SPELLINGS = [
    str,
    lambda path: os.path.relpath(path, DATA),
    # As Python, Hadoop and Daft write a URI.
    lambda path: f"file://{quote(path)}",
    lambda path: f"file:{quote(path)}",
    lambda path: f"file://{path}",
]

json_types = st.recursive(
    st.sampled_from([pa.string(), pa.int64(), pa.float64(), pa.bool_()]),
    lambda inner: st.builds(pa.list_, inner) | inner.map(lambda kind: pa.struct({"x": kind})),
    max_leaves=3,
)


def draw_table(draw, column, kept):
    count = draw(cases.record_counts)
    paths = [cases.image_file(number) for number in draw(cases.image_numbers(count))]
    paths = list(map(draw(st.sampled_from(SPELLINGS)), paths))
    columns = {name: draw(random_columns.arrays(kind, count)) for name, kind in kept.items()}
    columns[column] = pa.array(paths, pa.string())
    return pa.table(columns).select(draw(st.permutations(list(columns))))


def format_csv(draw, table, delimiter):
    writer = draw(st.sampled_from(["csv", "pyarrow", "polars"]))
    if writer == "polars":
        return polars.from_arrow(table).write_csv(separator=delimiter)
    if writer == "pyarrow":
        content = io.BytesIO()
        pyarrow.csv.write_csv(table, content, pyarrow.csv.WriteOptions(delimiter=delimiter))
        return content.getvalue().decode()
    text = io.StringIO()
    quoting = draw(st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]))
    rows = [table.column_names, *(row.values() for row in table.to_pylist())]
    csv.writer(text, delimiter=delimiter, quoting=quoting).writerows(rows)
    return text.getvalue()


def to_record(row, column, kept):
    path = row[column].removeprefix("file:")
    # Only the escaped form of a name with `%20` has no `#`.
    path = path if "#" in path else unquote(path)
    values = {name: row.get(name) for name in kept}
    return Record(row[column], cases.read_number(path), values)


def generate_csv(draw):
    column = draw(cases.input_names)
    kept = draw(st.dictionaries(cases.column_names, st.just(pa.string()), max_size=4))
    dialects = [(".csv", ","), (".tsv", "\t")]
    if kept:
        # A single column cannot show its delimiter.
        dialects += [(".csv", ";"), (".csv", "\t")]
    extension, delimiter = draw(st.sampled_from(dialects))
    compression = draw(st.sampled_from(list(COMPRESSORS)))
    options = draw(st.sampled_from([[], ["--column", column]]))
    case = Case(extension + compression, [], kept, options)
    for name in draw(cases.shard_names):
        text = format_csv(draw, draw_table(draw, column, kept), delimiter)
        text = text.rstrip("\r\n") + draw(st.sampled_from(["\n", "\r\n", "", "\n\n"]))
        rows = csv.DictReader(io.StringIO(text, newline=""), delimiter=delimiter)
        case.records += [to_record(row, column, kept) for row in rows]
        if draw(st.integers(0, 15)) == 15:
            text += "\n" + delimiter.join([cases.image_file(0)] * (len(kept) + 2))
            case.records.append(Record("the ragged record", None, {}))
            case.refusal = Refusal.RAGGED_RECORD
        content = text.encode(draw(st.sampled_from(["utf-8", "utf-8-sig"])))
        (DATA / (name + case.extension)).write_bytes(cases.compress(draw, content))
    cases.add_unsupported_shard(draw, case, content)
    return case


def format_json_lines(draw, table):
    if draw(st.booleans()):
        return polars.from_arrow(table).write_ndjson()
    rows = table.to_pylist()
    if draw(st.booleans()):
        # Spark leaves nulls out.
        rows = [{name: value for name, value in row.items() if value is not None} for row in rows]
    ensure_ascii = draw(st.booleans())
    ending = draw(st.sampled_from(["\n", "\r\n"]))
    return ending.join(json.dumps(row, ensure_ascii=ensure_ascii) for row in rows)


def generate_json_lines(draw):
    column = draw(cases.input_names)
    types = draw(st.dictionaries(cases.column_names, json_types, max_size=4))
    compression = draw(st.sampled_from(list(COMPRESSORS)))
    extension = draw(st.sampled_from([".jsonl", ".ndjson"])) + compression
    rows = []
    for name in draw(cases.shard_names):
        content = format_json_lines(draw, draw_table(draw, column, types)).encode()
        (DATA / (name + extension)).write_bytes(cases.compress(draw, content))
        rows += map(json.loads, content.splitlines())
    kept = {name: None for name in types if any(name in row for row in rows)}
    records = [to_record(row, column, kept) for row in rows]
    return Case(extension, records, kept, draw(st.sampled_from([[], ["--column", column]])))
