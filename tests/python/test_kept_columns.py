"""What `--keep` makes of the types of Parquet, and of shards whose schemas differ."""

import csv
import datetime
import json
import subprocess
import sys
import uuid
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import command, wait_until
from numbered_images import infer_command, png, read_rows, write_number_model

NOON = datetime.datetime(1969, 7, 20, 12, 0, 1)
# Each type, with a value and its JSON.
EXAMPLES = [
    (pa.null(), None, None),
    (pa.bool_(), True, True),
    (pa.int8(), -128, -128),
    (pa.uint32(), 2**32 - 1, 2**32 - 1),
    (pa.uint64(), 2**64 - 1, 2**64 - 1),
    (pa.float16(), 1.5, 1.5),
    (pa.float32(), float("inf"), None),
    (pa.decimal32(4, 4), Decimal("-0.0050"), "-0.0050"),
    (pa.decimal256(50, 0), Decimal(10**45), str(10**45)),
    (pa.date64(), datetime.date.max, "9999-12-31"),
    (pa.time32("s"), NOON.time(), "12:00:01"),
    (pa.timestamp("ns"), NOON, "1969-07-20T12:00:01"),
    (pa.timestamp("s", "+02:00"), NOON, "1969-07-20T12:00:01Z"),
    (pa.duration("s"), 90, "PT1M30S"),
    (pa.large_binary(), b"\xff", "/w=="),
    (pa.string_view(), "é", "é"),
    (pa.uuid(), bytes(range(16)), str(uuid.UUID(bytes=bytes(range(16))))),
    (pa.dictionary(pa.int32(), pa.string()), "a", "a"),
    (pa.list_(pa.float32(), 2), [1, None], [1.0, None]),
    (pa.large_list(pa.struct({"a": pa.binary(1)})), [{"a": b"a"}, None], [{"a": "YQ=="}, None]),
    (pa.map_(pa.int8(), pa.list_(pa.duration("ms"))), [(1, [5])], [[1, ["PT0.005S"]]]),
]
# The last pyarrow for Python 3.10 cannot read a null list of a fixed size from its own files.
if sys.version_info < (3, 11):
    EXAMPLES = [example for example in EXAMPLES if not pa.types.is_fixed_size_list(example[0])]


@pytest.fixture(autouse=True)
def model(workspace):
    write_number_model()


def write(path, numbers, **columns):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table({"image": [png(number) for number in numbers], **columns}), path)


def run(dataset, keep, status=0, task="embedding", **settings):
    command = infer_command(dataset, "--keep", keep, **settings)
    command[command.index("embedding")] = task
    ended = subprocess.run(command, capture_output=True, text=True)
    assert ended.returncode == status, ended.stderr
    return ended.stderr


def kept(name):
    return {row["number"]: row[name] for row in read_rows("table")}


def test_every_type_survives_writing_and_rewriting():
    columns = {
        f"c{index}": pa.array([value, None], kind)
        for index, (kind, value, _) in enumerate(EXAMPLES)
    }
    keep = ",".join([*columns, "later"])
    write("data/0.parquet", [1, 2], **columns, later=[None, None])
    run("data/*.parquet", keep)
    write("data/1.parquet", [3], later=["widens the first part"])
    run("data/*.parquet", keep)
    expected = pq.read_table("data/0.parquet", columns=list(columns))
    assert pq.read_table("table", columns=list(columns)).slice(0, 2).equals(expected)

    run("data/0.parquet", keep, out="rows.jsonl")
    row = json.loads(Path("rows.jsonl").read_text().splitlines()[0])
    assert [row[name] for name in columns] == [rendered for _, _, rendered in EXAMPLES]


def test_csv_has_nested_values_as_json_and_names_that_differ_in_more_than_case():
    write("a.parquet", [1], Label=[["a", None]], LABEL=[NOON.date()])
    run("a.parquet", "Label,LABEL", task="classification", out="rows.csv")
    [row] = csv.DictReader(Path("rows.csv").read_text().splitlines())
    assert (row["input_Label"], row["input_input_LABEL"]) == ('["a",null]', "1969-07-20")


