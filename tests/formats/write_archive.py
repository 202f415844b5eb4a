"""Lets a release write the archive `VERSION-shares.tar.gz`, which `tests/cluster/upgrade.rs` opens.

Usage: write_archive.py DIRECTORY_OF_PROGRAMS VERSION

The archive has a node with jobs and tables over shared files, shards and a list.
`expected/JOB.jsonl` has the rows of each finished job, as that release has written them.
"""

# The shared helpers have no annotations.
# mypy: allow-untyped-calls, disable-error-code="import-not-found"
from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tarfile
import time
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests/python"))
from tiny_models import write_detector, write_model  # noqa: E402

# Tables and jobs store the absolute paths of their datasets.
DIRECTORY = Path("/tmp/dlc-formats")
NODE = "127.0.0.1:6181"
INTRODUCER = "127.0.0.1:6180"
COLORS = ["red", "green", "blue"]
DATASETS = {
    "files": "share/images",
    "shards": "share/shards/*.tar --keep txt --embeddings",
    "list": "share/list.csv --keep note --top 2",
}
# An archive keeps only whole seconds.
MODIFIED = 1_700_000_000


def write_image(path: str, number: int, modified: int = MODIFIED) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Image.new(
        "RGB", (8, 8), tuple(int(200 * on) + number % 50 for on in np.eye(3)[number % 3])
    ).save(path)
    os.utime(path, (modified, modified))


def write_inputs() -> None:
    Path("model").mkdir()
    Path("model/preprocessor_config.json").write_text('{"size": 8, "do_normalize": false}')
    Path("model/labels.txt").write_text("\n".join(COLORS))
    write_model("model/net.onnx", "logits", np.eye(3))
    write_detector("detector/fruit.onnx")
    names = [f"{COLORS[number % 3]}/{number}.png" for number in range(6)]
    lines = [f"images/{name},{name.split('/')[0]},note {name[:-4]}\n" for name in names]
    for number, name in enumerate(names):
        write_image(f"share/images/{name}", number)
    Path("share/list.csv").write_text("path,label,note\n" + "".join(lines))
    Path("share/shards").mkdir()
    for shard in range(2):
        with tarfile.open(f"share/shards/{shard}.tar", "w") as archive:
            for name in names[shard::2]:
                archive.add(f"share/images/{name}", name)
                archive.add("model/labels.txt", name.replace(".png", ".txt"))
    shutil.copytree("share/images/red", "share/broken")
    Path("share/broken/empty.png").touch()
    for number in range(600):
        write_image(f"share/many/{number}.png", number % 3)
    for path in Path("share").rglob("*"):
        os.utime(path, (MODIFIED, MODIFIED))


class Release:
    def __init__(self, programs: Path) -> None:
        self.programs = programs

    def run(self, line: str, may_fail: bool = False) -> Any:
        command = [str(self.programs / "dlc"), "--node", NODE, "--json", *line.split()]
        ended = subprocess.run(command, capture_output=True, text=True)
        assert may_fail or ended.returncode in (0, 3), f"{line}: {ended.stderr}"
        return json.loads(ended.stdout or "null")

    def start(self, line: str) -> subprocess.Popen[bytes]:
        program, *arguments = line.split()
        quiet = subprocess.DEVNULL
        command = [str(self.programs / program), *arguments]
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet)

    def finish(self, arguments: str) -> None:
        job = self.run(f"infer {arguments}")["job"]
        self.run(f"wait {job}")
        self.run(f"results {job} expected/{job}.jsonl")

    def run_jobs(self, suffix: str) -> None:
        """Leaves finished jobs and tables, and then two paused jobs."""
        for name, dataset in DATASETS.items():
            self.finish(f"model/net.onnx {dataset}")
            self.finish(f"model/net.onnx {dataset} --out tables/{name}{suffix}/")
        self.finish("detector/fruit.onnx share/broken")
        self.run(f"pause {self.run('infer model/net.onnx share/many 1')['job']}")
        job = len(self.run("job_info")["jobs"])
        with self.start(
            f"dlc --node {NODE} infer net share/many 1 --out tables/many{suffix}/"
        ) as run:
            while [job["count"] > 0 for job in self.run("job_stats")["jobs"][job:]] != [True]:
                time.sleep(0.01)
            self.run(f"pause {job}")
            run.kill()

    def force_snapshot(self, node: subprocess.Popen[bytes]) -> None:
        """Fills the log with requests that are refused."""
        assert node.stdin
        while self.run("stats")["log_snapshots"] == 0:
            node.stdin.write((b"delete " + b"x" * 1000 + b"\n") * 200)


def main() -> None:
    release = Release(Path(sys.argv[1]).resolve())
    DIRECTORY.mkdir()
    os.chdir(DIRECTORY)
    for variable in ["XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_CACHE_HOME", "XDG_STATE_HOME"]:
        os.environ[variable] = str(DIRECTORY / "home")
    write_inputs()
    for name in ["tables", "expected", "no-models"]:
        Path(name).mkdir()
    introducer = release.start(f"introducer --listen {INTRODUCER}")
    time.sleep(1)
    node = release.start(
        f"node --name n1 --listen {NODE} --introducer {INTRODUCER} --data-dir n1 --join "
        f"--models no-models --share {DIRECTORY}/share --writable {DIRECTORY}/tables"
    )
    try:
        while not (release.run("status", may_fail=True) or {}).get("coordinator"):
            time.sleep(0.1)
        release.run_jobs("-in-snapshot")
        release.force_snapshot(node)
        release.run_jobs("")
    finally:
        for process in [node, introducer]:
            process.kill()
            process.wait()
    archive = ROOT / f"data/fixtures/formats/{sys.argv[2]}-shares.tar.gz"
    options = ["--create", "--gzip", "--exclude=token", "--exclude=metrics-token", "--file"]
    files = ["n1", "share", "tables", "model", "expected"]
    subprocess.run(["tar", *options, str(archive), *files], check=True)
    shutil.rmtree(DIRECTORY)


if __name__ == "__main__":
    main()
