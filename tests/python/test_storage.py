"""A table on storage that throttles requests or damages files, and beside a reader."""

import json
import subprocess
import threading
from pathlib import Path

import pyarrow.dataset
import pytest
from numbered_images import infer_command, png, read_rows, write_number_model
from table_bucket import TableBucket

import dlc

IN_BUCKET = "s3://images/table/"


@pytest.fixture(autouse=True)
def images(workspace):
    write_number_model()
    Path("images").mkdir()
    for number in range(1, 4):
        Path(f"images/{number}.png").write_bytes(png(number))


@pytest.fixture
def bucket(monkeypatch):
    with TableBucket() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "only-for-tests")
        yield server
        server.shutdown()


def run(*options, status=0, **settings):
    """Runs a job. Returns the number of computed rows, or `None` if it has failed, and stderr."""
    command = infer_command("images", *options, **settings)
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == status, ended.stderr
    return None if status else json.loads(ended.stdout)["computed"], ended.stderr


def damage_footer():
    """Changes one letter of a column's name, which leaves the footer well-formed."""
    (part,) = Path("table").glob("part-*")
    before, _, after = part.read_bytes().rpartition(b"error")
    part.write_bytes(before + b"erzor" + after)
    return part


def test_a_reader_gets_an_error_if_a_part_that_it_has_listed_is_rewritten():
    run()
    listed = pyarrow.dataset.dataset("table")
    Path("images/1.png").write_bytes(png(7) + b"longer")
    run()
    with pytest.raises(FileNotFoundError):
        listed.to_table()
    assert sorted(row["number"] for row in read_rows("table")) == [2, 3, 7]


def truncate():
    (part,) = Path("table").glob("part-*")
    part.write_bytes(part.read_bytes()[:-1])
    return part


def empty():
    (part,) = Path("table").glob("part-*")
    part.write_bytes(b"")
    return part


def contents():
    files = Path("table").iterdir()
    return {path: path.read_bytes() for path in files if not path.name.startswith("_lease")}


@pytest.mark.parametrize("damage", [damage_footer, truncate, empty])
def test_a_damaged_part_stops_the_run_until_it_is_deleted(damage):
    run()
    part = damage()
    before = contents()
    Path("images/4.png").write_bytes(png(4))
    _, stderr = run(status=1)
    assert part.name in stderr and "restore" in stderr.lower() and "delete" in stderr.lower()
    assert contents() == before
    part.unlink()
    assert run()[0] == 4


@pytest.mark.parametrize("options", [[], ["--append"]])
def test_a_missing_part_is_named_once_and_computed_again(options):
    run(*options)
    (part,) = Path("table").glob("part-*")
    part.unlink()
    computed, stderr = run()
    assert computed == 3 and part.name in stderr
    computed, stderr = run()
    assert computed == 0 and part.name not in stderr


def test_a_throttled_writer_keeps_its_lease_and_the_staged_part(bucket):
    # The S3 client gives up after four attempts, so the writer must repeat its step twice.
    bucket.refusals = 9
    assert run(out=IN_BUCKET)[0] == 3
    assert bucket.refusals == 0
    assert "table/_lease-00001.json" in bucket.objects
    # A part that was computed again would have a higher number.
    assert [part.split("-")[2] for part in bucket.parts()] == ["00000"]


def test_a_store_that_ignores_conditions_gets_no_table(bucket):
    bucket.ignores_conditions = True
    with pytest.raises(dlc.DlcError, match="ignores If-None-Match"):
        dlc.infer("colors.onnx", "photos", out=IN_BUCKET)
    assert not [key for key in bucket.objects if key.startswith("table/")]


def test_a_table_needs_no_permission_to_list_the_whole_bucket(bucket):
    bucket.denies_missing_objects = True
    assert run(out=IN_BUCKET)[0] == 3


def test_python_opens_a_table_in_a_bucket(bucket):
    run(out=IN_BUCKET)
    (part,) = bucket.parts()
    bucket.objects[part.replace("-00000-", "-00001-")] = bucket.objects[part]
    assert dlc.open_table(IN_BUCKET).to_table().num_rows == 3


def test_many_parts_are_opened_at_once_and_removed_with_few_listings(bucket):
    run(out=IN_BUCKET)
    (part,) = bucket.parts()
    copies = 127
    for number in range(1, copies + 1):
        bucket.objects[part.replace("-00000-", f"-{number:05}-")] = bucket.objects[part]
    bucket.counts.clear()
    bucket.awaited_peak = 32
    assert run(out=IN_BUCKET)[0] == 0
    assert len(bucket.parts()) == 1
    assert bucket.counts["peak"] >= 32
    assert bucket.counts["reads of parts"] == 1 + copies
    assert bucket.counts["LIST"] <= 12
