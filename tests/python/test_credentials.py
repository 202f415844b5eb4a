"""The hub's token and a private certificate authority, against servers that have no files."""

import http.server
import shutil
import ssl
import subprocess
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


@pytest.mark.parametrize("variable, sent", [("", "saved"), ("own", "own")])
def test_the_hub_gets_the_variable_or_else_the_saved_token(variable, sent, monkeypatch):
    Path("token").write_text("saved\n")
    monkeypatch.setenv("HF_HOME", str(Path.cwd()))
    monkeypatch.setenv("HF_TOKEN", variable)
    with serve() as hub, pytest.raises(dlc.DlcError):
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{hub.server_port}")
        dlc.infer("owner/private", "photos")
    assert set(hub.authorizations) == {f"Bearer {sent}"}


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
