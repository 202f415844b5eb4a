"""A prompt for each image, against a stand-in server: dlc, an asyncio script and Daft."""

import json
import os
import random
import signal
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow.parquet
from chat_server import ChatServer, completion, error, write_images

from hosts import executable, python

SYSTEMS = ["dlc", "script", "daft"]
SITUATIONS = ["steady", "rate-limit", "kill"]
COUNT = 640
SLOTS = 32
MEDIAN_SECONDS = 0.5
REQUESTS_PER_SECOND = 20
TIMEOUT_SECONDS = 300


class Model:
    """Replies for a `ChatServer`. A call waits for a slot, and is paid once it has one."""

    def __init__(self, situation):
        self.situation = situation
        self.slots = ThreadPoolExecutor(SLOTS)
        self.lock = threading.Lock()
        # The image, the start and the seconds of each paid call.
        self.paid = []
        # The rate limit is a token bucket.
        self.tokens, self.filled = REQUESTS_PER_SECOND, time.monotonic()

    def admits_call(self):
        with self.lock:
            now = time.monotonic()
            self.tokens += (now - self.filled) * REQUESTS_PER_SECOND
            self.tokens, self.filled = min(self.tokens, REQUESTS_PER_SECOND), now
            if self.tokens < 1:
                return False
            self.tokens -= 1
            return True

    def compute(self, number):
        # The 99th percentile is ten times the median.
        seconds = MEDIAN_SECONDS * min(30, random.Random(str(number)).lognormvariate(0, 1))
        with self.lock:
            self.paid.append((number, time.monotonic(), seconds))
        time.sleep(seconds)

    def reply(self, call):
        if self.situation == "rate-limit" and not self.admits_call():
            return *error(429, "too many requests"), {"Retry-After": "1"}
        self.slots.submit(self.compute, call.number).result()
        return completion(str(call.number))

    def percent_busy(self):
        """Counts from the first start of a call to the last, as no client can fill the tail."""
        first, last = self.paid[0][1], self.paid[-1][1]
        busy = sum(min(seconds, last - start) for _, start, seconds in self.paid)
        return 100 * busy / SLOTS / (last - first)


def start(system, url, home):
    commands = {
        "dlc": [executable("dlc"), "infer", "vlm", "scans", "--out", "rows/"]
        + ["--endpoint", url, "--prompt", "Which?"],
        "script": [*python("prompt_with_asyncio.py"), url, "scans", "rows"],
        "daft": [*python("prompt_with_daft.py"), url, "scans", "rows"],
    }
    variables = {**os.environ, "HOME": str(home), "DO_NOT_TRACK": "1"}
    silent = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.DEVNULL)
    return subprocess.Popen(commands[system], cwd=home, env=variables, process_group=0, **silent)


def run(system, model, server, home):
    """Runs the job to its end. A user who has killed it runs it again."""
    process = start(system, server.url, home)
    try:
        while process.poll() is None and len(server.paid) < COUNT // 2:
            time.sleep(0.01)
        if model.situation == "kill":
            os.killpg(process.pid, signal.SIGKILL)
            process.wait(TIMEOUT_SECONDS)
            process = start(system, server.url, home)
        process.wait(TIMEOUT_SECONDS)
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)


def count_answers(directory):
    """Returns how many images have only the right answer, and how many have another one."""
    rows = [json.loads(line) for path in directory.glob("*.jsonl") for line in path.open()]
    for path in directory.glob("*.parquet"):
        try:
            rows += pyarrow.parquet.read_table(path).to_pylist()
        except pyarrow.ArrowInvalid:
            print(f"  {path.name} is unreadable")
    answers = {}
    for row in rows:
        if row.get("text"):
            answers.setdefault(int(Path(row["file"]).stem), []).append(row["text"])
    right = sum(texts == [str(number)] for number, texts in answers.items())
    return right, len(answers) - right


def measure(system, situation):
    """Returns one round's metrics. A job that has lost rows has no time."""
    model = Model(situation)
    with tempfile.TemporaryDirectory() as directory, ChatServer() as server, model.slots:
        home = Path(directory)
        write_images(home / "scans", COUNT)
        server.reply = model.reply
        started = time.monotonic()
        run(system, model, server, home)
        seconds = time.monotonic() - started
        right, wrong = count_answers(home / "rows")
    repeated = len(model.paid) - len({number for number, _, _ in model.paid})
    print(
        f"  {system:6} {seconds:5.1f} s, {right} of {COUNT} answers right, {wrong} wrong,"
        f" {repeated} calls repeated, {model.percent_busy():.1f} % busy, {server.peak} at once"
    )
    return {
        "seconds": seconds if right == COUNT else None,
        "repeated": repeated,
    }