def test_late_shards_and_later_runs_widen_all_parts_but_round_nothing():
    for number in range(1, 10):
        write(f"data/{number}.parquet", [number], hash=[2**60 + 1])
    write("data/10.parquet", [10], size=pa.array([{"w": 1}], pa.struct({"w": pa.int8()})))
    assert "no column `sise`" in run("data/*.parquet", "sise", status=1, out="rows.jsonl")
    run("data/*.parquet", "size,hash")
    write("data/11.parquet", [11], size=[{"h": "tall", "w": 0.5}])
    write("data/12.parquet", [12], hash=[0.5])
    assert "`hash` has another type" in run("data/*.parquet", "size,hash", status=3)
    sizes = kept("size")
    assert (sizes[9], sizes[10], sizes[11]) == (None, {"w": 1, "h": None}, {"w": 0.5, "h": "tall"})
    assert kept("hash")[1] == 2**60 + 1
    assert len({pq.read_schema(part).field("size") for part in Path("table").glob("part*")}) == 1


@pytest.mark.parametrize("extension", ["parquet", "txt"])
def test_directories_give_partition_columns(extension):
    for number, path in enumerate(["a=01/b=007", "a=__HIVE_DEFAULT_PARTITION__/b=x%2Fy"], 1):
        write(f"data/{path}/0.parquet", [number])
        Path("data", path, "0.png").write_bytes(png(number))
        Path("data", path, "0.txt").write_text("0.png\n")
    run(f"data/**/*.{extension}", "b,a")
    assert (kept("a"), kept("b")) == ({1: 1, 2: None}, {1: "007", 2: "x/y"})


def test_each_image_of_a_list_has_a_row():
    images = [[png(1), None, png(2)], [], [png(3)]]
    pq.write_table(pa.table({"pages": images, "id": [7, 8, 9]}), "a.parquet")
    assert "empty list" in run("a.parquet", "id", status=3)
    assert {row["file"]: (row["number"], row["id"]) for row in read_rows("table")} == {
        "a.parquet#0.0": (1, 7),
        "a.parquet#0.1": (None, 7),
        "a.parquet#0.2": (2, 7),
        "a.parquet#2.0": (3, 9),
    }


WIDE = {f"field{number}": 1 for number in range(400)}
NULLS = [None] * 20_000


@pytest.mark.parametrize(
    "files",
    [
        pytest.param([[[WIDE], [WIDE, *NULLS]]], id="one value"),
        pytest.param([[[WIDE], NULLS]], id="nulls after the type"),
        pytest.param([[NULLS, [WIDE]]], id="the type after the nulls"),
        pytest.param([[NULLS], [[WIDE]]], id="two files"),
    ],
)
def test_a_list_of_nulls_does_not_grow_with_the_fields_of_its_elements(files):
    """Each null takes room for all 400 fields in the encoder, so one input gets an error row."""
    Path("1.png").write_bytes(png(1))
    for number, values in enumerate(files):
        lines = [json.dumps({"path": "1.png", "tags": value}) + "\n" for value in values]
        Path(f"{number}.jsonl").write_text("".join(lines))
    assert subprocess.run(infer_command("./*.jsonl", "--keep", "tags")).returncode == 3
    [error] = [row["error"] for row in read_rows("table") if row["error"]]
    assert "`tags` is too large to keep" in error
    assert [row["number"] for row in read_rows("table") if row["number"]] == [1]


def test_null_values_of_a_fixed_size_count_with_that_size():
    values = pa.array([[None] * 200_000, [None]], pa.list_(pa.binary(4096)))
    write("shard.parquet", [1, 2], blobs=values)
    infer = infer_command("shard.parquet", "--column", "image", "--keep", "blobs")
    assert subprocess.run(infer).returncode == 3
    assert {row["file"]: row["number"] for row in read_rows("table")} == {
        "shard.parquet#0": None,
        "shard.parquet#1": 2,
    }


def test_cancel_stops_the_encoder_of_values_that_take_long(node):
    """Each row is within the limits, and all of them would take minutes to encode."""
    count = 2_000
    line = json.dumps({"path": "00.png", "tags": [WIDE, *NULLS[:4_000]]}) + "\n"
    Path("photos/list.jsonl").write_text(line * count)

    def ask(*arguments):
        return json.loads(command("--node", node, "--json", *arguments))

    options = ["--keep", "tags", "--out", "tables/t/", "--detach"]
    job = ask("infer", "colors.onnx", "./photos/list.jsonl", *options)["job"]
    wait_until(lambda: ask("job_stats")["jobs"][0]["count"] == count)
    ask("cancel", str(job))
    wait_until(lambda: ask("job_info")["jobs"][0]["status"] == "CANCELLED")
    lease = max(Path("tables/t").glob("_lease-*.json"))
    wait_until(lambda: json.loads(lease.read_text())["is_released"])
    written = sum(pq.read_metadata(part).num_rows for part in Path("tables/t").glob("*.parquet"))
    assert written < count
