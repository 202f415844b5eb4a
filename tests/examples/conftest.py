"""Fixtures: a MinIO server with photographs of flowers."""

import os
import socket
import subprocess
import time
import urllib.request
from pathlib import Path

# torch from conda-forge needs its own libstdc++, so it must be loaded before pyarrow.
import torch  # noqa: F401 # isort: skip
import pyarrow.fs
import pytest

ROOT = Path(__file__).resolve().parents[2]
KEY = "only-for-the-examples"
IMAGES_PER_CLASS = 8
# A command may first export its model.
TIMEOUT_SECONDS = 600


def wait_until(is_done):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not is_done():
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.1)


def is_healthy(endpoint):
    try:
        urllib.request.urlopen(f"{endpoint}/minio/health/cluster").close()
    except OSError:
        return False
    return True


@pytest.fixture(scope="session")
def server(tmp_path_factory):
    """A server with the bucket `data`. The AWS variables of this process name it."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
    endpoint = f"http://{address}"
    home = tmp_path_factory.mktemp("minio")
    settings = {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": KEY, "MINIO_UPDATE": "off"}
    command = ["minio", "server", "--quiet", "--address", address, home / "data"]
    with subprocess.Popen(command, env={**os.environ, **settings, "HOME": home}) as process:
        try:
            wait_until(lambda: is_healthy(endpoint))
            os.environ.update(AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY=KEY)
            os.environ.update(AWS_ENDPOINT_URL=endpoint, AWS_REGION="us-east-1")
            os.environ.update(AWS_EC2_METADATA_DISABLED="true")
            store = pyarrow.fs.S3FileSystem(endpoint_override=endpoint, allow_bucket_creation=True)
            store.create_dir("data")
            yield store
        finally:
            process.kill()


@pytest.fixture
def store(server):
    """The server, with nothing in its bucket."""
    server.delete_dir_contents("data")
    return server


@pytest.fixture(scope="session")
def flowers():
    """The paths of all photographs, by class."""
    classes = sorted(path for path in (ROOT / "data/flowers").iterdir() if path.is_dir())
    return {path.name: sorted(path.glob("*.jpg")) for path in classes}


@pytest.fixture(scope="session")
def sample(flowers):
    """The first few photographs of each class, by their names `CLASS/FILE`."""
    paths = [path for paths in flowers.values() for path in paths[:IMAGES_PER_CLASS]]
    return {f"{path.parent.name}/{path.name}": path for path in paths}


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    """Isolates the test in a temporary directory, without the user's cluster key and nodes."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("DLC_NODE", raising=False)
