"""Runs jobs with `--endpoint` against two real servers, with the trained SmolVLM."""

import json
import os
import shutil
import socket
import subprocess
import sys
import time
import urllib.request
from contextlib import contextmanager
from pathlib import Path

import huggingface_hub
import pyarrow.parquet
from PIL import Image, ImageDraw, ImageFont

import comparison
from comparison import require

ROOT = Path(__file__).resolve().parents[2]
MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
KEY = "the-key-of-this-test"
START_SECONDS_MAX = 300
COLORS = ["red", "green", "blue"]
EXIF_ORIENTATION = 0x0112


def download_checkpoint():
    """Returns a copy of the checkpoint that sees one tile of each image, which is much faster."""
    directory = Path("smolvlm").absolute()
    if not directory.exists():
        files = ["*.json", "*.txt", "model.safetensors"]
        shutil.copytree(huggingface_hub.snapshot_download(MODEL, allow_patterns=files), directory)
        path = directory / "preprocessor_config.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | {"do_image_splitting": False}))
    return directory


@contextmanager
def serve(*command):
    """Starts a server on a free port, and yields its URL once it is ready."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    command = [*command, "--host", "127.0.0.1", "--port", str(port)]
    environment = os.environ | {"MKL_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    with open("servers.log", "a") as log:
        server = subprocess.Popen(command, stdout=log, stderr=log, env=environment)
    try:
        deadline = time.monotonic() + START_SECONDS_MAX
        while not is_healthy(port):
            require(server.poll() is None and time.monotonic() < deadline, "see servers.log")
            time.sleep(0.5)
        yield f"http://127.0.0.1:{port}/v1"
    finally:
        server.kill()
        server.wait()


def is_healthy(port):
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        direct.open(f"http://127.0.0.1:{port}/health", timeout=5).close()
    except OSError:
        return False
    return True


def ask(url, model, images, prompt, *options, status=0, key=KEY):
    """Returns the rows by the stems of their files, and the command's messages."""
    output = Path("answers.parquet")
    output.unlink(missing_ok=True)
    command = [comparison.program("dlc"), "infer", model, images, "--out", output, *options]
    command += ["--endpoint", url, "--prompt", prompt, "--request", '{"temperature": 0}']
    environment = os.environ | {"DLC_ENDPOINT_KEY": key, "DLC_NODE": "private"}
    ended = subprocess.run(command, env=environment, capture_output=True, text=True)
    require(ended.returncode == status, f"dlc has the status {ended.returncode}: {ended.stderr}")
    rows = pyarrow.parquet.read_table(output).to_pylist() if output.exists() else []
    return {Path(row["file"]).stem: row for row in rows}, ended.stderr


def check_text(url, model, photographs):
    """Checks captions, and images that the servers themselves would refuse or see upside down."""
    rows, _ = ask(url, model, photographs, "Describe the image in one short sentence.")
    require(all(len(row["text"].split()) > 1 for row in rows.values()), f"no captions: {rows}")
    require(all(row["input_tokens"] > 0 for row in rows.values()), f"no tokens: {rows}")
    caption = next(iter(rows.values()))["text"]

    sign = Image.new("RGB", (256, 256), "white")
    ImageDraw.Draw(sign).text((20, 100), "GATE 47", "black", ImageFont.load_default(52))
    exif = Image.Exif()
    exif[EXIF_ORIENTATION] = 3
    Path("signs").mkdir(exist_ok=True)
    sign.save("signs/plain.tiff")
    sign.rotate(180).save("signs/turned.jpg", exif=exif)
    rows, _ = ask(url, model, "signs", "What does the sign say?")
    require(all("47" in row["text"] for row in rows.values()), f"a sign is misread: {rows}")

    rows, _ = ask(url, model, "signs/plain.tiff", "Describe it.", "--max-tokens", "2", status=3)
    require("--max-tokens" in rows["plain"]["error"], f"a truncated answer counts: {rows}")
    return f"its first caption is {caption!r}"


def write_colors():
    Path("colors").mkdir(exist_ok=True)
    for color in COLORS:
        Image.new("RGB", (256, 256), color).save(f"colors/{color}.webp")
    properties = {"color": {"type": "string", "enum": COLORS}}
    schema = {"type": "object", "properties": properties, "required": ["color"]}
    Path("color.json").write_text(json.dumps(schema | {"additionalProperties": False}))
    return "colors", "What color is this image?", "--schema", "color.json"


def check_llama_cpp(photographs):
    program = subprocess.check_output([ROOT / "tests/support/llama.sh"], text=True).strip()
    converter = [sys.executable, "-B", ROOT / "tests/models/smolvlm_gguf.py"]
    subprocess.run([*converter, download_checkpoint(), "gguf"], check=True)
    command = [program, "-m", "gguf/model.gguf", "--mmproj", "gguf/mmproj.gguf", "--api-key", KEY]
    with serve(*command, "-np", "2", "-c", "2048", "-t", "1", "-fa", "off", "--offline") as url:
        verdict = check_text(url, "smolvlm", photographs)
        rows, _ = ask(url, "smolvlm", *write_colors())
        colors = {name: row["color"] for name, row in rows.items()}
        require(colors == {color: color for color in COLORS}, f"the colors are {colors}")
        _, messages = ask(url, "smolvlm", "colors", "What is it?", key="wrong", status=1)
        require("DLC_ENDPOINT_KEY" in messages, f"a wrong key is not named: {messages}")
    return verdict


def check_transformers(photographs):
    model = download_checkpoint()
    program = [sys.executable, "-m", "transformers.cli.transformers", "serve", model]
    with serve(*program, "--device", "cpu", "--dtype", "float32") as url:
        verdict = check_text(url, model, photographs)
        # This server ignores a schema. The model then writes prose, which may go on for minutes.
        rows, _ = ask(url, model, *write_colors(), "--max-tokens", "20", status=3)
        require(all(row["error"] for row in rows.values()), f"prose counts: {rows}")
    return verdict


CASES = {"llama.cpp": check_llama_cpp, "transformers-serve": check_transformers}
