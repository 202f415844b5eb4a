"""`infer --out DIR/` if the user and the nodes have different directories at that path."""

import os
import shutil
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from conftest import in_mount_namespace, start_server, wait_until


def infer(node, *options, dataset="photos", out="disk/tables/new/colors/"):
    return ["dlc", "--node", node, "infer", "colors.onnx", dataset, "--out", out, *options]


def run(*words):
    return subprocess.run(words, capture_output=True, text=True)


def entries(directory):
    found = []
    # Unlike `Path.rglob`, this skips a directory that a node deletes meanwhile.
    for parent, directories, files in os.walk(directory):
        found += [os.path.relpath(Path(parent, name), directory) for name in directories + files]
    return sorted(found)


def markers(directory):
    return [name for name in entries(directory) if ".dlc-marker" in name]


@pytest.fixture
def start_nodes(tmp_path):
    """Starts one node per argument, which is the directory that the node sees as `disk`."""
    for directory in ["disk/tables", "own/tables"]:
        Path(directory).mkdir(parents=True)
    with ExitStack() as stack:
        options = ["--join", "--introducer", start_server(stack, "introducer"), "--http", "off"]
        options += ["--share", "photos", "--writable", "disk/tables"]

        def start(*disks):
            for number, disk in enumerate(disks):
                data = ["--name", f"n{number}", "--data-dir", str(tmp_path / f"n{number}")]
                prefix = in_mount_namespace(disk, "disk")
                address = start_server(stack, "node", *options, *data, prefix=prefix)
            members = ["dlc", "--node", address, "--json", "list_mem"]
            wait_until(lambda: run(*members).stdout.count("standby") == len(disks) - 1)
            wait_until(lambda: run("dlc", "--node", address, "ls").returncode == 0)
            return address

        yield start


def test_a_job_fails_before_its_first_row_if_no_node_sees_the_directory(start_nodes):
    node = start_nodes("own")
    result = run(*infer(node, "--detach"))
    assert result.returncode == 1 and "A mount is probably missing" in result.stderr
    assert entries("disk") == entries("own") == ["tables"]

    with subprocess.Popen(infer(node), stderr=subprocess.PIPE, text=True) as command:
        wait_until(lambda: markers("disk"))
        command.send_signal(signal.SIGINT)
        assert command.wait() == 130 and "job 1 is cancelled" in command.stderr.read()
    assert entries("disk") == entries("own") == ["tables"]


def test_a_client_that_may_only_read_does_not_accept_another_table(start_nodes):
    node = start_nodes("disk")
    assert run(*infer(node)).returncode == 0
    shutil.copytree("disk", "old")
    read_only = ["sh", "-c", 'mount -o remount,bind,ro disk && exec "$@"', "sh"]
    result = run(*in_mount_namespace("disk", "disk"), *read_only, *infer(node))
    assert result.returncode == 0 and "as node" not in result.stdout
    result = run(*in_mount_namespace("old", "disk"), *read_only, *infer(node))
    assert result.returncode == 1 and "A mount is probably missing" in result.stderr


def test_the_client_decides_between_nodes_that_disagree_or_the_job_is_refused(start_nodes):
    node = start_nodes("disk", "own", "disk")
    for number in range(4):
        out = f"disk/tables/{number}/"
        result = run(*infer(node, out=out))
        assert result.returncode == 0 and "_manifest.json" in os.listdir(out)
    Path("laptop").mkdir()
    result = run(*in_mount_namespace("laptop", "disk"), *infer(node))
    assert result.returncode == 1 and "do not see the same" in result.stderr
    assert "n0, n2" in result.stderr and "n1" in result.stderr
    wait_until(lambda: not markers("disk") and entries("own") == ["tables"])
    assert entries("laptop") == [] and not Path("disk/tables/new").exists()


def test_nodes_that_agree_write_the_table_of_a_client_that_lacks_the_path(start_nodes):
    node = start_nodes("disk", "disk", "disk")
    Path("laptop").mkdir()
    result = run(*in_mount_namespace("laptop", "disk"), *infer(node))
    assert result.returncode == 0 and "as node" in result.stdout
    assert "_manifest.json" in os.listdir("disk/tables/new/colors")
    wait_until(lambda: not markers("disk"))


def test_a_node_with_older_images_computes_no_entry_of_a_list(start_nodes):
    # The images are beside the tables, so that the node with the disk `own` has a copy of its own.
    Path("photos").rename("disk/photos")
    Path("photos").symlink_to("disk/photos")
    names = [f"{number}.png" for number in range(300)]
    Path("photos/list.txt").write_text("\n".join(names))
    for name in names:
        shutil.copy("photos/00.png", f"photos/{name}")
    shutil.copytree("disk/photos", "own/photos")
    for name in names:
        shutil.copy("photos/01.png", f"photos/{name}")
    node = start_nodes("own", "own", "disk")
    result = run(*infer(node, dataset="photos/list.txt", out="disk/tables/t/"))
    assert result.returncode == 0 and "listed by node n2" in result.stdout
    assert pq.read_table("disk/tables/t")["label"].to_pylist() == ["green"] * len(names)
