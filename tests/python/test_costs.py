"""Counts a job's requests and downloaded bytes, which are exact even on a busy machine."""

import io
import json
import subprocess
import tarfile
import threading
from pathlib import Path

import pytest
from counting_bucket import CountingBucket
from numbered_images import infer_command, png, read_rows, write_number_model

BROKEN = png(1)[:40]


@pytest.fixture
def bucket(monkeypatch):
    write_number_model()
    with CountingBucket() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "only-for-tests")
        yield server
        server.shutdown()


def tar_of(images):
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for number, image in enumerate(images):
            member = tarfile.TarInfo(f"{number:03}.png")
            member.size = len(image)
            archive.addfile(member, io.BytesIO(image))
    return content.getvalue()


def write_list(addresses):
    Path("lists").mkdir(exist_ok=True)
    Path("lists/all.txt").write_text("\n".join(f"s3://images/{key}" for key in addresses))
    return "lists/all.txt"


def run(bucket, dataset, *options):
    """Runs a job. Returns the exit status, and the numbers of computed inputs and of errors."""
    bucket.counts.clear()
    process = subprocess.run(infer_command(dataset, *options), stdout=subprocess.PIPE, check=False)
    counts = json.loads(process.stdout)
    return process.returncode, counts["computed"], counts["errors"]


def test_a_single_shard_is_read_once_and_over_several_connections(bucket):
    shard = tar_of(png(number) + bytes(100_000) for number in range(200))
    bucket.objects["set/0.tar"] = shard
    bucket.awaited_peak = 4
    assert run(bucket, "s3://images/set/") == (0, 200, 0)
    assert bucket.counts["peak"] >= 4
    assert bucket.counts["bytes"] < 1.1 * len(shard)
    numbers = {row["file"]: row["number"] for row in read_rows("table")}
    assert numbers == {f"0.tar/{number:03}.png": number for number in range(200)}


@pytest.mark.parametrize("kind", ["shard", "objects", "list"])
def test_an_undecodable_image_is_read_again_only_when_it_changes(bucket, kind):
    def store(second):
        images = [png(1), second, png(3)]
        objects = {f"set/{number}.png": image for number, image in enumerate(images)}
        bucket.objects = {"set/0.tar": tar_of(images)} if kind == "shard" else objects

    store(BROKEN)
    dataset = write_list(bucket.objects) if kind == "list" else "s3://images/set/"
    assert run(bucket, dataset) == (3, 3, 1)
    rows = read_rows("table")
    assert run(bucket, dataset) == (3, 0, 1)
    assert (bucket.counts["bytes"], read_rows("table")) == (0, rows)
    store(png(2))
    assert run(bucket, dataset) == (0, 3 if kind == "shard" else 1, 0)


def test_append_reports_only_the_undecodable_images_that_the_dataset_still_has(bucket):
    bucket.objects = {f"set/{name}.png": BROKEN for name in "abc"}
    assert run(bucket, "s3://images/set/", "--append") == (3, 3, 3)
    del bucket.objects["set/a.png"]
    # This rewrites the part, which must not make the next run forget what it knows.
    bucket.objects["set/c.png"] = png(2)
    assert run(bucket, "s3://images/set/", "--append") == (3, 1, 1)
    assert run(bucket, "s3://images/set/", "--append") == (3, 0, 1)
    assert len(read_rows("table")) == 3


def test_a_list_of_objects_is_checked_by_listing_or_else_with_head(bucket):
    keys = [f"set/{number:05}.png" for number in range(20_000)]
    bucket.objects = dict.fromkeys(keys, png(1))
    dense, sparse = keys[5_000:6_500:3], keys[7_000::500]
    assert run(bucket, write_list(dense + sparse)) == (0, 526, 0)

    assert run(bucket, write_list(dense)) == (0, 0, 0)
    assert bucket.counts == {"LIST": 2}
    # Both kinds of request must give the same revision, and must notice a change.
    bucket.objects[sparse[0]] = bucket.objects[sparse[-1]] = png(2)
    assert run(bucket, write_list(sparse)) == (0, 2, 0)
    # A changed object is read for its digest, and again for its row.
    assert [bucket.counts[kind] for kind in ["LIST", "HEAD", "GET"]] == [2, 22, 4]
