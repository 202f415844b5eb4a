"""`srun -N3 dlc infer` on a real Slurm cluster, as the user `nobody` with a shared home."""

import json
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

import pyarrow.parquet
import pytest
from helpers import ARCHIVE, ROOT, TIMEOUT, WORK, run, start, wait_until

HOME = WORK / "home"
# Enough images that a ResNet-50 job lasts until the other tasks have joined and a fault occurs.
IMAGES = 200
# Enough images that a job still runs when the table's first Parquet file is written, after 35 s.
MANY_IMAGES = 1600
AS_USER = [
    *["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "env", "-i", "-C", HOME],
    *[f"HOME={HOME}", f"PATH={ARCHIVE}/bin:/usr/bin:/bin", f"SLURM_CONF={WORK}/slurm.conf"],
    "TMPDIR=/var/tmp",
]


@pytest.fixture(scope="module", autouse=True)
def slurm():
    assert start("slurm", ROOT / "tests/platform/slurm.sh").wait() == 0
    photographs = sorted((ROOT / "data/flowers").glob("*/*.jpg"))
    assert len(photographs) >= MANY_IMAGES, "run `make data-flowers`"
    for name, first, count in ("a", 0, IMAGES), ("b", IMAGES, IMAGES), ("many", 0, MANY_IMAGES):
        (HOME / name).mkdir(parents=True)
        for path in photographs[first : first + count]:
            shutil.copy(path, HOME / name)
    run("chown", "-R", "nobody", HOME)
    wait_until("three machines are idle", lambda: run(*AS_USER, "sinfo", "-ho%A") == "0/3\n")


@pytest.fixture(autouse=True)
def fresh_home():
    yield
    assert not (HOME / ".cache/dlc/slurm").exists()
    wait_until("all nodes have ended", lambda: not Node.all())
    shutil.rmtree(HOME / ".cache")
    for table in HOME.glob("*.parquet"):
        table.unlink()


class Node:
    """The dlc node that a Slurm task runs."""

    def __init__(self, pid, arguments):
        self.pid = pid
        self.name = arguments[arguments.index("--name") + 1]
        self.directory = Path(arguments[arguments.index("--data-dir") + 1])

    @staticmethod
    def all():
        lines = subprocess.run(
            ["pgrep", "-af", "node --temporary"], capture_output=True, text=True, check=False
        )
        processes = [line.split() for line in lines.stdout.splitlines()]
        return [Node(int(words[0]), words) for words in processes]

    def ask(self, command):
        address = Path(f"/proc/{self.pid}/root{self.directory}/address").read_text()
        enter = ["nsenter", "--target", str(self.pid), "--net", "--mount"]
        options = ["--node", address, "--cluster-key", self.directory / "cluster.key"]
        return json.loads(run(*enter, ARCHIVE / "bin/dlc", "--json", *options, command))

    def classified(self):
        return self.ask("stats")["images_classified"]


def infer(directory, out):
    return f"srun -N3 dlc --json infer resnet50 {HOME / directory} --out {out}"


def wait_for_work(count):
    """Wait until `count` nodes compute, in clusters of three voters. Return the nodes."""

    def is_working(node):
        roles = sorted(member["role"] for member in node.ask("list_mem")["members"])
        return roles == ["coordinator", "standby", "standby"] and node.classified() > 0

    wait_until("the nodes work", lambda: sum(map(is_working, Node.all())) == count)
    return Node.all()


def check_result(directory, out, log):
    table = pyarrow.parquet.read_table(HOME / out).to_pydict()
    assert sorted(table["file"]) == sorted(os.listdir(HOME / directory))
    assert None not in table["label"]
    # A key or a token would be a long word, or a list of numbers.
    assert not re.search(r"[A-Za-z0-9+=]{32}|(\d+, ?){8}", log), log


def finish(job, name, directory):
    status = job.wait(TIMEOUT)
    log = (WORK / f"{name}.log").read_text()
    print(log)
    assert status == 0
    check_result(directory, f"{directory}.parquet", log)


def test_two_jobs_at_once_form_two_clusters():
    jobs = {name: start(name, *AS_USER, *infer(name, f"{name}.parquet").split()) for name in "ab"}
    wait_for_work(6)
    for meeting in (HOME / ".cache/dlc/slurm").iterdir():
        assert meeting.stat().st_mode & 0o777 == 0o700
    for name, job in jobs.items():
        finish(job, name, name)


@pytest.mark.parametrize("victim", ["n1-0", "n3-2"])
def test_a_killed_node(victim):
    job = start(victim, *AS_USER, *infer("a", "a.parquet").split())
    [node] = [node for node in wait_for_work(3) if node.name == victim]
    wait_until("the cluster has worked for a while", lambda: node.classified() >= 6)
    os.kill(node.pid, signal.SIGKILL)
    assert not (HOME / "a.parquet").exists()
    finish(job, victim, "a")


def test_a_requeued_job_continues_its_parts():
    def parts():
        return list(HOME.glob("parts/part-*.parquet"))

    script = ["sbatch", "--parsable", "-N3", "--open-mode=append"]
    job = run(*AS_USER, *script, "--wrap", infer("many", "parts/")).strip()
    wait_for_work(3)
    wait_until("a part is written", parts)
    run(*AS_USER, "scontrol", "requeue", job)
    wait_until("the first run has ended", lambda: not Node.all())
    written = sum(pyarrow.parquet.read_metadata(part).num_rows for part in parts())
    missing = len(os.listdir(HOME / "many")) - written
    assert written > 0 and missing > 0

    show = [*AS_USER, "scontrol", "show", "job", job]

    def state():
        return "completed" if "JobState=COMPLETED" in run(*show) else set(parts())

    # The timeout applies to each part, so a slow machine passes too.
    while (before := state()) != "completed":
        wait_until("the second run makes progress", lambda before=before: state() != before)
    log = (HOME / f"slurm-{job}.out").read_text()
    print(log)
    assert f'"computed":{missing},' in log
    check_result("many", "parts", log)
