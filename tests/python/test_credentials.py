"""The hub's token and a private certificate authority, against servers that have no files."""

import http.server
import shutil
import ssl
import subprocess
import sys
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest

import dlc


class Recorder(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.authorizations.append(self.headers["Authorization"])
        self.send_error(404)

    do_HEAD = do_GET


@contextmanager
def serve(tls=None):
    with http.server.HTTPServer(("127.0.0.1", 0), Recorder) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.authorizations = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


LIBRARYS_HEADER = """from huggingface_hub.utils import build_hf_headers
print(build_hf_headers().get("authorization"))"""


@pytest.mark.parametrize(
    "variables",
    [
        {},
        {"HF_TOKEN": "own"},
        {"HF_TOKEN": "", "HUGGING_FACE_HUB_TOKEN": "older"},
        {"HF_TOKEN": "own", "HF_HUB_DISABLE_IMPLICIT_TOKEN": "on"},
        {"HF_HOME": "nowhere", "HF_TOKEN_PATH": "$HOME/hf/token"},
        {"HF_TOKEN": "own", "HF_PROFILE": "work"},
    ],
)
def test_the_hub_gets_the_token_that_its_library_would_send(variables, monkeypatch):
    home = Path.home() / "hf"
    home.mkdir(parents=True)
    (home / "token").write_text("saved\n")
    (home / "stored_tokens").write_text("[oauth-work]\nhf_token = of-profile\n")
    for name, value in ({"HF_HOME": "~/hf"} | variables).items():
        monkeypatch.setenv(name, value)
    sent = subprocess.check_output([sys.executable, "-c", LIBRARYS_HEADER], text=True).strip()
    with serve() as hub, pytest.raises(dlc.DlcError):
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{hub.server_port}")
        dlc.infer("owner/private", "photos")
    assert set(map(str, hub.authorizations)) == {sent}


@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is missing")
def test_a_store_gets_requests_only_if_the_bundle_has_its_certificate(monkeypatch):
    create = (
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=store -keyout key.pem -out store.pem "
        "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    )
    subprocess.run(create.split(), check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("store.pem", "key.pem")
    for variable in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION"]:
        monkeypatch.setenv(variable, "any")
    with serve(tls) as store:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{store.server_port}")
        with pytest.raises(dlc.DlcError, match="set AWS_CA_BUNDLE"):
            dlc.infer("colors.onnx", "s3://data/photos")
        assert not store.authorizations
        monkeypatch.setenv("AWS_CA_BUNDLE", str(Path("store.pem").absolute()))
        with pytest.raises(dlc.DlcError):
            dlc.infer("colors.onnx", "s3://data/photos")
        assert store.authorizations
