"""A stand-in for an OpenAI-compatible server, on loopback. It counts the calls that it would bill.

Each image of a test has one colour, which survives resizing and JPEG. The server answers with the
number that this colour stands for.
"""

import base64
import io
import json
import re
import threading
import time
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from PIL import Image

INPUT_TOKENS = 100
OUTPUT_TOKENS = 7
# dlc's own test image has full red, and so has no number of a test.
NUMBERS = 15 * 256


def colour_of(number):
    return f"#{number:03x}"


def write_images(directory, count):
    Path(directory).mkdir(exist_ok=True)
    for number in range(count):
        Image.new("RGB", (64, 64), colour_of(number)).save(f"{directory}/{number:04}.png")


def completion(content, finish_reason="stop", **message):
    choice = {"message": {"content": content, **message}, "finish_reason": finish_reason}
    usage = {"prompt_tokens": INPUT_TOKENS, "completion_tokens": OUTPUT_TOKENS}
    return 200, {"choices": [choice], "usage": usage}


def error(status, message):
    return status, {"error": {"message": message}}


@dataclass
class Call:
    text: str
    body: dict
    headers: dict
    image: Image.Image
    # `None` for dlc's test image.
    number: int | None
    path: str


class ChatServer(ThreadingHTTPServer):
    """Set `reply` to a function of a `Call`, which returns a status, a body and perhaps headers.

    If it returns `None`, the connection is closed without a response.
    """

    request_queue_size = 1024

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.reply = lambda call: completion(str(call.number))
        self.calls = []
        # The numbers of the images that have got an answer.
        self.paid = []
        self.lock = threading.Lock()
        self.in_flight = self.peak = 0
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def handle_error(self, request, client_address):
        """Clients are killed on purpose, so a broken connection is no news."""

    def answer_after(self, seconds):
        def reply(call):
            time.sleep(seconds)
            return completion(str(call.number))

        self.reply = reply

    def serve(self, call):
        with self.lock:
            self.calls.append(call)
            self.in_flight += 1
            self.peak = max(self.peak, self.in_flight)
        response = self.reply(call)
        with self.lock:
            self.in_flight -= 1
            if response and response[0] == 200 and call.number is not None:
                self.paid.append(call.number)
        return response


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def read_call(self):
        text = self.rfile.read(int(self.headers["Content-Length"])).decode()
        body = json.loads(text)
        [part] = [part for part in body["messages"][-1]["content"] if "image_url" in part]
        image = Image.open(io.BytesIO(base64.b64decode(part["image_url"]["url"].split(",")[1])))
        centre = image.convert("RGB").getpixel((image.width // 2, image.height // 2))
        number = int("".join(f"{round(value / 17):x}" for value in centre), 16)
        known = number if number < NUMBERS else None
        return Call(text, body, dict(self.headers), image, known, self.path)

    def do_POST(self):
        try:
            call = self.read_call()
        except OSError:
            self.respond(*error(400, "the image is invalid"))
            return
        is_known = re.fullmatch(r"/v1(/deployments/\w+)?/chat/completions(\?.*)?", self.path)
        response = self.server.serve(call) if is_known else error(404, "no such route")
        if response is None:
            self.close_connection = True
            return
        self.respond(*response)

    def respond(self, status, body, headers=()):
        content = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", len(content))
        for name, value in dict(headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)
