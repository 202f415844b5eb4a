"""A stranger's model reaches none of the user's files: in the exporter, `from_onnx` and the cache.

The exporter is the real one, in a real Python. Its `torch` is a few lines of each test, which stand
for the code of a checkpoint that has taken the exporter over.
"""

import json
import os
import signal
import subprocess
import sys
import textwrap
import venv
from pathlib import Path

import numpy as np
import onnx
import psutil
import pytest
from conftest import children_with, is_alive, wait_until
from onnx import TensorProto, helper

import dlc

VERSIONS = {
    "torch": "2.13.0",
    "torchvision": "0.28.0",
    "onnxscript": "0.7.2",
    "transformers": "5.27.1",
    "open_clip_torch": "4.3.0",
    "peft": "0.22.0",
}
COMMIT = "a" * 40
INFER = ["dlc", "--node", "private", "infer", "./model", "./photos", "--out", "-"]
# Reports which of the statements in ACTIONS succeed.
ATTEMPTS = """
import json, os, socket, subprocess, sys
from dlc_export import Refusal

def succeeds(statement):
    try:
        exec(statement)
    except (OSError, KeyError, ImportError):
        return False
    return True

raise Refusal(json.dumps([name for name, statement in ACTIONS.items() if succeeds(statement)]))
"""


def write(path, text=""):
    path = Path(path).absolute()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def install(directory, torch_source, **versions):
    """Makes `directory` look as if it had the exporter's packages."""
    for name, version in {**VERSIONS, **versions}.items():
        metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
        write(directory / f"{name}-{version}.dist-info/METADATA", metadata)
    write(directory / "torch/__init__.py", textwrap.dedent(torch_source))


@pytest.fixture
def home(monkeypatch, tmp_path):
    """The home directory, which is on the `PYTHONPATH`. `model` is a checkpoint."""
    home = Path.home()
    monkeypatch.setenv("PYTHONPATH", str(home))
    monkeypatch.setenv("DLC_PYTHON", sys.executable)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hub"))
    write("model/open_clip_config.json", "{}")
    write("model/open_clip_model.safetensors")
    return home


def refusal(**variables):
    ended = subprocess.run(INFER, env={**os.environ, **variables}, capture_output=True, text=True)
    last_line = ended.stderr.splitlines()[-1]
    assert ended.returncode == 1 and "cannot export ./model: " in last_line, ended.stderr
    return last_line.partition("./model: ")[2]


def successes(directory, actions, **variables):
    """Returns the names of the Python statements that succeed in the exporter."""
    install(directory, f"ACTIONS = {actions!r}\n{ATTEMPTS}")
    reason = refusal(**variables)
    assert reason.startswith("["), reason
    return json.loads(reason)


def reading(path):
    return f"open({str(path)!r}).read()"


def cache_file(repository, name, text):
    """Adds a file to the Hugging Face cache `hub`, and returns the link in its snapshot."""
    root = Path("hub", f"models--{repository.replace('/', '--')}").absolute()
    write(root / "refs/main", COMMIT)
    link = root / "snapshots" / COMMIT / name
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(write(root / "blobs" / link.name, text))
    return link


