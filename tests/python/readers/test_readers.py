"""P21: dlc finds the records that the format's own library finds, or says why not. Hypothesis
writes a dataset with that library, and the real `dlc` reads it.

The cases are a short fixed sample. `make test SUITE=python MINUTES=30` draws new ones.
"""

import re
import shutil
import subprocess
from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path

import list_cases
import parquet_cases
import pyarrow.parquet as pq
import pytest
import tar_cases
from cases import DATA, Record, Refusal, image_file
from conftest import TIMEOUT_SECONDS
from hypothesis import given, note
from hypothesis import strategies as st
from numbered_images import infer_command, read_rows, write_number_model
from random_columns import logical_type
from sampling import MINUTES, samples

OUT = Path("out")
GENERATORS = {
    "pyarrow": partial(parquet_cases.generate, writer=parquet_cases.pyarrow_writer),
    "polars": partial(parquet_cases.generate, writer=parquet_cases.polars_writer),
    "csv": list_cases.generate_csv,
    "json": list_cases.generate_json_lines,
    "tar": tar_cases.generate,
}


def comparable(value):
    """Makes a value hashable, and NaN equal to itself."""
    if isinstance(value, dict):
        return frozenset((name, comparable(inner)) for name, inner in value.items())
    if isinstance(value, (list, tuple)):
        return tuple(map(comparable, value))
    return value if value == value else ("not a number",)


def count(records, kept):
    return Counter(
        comparable([record.file, record.number, [record.kept.get(name) for name in kept]])
        for record in records
    )


def read_result(case):
    """Returns the records that dlc has written, and checks the types of their kept columns."""
    records = []
    for part in OUT.glob("*.parquet"):
        table = pq.ParquetFile(part).read()
        for name, kind in case.kept.items():
            assert kind in [None, logical_type(table.schema.field(name).type)]
        for row in table.to_pylist():
            number = None if row["error"] else round(row["embedding"][0])
            records.append(Record(row["file"], number, row))
    return records


def check(case, dataset, out):
    """Runs a job. Returns the reason of its refusal, or `None`."""
    keep = ["--keep", ",".join(case.kept)] if case.kept else []
    command = infer_command(dataset, *keep, *case.options, out=out)
    run = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    records = read_result(case)
    errors = {record.kept["error"] for record in records} - {None}
    messages = "\n".join([run.stderr, *errors])
    note(f"{command}: {messages[:2000]}")

    expected = count(case.records, case.kept)
    results = [record for record in records if record.number is not None]
    tolerated = expected.copy()
    if case.refusal == Refusal.UNMATCHED_CAPTION:
        # The caption gets the error row, and its image a null.
        tolerated |= count([replace(record, kept={}) for record in case.records], case.kept)
    assert not count(results, case.kept) - tolerated, "a result is wrong, or repeated"
    if records and count(records, case.kept) == expected:
        assert run.returncode == (3 if errors else 0)
        return None
    is_empty = not case.records and re.search(Refusal.NO_RECORDS.value, messages)
    refusal = Refusal.NO_RECORDS if is_empty else case.refusal
    assert refusal, f"missing: {list(expected - count(records, case.kept))[:3]}"
    assert run.returncode in [1, 3]
    assert re.search(refusal.value, messages)
    return refusal


@pytest.mark.parametrize("kind", GENERATORS)
def test_dlc_reads_what_the_library_reads(kind):
    write_number_model()
    outcomes = Counter()

    def try_case(data):
        for directory in [DATA, OUT]:
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
        case = GENERATORS[kind](data.draw)
        datasets = [f"{DATA}/**/*{case.extension}"]
        if kind not in ["csv", "json"]:
            datasets.append(str(DATA))
        dataset = data.draw(st.sampled_from(datasets))
        refusal = check(case, dataset, data.draw(st.sampled_from(["out/rows.parquet", "out/"])))
        outcomes[refusal.name if refusal else "equal"] += 1

    for sample in samples(tests=len(GENERATORS), max_examples=60 if MINUTES else 12):
        sample(given(st.data())(try_case))()
    print(kind, dict(outcomes))
    assert outcomes["equal"] > outcomes.total() / 2


def test_an_empty_first_part_has_the_header_of_the_others():
    write_number_model()
    DATA.mkdir()
    (DATA / "0.csv").write_text("content\n")
    (DATA / "1.csv").write_text(f"content\n{image_file(7)}\n")
    subprocess.run(infer_command(f"{DATA}/*.csv", out=f"{OUT}/"), check=True)
    assert [row["number"] for row in read_rows(OUT)] == [7]
