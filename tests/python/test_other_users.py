"""What other users of the machine can plant where the package or a script writes and loads."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from test_saving import model_of

import dlc
from dlc import _links, _replacement
from dlc.fetch import FetchError, cache, ownership

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")

COMMON = Path(__file__).parents[2] / "bin/scripts/common.sh"
UNNAMED = 54_321
# The user and the group with the id 1 are both `daemon`, or both `bin`.
PRIVATE = (1, 1)
USERS = 100


@pytest.fixture(autouse=True)
def directories():
    Path("private").mkdir()
    Path("public/theirs").mkdir(parents=True)
    Path("public").chmod(0o1777)
    os.chown("public/theirs", UNNAMED, UNNAMED)


def plant(link):
    """Creates another user's link to the directory `private`."""
    os.symlink(Path("private").absolute(), link)
    os.lchown(link, UNNAMED, UNNAMED)


def test_save_follows_no_link_of_another_user_below_a_public_directory():
    for link in ["public/link", "public/theirs/link", "team"]:
        plant(link)
    os.symlink("public/link", "indirect")
    for directory in ["public/link", "public/link/new", "public/theirs/link", "indirect"]:
        with pytest.raises(dlc.InvalidInputError, match="is a link of another user"):
            model_of("new").save(directory)
    assert os.listdir("private") == []

    os.symlink("../private", "public/own")
    for directory in ["public/own/first", "team/second", "public/theirs/../own/third"]:
        model_of("new").save(directory)
    assert len(list(Path("private").glob("*/dlc-export/model.onnx"))) == 3


def test_tmpdir_leads_through_no_link_of_another_user(monkeypatch):
    plant("public/link")
    monkeypatch.setattr(tempfile, "tempdir", str(Path("public/link").absolute()))
    for call in [lambda: dlc.infer("lenet", [b"image"]), lambda: dlc.Predictor("lenet")]:
        with pytest.raises(dlc.InvalidInputError, match="TMPDIR.*is a link of another user"):
            call()
    assert os.listdir("private") == []


@pytest.mark.parametrize("module, step", [(_links, "resolve"), (_replacement, "_restore")])
def test_save_follows_no_link_that_appears_later(module, step, monkeypatch):
    original = getattr(module, step)

    def swap_after(*arguments):
        result = original(*arguments)
        monkeypatch.setattr(module, step, original)
        os.rename("public/theirs", "public/moved")
        plant("public/theirs")
        return result

    model = model_of("new")
    monkeypatch.setattr(module, step, swap_after)
    try:
        model.save("public/theirs")
    except NotADirectoryError as error:
        assert error.filename == "public/theirs"
    assert Path("public/theirs").is_symlink() and os.listdir("private") == []


def test_save_writes_into_no_temporary_directory_that_another_user_has_replaced(monkeypatch):
    model = model_of("new")
    original = tempfile.mkdtemp

    def squat(*arguments):
        directory = original(*arguments)
        os.chown(directory, UNNAMED, UNNAMED)
        return directory

    monkeypatch.setattr(tempfile, "mkdtemp", squat)
    with pytest.raises(dlc.InvalidInputError, match="another user has replaced"):
        model.save("public/theirs")


def test_no_cache_is_reached_through_a_link_of_another_user(monkeypatch):
    plant("public/link")
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("public/link").absolute()))
    with pytest.raises(FetchError, match="is a link of another user"):
        cache.provide(cache.Component("tool", "0" * 64, 1, lambda *_: None))
    assert os.listdir("private") == []


@pytest.mark.parametrize("foreign", ["public/dlc", "public/dlc/lint"])
def test_the_scripts_use_no_tool_of_another_user(foreign):
    Path("public/dlc/lint/bin").mkdir(parents=True)
    Path("public/dlc/lint/bin/python").touch(0o755)
    for name in ["requirements.txt", "public/dlc/lint/installed"]:
        Path(name).touch()
    command = ["bash", "-c", f". '{COMMON}' && python_environment lint requirements.txt"]
    environment = {**os.environ, "XDG_CACHE_HOME": str(Path("public").absolute())}
    subprocess.run(command, env=environment, check=True)
    os.chown(foreign, UNNAMED, UNNAMED)
    refused = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert (refused.returncode, refused.stdout) == (1, "")
    assert f"{foreign} belongs to another user" in refused.stderr


# `src/base/os/cache.rs` has the same cases.
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize(
    "user, owner, mode, is_accepted",
    [
        pytest.param(PRIVATE, (0, 0), 0o755, True, id="filled by root"),
        pytest.param(PRIVATE, PRIVATE, 0o775, True, id="private group with the umask 002"),
        pytest.param((UNNAMED, 0), (0, 0), 0o775, True, id="arbitrary user in root's group"),
        pytest.param((UNNAMED, UNNAMED), (0, UNNAMED), 0o775, True, id="a container's volume"),
        pytest.param((1, USERS), (1, USERS), 0o775, False, id="shared group"),
        pytest.param(PRIVATE, (1, UNNAMED), 0o775, False, id="group of others"),
        pytest.param((UNNAMED, 1), (UNNAMED, 1), 0o775, False, id="another user's private group"),
    ],
)
def test_root_private_groups_and_containers_may_fill_the_cache(user, owner, mode, is_accepted):
    # Other users cannot enter the directories of pytest.
    root = Path(tempfile.mkdtemp(dir="/tmp"))
    os.chown(root, *owner)
    root.chmod(mode)
    if child := os.fork():
        status = os.WEXITSTATUS(os.waitpid(child, 0)[1])
        shutil.rmtree(root)
        assert status == (0 if is_accepted else 1)
        return
    status = 2
    try:
        os.setgroups([])
        os.setgid(user[1])
        os.setuid(user[0])
        ownership.check_root(root)
        status = 0
    except FetchError:
        status = 1
    finally:
        os._exit(status)