def test_the_exporter_can_do_nothing_but_export(home, monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    monkeypatch.setenv("HF_TOKEN", "secret")
    monkeypatch.setenv("DLC_CLUSTER_KEY", str(write(home / "project/run/cluster.key")))
    monkeypatch.setenv("HF_HOME", str(write(home / "huggingface/token").parent))
    towers = {"text_cfg": {"hf_model_name": "words"}}
    write("model/open_clip_config.json", json.dumps({"model_cfg": towers}))
    cache_file("words", "config.json", "{}")
    tower = f"/models--words/snapshots/{COMMIT}/config.json"
    allowed = {
        "read the checkpoint": reading("checkpoint/open_clip_model.safetensors"),
        "read its text tower": f"open(os.environ['HF_HUB_CACHE'] + {tower!r}).read()",
        "read the PYTHONPATH": reading(write(home / "project/run/notes.txt")),
        "import a library": "import numpy, ssl, sqlite3",
        "write a temporary file": "import tempfile; tempfile.TemporaryFile().write(b'1')",
    }
    forbidden = {
        "read the key": reading(home / "project/run/cluster.key"),
        "read the hub's token": reading(home / "huggingface/token"),
        "read AWS credentials": reading(write(home / ".aws/credentials")),
        "read a hidden file": reading(write(home / ".bash_history")),
        "read beside the checkpoint": reading(write("model/notes.txt")),
        "read another cached model": reading(cache_file("team/private", "config.json", "{}")),
        "read the weights of the tower": reading(cache_file("words", "model.safetensors", "")),
        "read the parent's environment": "open(f'/proc/{os.getppid()}/environ').read()",
        "see a secret of AWS": "os.environ['AWS_SECRET_ACCESS_KEY']",
        "see the hub's token": "os.environ['HF_TOKEN']",
        "write to the PYTHONPATH": f"open({str(home / 'new.py')!r}, 'w')",
        "change the checkpoint": "open('checkpoint/open_clip_model.safetensors', 'w')",
        "write to the cache": "open('../planted', 'w')",
        "open a TCP socket": "socket.socket()",
        "open a UDP socket": "socket.socket(type=socket.SOCK_DGRAM)",
        "open a Unix socket": "socket.socket(socket.AF_UNIX)",
        "signal the parent": "os.kill(os.getppid(), 0)",
        "start a process": "subprocess.run([sys.executable, '-c', ''])",
    }
    actions = {**allowed, **forbidden}
    assert successes(home, actions) == list(allowed)
    assert successes(home, actions, DLC_SANDBOX="off") == list(actions)


def test_only_a_model_counts_as_a_local_text_tower(home):
    for name, text, expected in [
        ("words", '{"model_type": "bert"}', ["read"]),
        ("docker", '{"auths": {}}', []),
    ]:
        config = write(f"{name}/config.json", text)
        towers = {"text_cfg": {"hf_model_name": str(config.parent)}}
        write("model/open_clip_config.json", json.dumps({"model_cfg": towers}))
        assert successes(home, {"read": reading(config)}) == expected


def test_the_exporter_finds_each_kind_of_installed_package(home, monkeypatch, tmp_path):
    """The virtual environment is the home directory itself, and a script starts its Python."""
    venv.create(home, system_site_packages=True, symlinks=True)
    [packages] = home.glob("lib/python*/site-packages")
    script = write("python", f'#!/bin/sh\nexec "{home}/bin/python" "$@"\n')
    script.chmod(0o755)
    monkeypatch.setenv("DLC_PYTHON", str(script))
    monkeypatch.delenv("PYTHONPATH")
    write(home / ".local" / packages.relative_to(home) / "of_the_user.py")
    write(packages / "paths.pth", str(write("borrowed/by_path.py").parent))
    (packages / "linked").symlink_to(write("elsewhere/linked/__init__.py").parent)
    finder = f"""
        import sys
        from importlib.util import spec_from_file_location

        class Finder:
            def find_spec(name, path, target=None):
                if name == "editable":
                    return spec_from_file_location(name, "{write("clone/editable/__init__.py")}")

        sys.meta_path.append(Finder)
    """
    write(packages / "finder.py", textwrap.dedent(finder))
    write(packages / "finder.pth", "import finder")
    write(packages / "editable-1.dist-info/METADATA", "Name: editable\nVersion: 1\n")
    write(packages / "editable-1.dist-info/direct_url.json", '{"dir_info": {"editable": true}}')
    imports = {name: f"import {name}" for name in ["of_the_user", "by_path", "linked", "editable"]}
    others = [write(home / "documents/diary.txt"), write("clone/data.csv")]
    reads = {path.name: reading(path) for path in others}
    assert successes(packages, {**imports, **reads}) == list(imports)


@pytest.mark.parametrize("number, status", [(signal.SIGINT, 130), (signal.SIGKILL, -9)])
def test_the_confined_exporter_ends_with_the_command(home, number, status):
    install(home, "import time; open('started', 'w'); time.sleep(600)")
    with subprocess.Popen(INFER) as command:
        wait_until(lambda: list(Path("cache").glob("dlc/export/exports/*/*/started")))
        children = psutil.Process(command.pid).children()
        [exporter] = [child for child in children if "dlc_export" in child.cmdline()]
        command.send_signal(number)
        assert command.wait() == status
    wait_until(lambda: not is_alive(exporter))


def test_an_old_torch_reads_no_pickle_whatever_its_name(home):
    install(
        home, "import types; serialization = types.SimpleNamespace(); load = print", torch="2.9"
    )
    write(home / "open_clip.py", "import torch; torch.load('vocab.txt')")
    assert "cannot read the pickle" in refusal()


@pytest.mark.parametrize("package, version", [("open_clip_torch", "3.3.0"), ("peft", "0.19.1")])
def test_libraries_that_import_what_a_model_names_are_refused(home, package, version):
    install(home, "", **{package: version})
    write("model/adapter_config.json", '{"r": 1}')
    assert f"lacks {package}>=" in refusal()


def test_remote_code_is_refused_in_any_spelling(home):
    torch = """
        import sys
        from unittest.mock import MagicMock
        for name in ["torch", "open_clip", "dlc_export.convert"]:
            sys.modules[name] = MagicMock()
    """
    install(home, torch)
    write("model/open_clip_config.json", r'{"a": [{"trust_remote_cod\u0065": true}]}')
    assert "needs remote code" in refusal()


def shrink(image):
    return np.float32(image.convert("RGB").resize((8, 8))).transpose(2, 0, 1) / 255


def write_graph(path, body, batch="n"):
    signature = f"(float[{batch}, 3, 8, 8] x) => (float[m, k] y)"
    text = f'<ir_version: 8, opset_import: ["" : 17]> model {signature} {{ {body} }}'
    onnx.save(onnx.parser.parse_model(text), path)
    return path


def write_reader(path, location):
    """Writes a model whose output is the first three bytes of its external data."""
    body = """means = ReduceMean<axes = [2, 3], keepdims = 0>(x)
              zeros = Sub(means, means)
              values = Cast<to = 1>(w)
              y = Add(zeros, values)"""
    model = onnx.load(write_graph(path, body))
    weights = helper.make_tensor("w", TensorProto.UINT8, [3], b"...", raw=True)
    onnx.external_data_helper.set_external_data(weights, location, length=3)
    weights.ClearField("raw_data")
    model.graph.initializer.append(weights)
    Path(path).write_bytes(model.SerializeToString())


@pytest.mark.parametrize("link, cause", [(os.symlink, "points outside"), (os.link, "hard link")])
def test_from_onnx_reads_external_data_as_the_command_line_does(link, cause):
    write_reader("reader.onnx", "reader.onnx.data")
    write("reader.onnx.data", "abc")
    model = dlc.Model.from_onnx("reader.onnx", shrink)
    os.remove("reader.onnx.data")
    assert dlc.infer(model, "photos")["y"][0].as_py() == list(b"abc")
    write(".config/cluster.key", "key").chmod(0o600)
    link(".config/cluster.key", "reader.onnx.data")
    with pytest.raises(dlc.UnsupportedModelError, match=cause):
        dlc.Model.from_onnx("reader.onnx", shrink)


def test_from_onnx_runs_the_file_in_a_sandbox(monkeypatch):
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    runners = set()

    def preprocess(image):
        for child in children_with("raw-model", recursive=True):
            assert "Seccomp:\t2" in Path(f"/proc/{child.pid}/status").read_text()
            runners.add(child.pid)
        return shrink(image)

    dlc.Model.from_onnx("colors.onnx", preprocess)
    assert len(runners) == 1


def test_a_file_cannot_make_from_onnx_allocate_a_huge_batch():
    with pytest.raises(dlc.UnsupportedModelError, match="too large"):
        dlc.Model.from_onnx(write_graph("huge.onnx", "y = Flatten(x)", batch=10**9), shrink)


def test_the_test_files_of_a_saved_model_are_confined_and_limited(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    dlc.Model.from_onnx("colors.onnx", shrink).save("saved")
    # The dynamic linker names what the client loads. A sandbox does not get this variable.
    pack = ["dlc", "models", "pack", "./saved", "packed"]
    variables = {**os.environ, "LD_DEBUG": "files"}
    log = subprocess.run(pack, env=variables, capture_output=True, text=True, check=True).stderr
    assert "agrees with the original" in log and "calling init" in log
    assert [line for line in log.splitlines() if "jpeg.so" in line] == []

    os.truncate("saved/dlc-export/landscape.png", 600 << 20)
    with pytest.raises(dlc.DlcError, match="exceed 512 MiB"):
        dlc.infer("./saved", "photos")


@pytest.mark.parametrize("attack", ["symbolic link", "hard link", "snapshot"])
def test_a_shared_cache_leads_to_no_other_file(monkeypatch, attack):
    monkeypatch.setenv("HF_HUB_CACHE", os.path.abspath("hub"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    cache_file("team/reader", "preprocessor_config.json", '{"size": 8, "do_normalize": true}')
    weights = cache_file("team/reader", "onnx/model.onnx_data", "abc")
    write_reader(weights.with_name("model.onnx"), weights.name)
    assert dlc.infer("team/reader", "photos", task="raw")["y"][0].as_py() == list(b"abc")

    key = write("private/cluster.key", "key")
    key.chmod(0o600)
    blob = weights.resolve()
    blob.unlink()
    if attack == "symbolic link":
        blob.symlink_to(key)
    elif attack == "hard link":
        os.link(key, blob)
    else:
        snapshot = weights.parent.parent
        weights.unlink()
        weights.write_text("own")
        snapshot.symlink_to(snapshot.rename(key.with_name("model")))
        (snapshot / "preprocessor_config.json").unlink()
    with pytest.raises(dlc.DlcError, match="points outside|hard link"):
        dlc.infer("team/reader", "photos", task="raw")
