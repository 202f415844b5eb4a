"""The archive on three separate machines, whose images, tables and homes are on NFS.

The tests run in order, and each leaves a working cluster. Each image has one color, which is its
number, and the model returns that color. So a row shows which image it was computed from.
"""

import base64
import io
import json
import re
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pyarrow.parquet as pq
import pytest
from helpers import ROOT, WORK, wait_until
from machines import NODES, a, b, boot_all, c, on_each, server
from PIL import Image

sys.path.append(str(ROOT / "tests/python"))
from tiny_models import write_model

TABLES = "/nfs/project/tables"
GRANTS = f"--share /nfs --share /home/ann/photos --writable {TABLES}"
# Under emulation, three machines need about half a minute for this many images.
MANY = 3000
# The kernel limits one argument of a program, and thus one script, to 128 KiB.
SCRIPT_BYTES_MAX = 100_000


def upload(directory, files):
    """Writes `files` on the server itself, so that no client learns of it. Overwrites in place."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w:gz") as archive:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))
    text = base64.b64encode(content.getvalue()).decode()
    for start in range(0, len(text), SCRIPT_BYTES_MAX):
        server.run(f"printf %s {text[start : start + SCRIPT_BYTES_MAX]} >>/tmp/upload")
    target = f"/export{directory}"
    # tar cannot overwrite a file that the server has delegated to a client, but cp waits for it.
    unpack = "mkdir /tmp/new && base64 -d /tmp/upload | tar --extract --gzip --directory /tmp/new"
    server.run(f"{unpack} && mkdir -p {target} && cp -r /tmp/new/* {target}")
    server.run("rm -r /tmp/upload /tmp/new")


def png(number):
    content = io.BytesIO()
    Image.new("RGB", (8, 8), (number // 256, number % 256, 0)).save(content, "png")
    return content.getvalue()


def images(numbers):
    """Returns files whose names are their positions in `numbers`."""
    return {f"{position}.png": png(number) for position, number in enumerate(numbers)}


def numbers_in(table):
    """Returns the sorted numbers of the images that the rows of `table` were computed from."""
    text = server.run(f"cd /export{TABLES}/{table} && tar --create part-* | base64")
    numbers = []
    with tarfile.open(fileobj=io.BytesIO(base64.b64decode(text))) as archive:
        for member in archive:
            for red, green, _ in pq.read_table(archive.extractfile(member))[
                "embedding"
            ].to_pylist():
                numbers.append(256 * round(red) + round(green))
    return sorted(numbers)


def infer_command(dataset, table):
    return f"dlc infer /nfs/model/number.onnx {dataset} --task embedding --out {TABLES}/{table}/"


def infer(machine, dataset, table):
    """Runs a job that must succeed, and returns the numbers in its table."""
    machine.run(infer_command(dataset, table), "ann")
    return numbers_in(table)


def status(machine):
    return json.loads(machine.run("dlc --json status 2>/dev/null"))


def wait_for_cluster():
    def has_all_voters():
        members = json.loads(a.run("dlc --json list_mem 2>/dev/null"))["members"]
        return sorted(member["role"] for member in members) == ["coordinator", "standby", "standby"]

    wait_until("three nodes vote", has_all_voters)
    on_each(NODES, lambda node: wait_until(f"{node.name} answers", lambda: status(node)))


def count_requests(machine):
    """Returns the number of requests that `machine` has sent to the NFS server."""
    return int(re.search(r"^rpc (\d+)", machine.run("cat /proc/net/rpc/nfs"), re.MULTILINE)[1])


@pytest.fixture(scope="module", autouse=True)
def machines():
    boot_all()
    write_model(WORK / "number.onnx", "embedding", 255 * np.eye(3))
    settings = json.dumps({"size": 8, "image_mean": 0, "image_std": 1}).encode()
    model = (WORK / "number.onnx").read_bytes()
    upload("/nfs/model", {"number.onnx": model, "preprocessor_config.json": settings})
    upload("/nfs/many", images(range(MANY)))
    upload("/home/ann/photos", images(range(10)))
    # The clients may have looked for these names already.
    on_each(NODES, lambda node: node.run("echo 2 >/proc/sys/vm/drop_caches"))


def test_two_machines_start_from_one_home():
    def start(machine, command):
        machine.run(f"cd && (({command}) >/tmp/start.log 2>&1 &)", "ann")
        own_id = "cd && dlc/bin/dlc list_self"
        identity = wait_until(f"{machine.name} has joined", lambda: machine.run(own_id, "ann"))
        assert identity.splitlines()[-1].startswith(f"{machine.name}:")
        return machine.run("cat /tmp/start.log")

    def stop(machine):
        find = "grep -lx node /proc/*/comm 2>/dev/null | cut -d/ -f3"
        machine.run(f'while pid=$({find}) && [ -n "$pid" ]; do kill -9 $pid; sleep 1; done')

    log = start(a, "dlc/start")
    assert log.count("is on NFS") == 1 and "--data-dir" in log
    start(b, re.search(r"tar xzf .*", log)[0])
    on_each([a, b], stop)
    start(a, "dlc/start")
    assert ":6000" in a.run("ss --listening --tcp --numeric")
    stop(a)
    server.run("rm -r /export/home/ann/.config")


def test_a_private_node_leaves_nothing_in_a_temporary_directory_on_nfs():
    command = infer_command("/home/ann/photos", "private")
    a.run(f"cd && mkdir tmp && TMPDIR=$PWD/tmp dlc/bin/{command}", "ann")
    assert numbers_in("private") == list(range(10))
    assert server.run("ls -A /export/home/ann/tmp") == ""


def test_the_installer_shows_why_the_service_cannot_start():
    status, output = a.try_run("/root/dlc/install --share /var/lib")
    assert status == 1 and "cannot start" in output and "/var/lib/dlc" in output, output


def test_the_guide_installs_a_cluster_below_a_private_directory():
    printed = a.run(f"cd /root && dlc/install {GRANTS}")
    # The next free id of a user differs between machines.
    b.run("useradd --system other")
    # The image has the unpacked archive.
    join = re.search(r"tar xzf \S+ && (.*)", printed)[1]
    on_each([b, c], lambda node: node.run(f"cd /root && {join} {GRANTS}"))
    assert len(set(on_each(NODES, lambda node: node.run("id dlc")))) == 1
    wait_for_cluster()
    assert infer(b, "/nfs/many", "many") == list(range(MANY))


def test_a_rerun_costs_one_request_per_file():
    before = on_each(NODES, count_requests)
    assert " 0 computed" in b.run(infer_command("/nfs/many", "many"), "ann")
    requests = np.subtract(on_each(NODES, count_requests), before)
    print("the requests of each machine:", requests)
    # The table, the model and the paths need requests too, and more of them on a slow host. Each
    # node also examines some files, to see that it has the same dataset.
    assert MANY <= requests.sum() < 2 * MANY


@pytest.mark.parametrize("dataset", ["photos", "list.txt"])
def test_a_run_sees_the_changes_of_another_machine(dataset):
    root = f"/nfs/changing-{dataset}"
    path = f"{root}/{dataset}"

    def write_version(directory, numbers):
        upload(f"{root}/{directory}", images(numbers))
        upload(root, {"list.txt": "\n".join(f"photos/{name}" for name in images(numbers)).encode()})

    assert a.try_run(infer_command(path, dataset), "ann")[0] != 0, "the dataset does not exist yet"
    write_version("photos", range(30))
    assert infer(a, path, dataset) == list(range(30))

    write_version("photos", range(100, 130))
    assert infer(a, path, dataset) == list(range(100, 130))

    write_version("photos.new", range(200, 240))
    server.run(f"cd /export{root} && mv photos photos.old && mv photos.new photos")
    assert infer(a, path, dataset) == list(range(200, 240))


def test_a_table_that_was_moved_away_is_left_alone():
    infer(a, "/home/ann/photos", "moved")
    listing = f"ls -A /export{TABLES}/moved.old"
    before = server.run(f"cd /export{TABLES} && mv moved moved.old && {listing}")
    assert infer(a, "/home/ann/photos", "moved") == list(range(10))
    assert server.run(listing) == before


def run_with_fault(client, table, fault):
    """Runs a job, calls `fault` while it runs, and checks all rows."""

    def has_begun():
        return any(
            job["status"] == "IN_PROGRESS" and job["count"] for job in status(client)["jobs"]
        )

    with ThreadPoolExecutor(1) as thread:
        job = thread.submit(client.run, infer_command("/nfs/many", table), "ann")
        wait_until("the job has its first rows", has_begun)
        assert not job.done()
        fault()
        job.result()
    assert numbers_in(table) == list(range(MANY))


def test_a_job_survives_the_loss_of_the_coordinator_whose_service_then_finds_its_mounts():
    name = status(a)["coordinator"]
    (coordinator,) = [node for node in NODES if node.name == name]
    coordinator.run("sync")
    run_with_fault(b if coordinator is a else a, "power", coordinator.cut_power)
    coordinator.boot()
    wait_for_cluster()
    output = coordinator.run(infer_command("/home/ann/photos", "rebooted"), "ann")
    assert f"listed by node {name}" in output and numbers_in("rebooted") == list(range(10))


def test_a_job_survives_a_restart_of_the_server():
    def restart():
        server.cut_power()
        server.boot()

    server.run("sync")
    run_with_fault(c, "restart", restart)
