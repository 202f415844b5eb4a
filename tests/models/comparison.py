"""Runs dlc on photographs, and compares its rows with the original model's answers."""

import json
import math
import os
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from PIL import Image

import originals

CONFIDENCE_DIFFERENCE_MAX = 0.02
COSINE_MIN = 0.999
BOX_PIXELS_MAX = 4
THRESHOLD = 0.5
# This many top boxes are compared whatever their scores, so that random detectors are tested too.
BEST_BOXES = 3
START_SECONDS_MAX = 60
LABELS = ["a daisy", "a dandelion", "roses", "sunflowers", "tulips", "a bee on a flower"]


class Refused(Exception):
    """dlc has refused the model. The message is dlc's reason."""


class Wrong(Exception):
    """dlc has written rows that differ from the original's, or has failed in another way."""


def require(condition, text):
    if not condition:
        raise Wrong(text)


def program(name):
    return os.path.join(os.environ["DLC_BIN"], name)


def dlc(*arguments, **environment):
    """Runs `dlc` with the working directory and cache of `main.py`, and returns its stdout."""
    words = (os.fspath(one) if isinstance(one, os.PathLike) else str(one) for one in arguments)
    command = [program("dlc"), *words]
    environment = {**os.environ, "XDG_CACHE_HOME": os.path.abspath("cache"), **environment}
    result = subprocess.run(command, env=environment, capture_output=True, text=True)
    with open("dlc.log", "a") as log:
        log.write(result.stderr)
    last_line = result.stderr.strip().rpartition("\n")[2]
    if result.returncode == 1 and last_line.startswith("dlc: cannot export"):
        raise Refused(last_line.split(": ", 2)[2])
    require(result.returncode == 0, f"status {result.returncode}: {last_line}")
    return result.stdout


def start(processes, name, *options):
    """Starts a program that ends with the `ExitStack`, and returns its address."""
    command = [program(name), "--listen", "127.0.0.1:0", "--cluster-key", "key", *options]
    log = processes.enter_context(open(f"{name}.log", "a"))
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)
    processes.enter_context(process)
    processes.callback(process.kill)
    return process.stdout.readline().split()[1].decode()


def start_cluster(processes, share, nodes):
    """Starts a cluster, waits for its nodes, and returns a function that runs `dlc` on it."""
    options = ["--introducer", start(processes, "introducer"), "--http", "off", "--share", share]
    for number in range(nodes):
        names = ["--name", f"n{number}", "--data-dir", f"{Path(share).name}-n{number}"]
        node = start(processes, "node", *options, *names, "--join")

    def run(*arguments):
        return dlc("--json", "--node", node, "--cluster-key", "key", *arguments)

    deadline = time.monotonic() + START_SECONDS_MAX
    while True:
        require(time.monotonic() < deadline, "the nodes have not formed a cluster")
        with suppress(Wrong):
            if run("ls") and len(json.loads(run("list_mem"))["members"]) == nodes:
                return run
        time.sleep(0.2)


def infer(model, photographs, *options, **environment):
    """Runs `dlc infer`, and returns the rows, and the images in the same order."""
    dlc("infer", model, photographs, "--out", "rows.jsonl", *options, **environment)
    rows = [json.loads(line) for line in Path("rows.jsonl").read_text().splitlines()]
    os.remove("rows.jsonl")
    require(sorted(row["file"] for row in rows) == sorted(os.listdir(photographs)), "other files")
    return rows, [Image.open(photographs / row["file"]).convert("RGB") for row in rows]


def compare_confidences(rows, expected):
    largest = 0
    for row, confidences in zip(rows, expected):
        largest = max(largest, abs(row["confidence"] - max(confidences.values())))
        for entry in row["top"]:
            largest = max(largest, abs(entry["confidence"] - confidences.get(entry["label"], -1)))
    require(largest <= CONFIDENCE_DIFFERENCE_MAX, f"a confidence differs by {largest:.3f}")
    return f"confidences within {largest:.3f}"


def check_classifier(model, photographs, original=None, classify=originals.classify):
    rows, images = infer(model, photographs, "--top", 3)
    return compare_confidences(rows, classify(original or model, images))


def check_timm(model, photographs):
    prefix = "local-dir:" if os.path.isdir(model) else "hf-hub:"
    return check_classifier(model, photographs, prefix + model, originals.classify_with_timm)


def lowest_cosine(rows, expected):
    smallest = 1
    for row, vector in zip(rows, expected):
        actual = row["embedding"]
        require(len(actual) == len(vector), "the embedding has another dimension")
        lengths = math.hypot(*actual), math.hypot(*vector)
        require(math.isclose(*lengths, rel_tol=0.02), "another length")
        product = sum(one * other for one, other in zip(actual, vector))
        smallest = min(smallest, product / math.prod(lengths))
    return smallest


def compare_embeddings(rows, expected):
    cosine = lowest_cosine(rows, expected)
    require(cosine >= COSINE_MIN, f"the cosine is only {cosine:.4f}")
    return f"cosine {cosine:.5f}"


def check_embedding(model, photographs):
    rows, images = infer(model, photographs)
    return compare_embeddings(rows, originals.embed(model, images))


def check_zero_shot(model, photographs):
    embeddings = check_embedding(model, photographs)
    options = ["--labels", ", ".join(LABELS), "--top", len(LABELS)]
    rows, images = infer(model, photographs, *options)
    again, _ = infer(model, photographs, *options, DLC_PYTHON="false", HF_HUB_OFFLINE="1")
    require(again == rows, "the cached labels give other rows")
    scores = compare_confidences(rows, originals.zero_shot(model, images, LABELS))
    return f"{embeddings}, zero-shot {scores}"


def check_labels_of_table(model, photographs):
    """Checks that a table of embeddings, plain or normalized, gets the labels of its images."""
    options = ["--labels", ", ".join(LABELS), "--top", len(LABELS)]
    expected, _ = infer(model, photographs, *options)
    largest = 0
    for normalize in [[], ["--normalize"]]:
        dlc("infer", model, photographs, "--out", "table.parquet", *normalize)
        printed = dlc("--json", "infer", model, "table.parquet", "--out", "-", *options)
        for row, other in zip(map(json.loads, printed.splitlines()), expected, strict=True):
            require(row["file"] == other["file"], "the table's rows have another order")
            for entry, wanted in zip(row["top"], other["top"], strict=True):
                require(entry["label"] == wanted["label"], f"{row['file']} has other labels")
                largest = max(largest, abs(entry["confidence"] - wanted["confidence"]))
    require(largest <= 1e-4, f"a confidence from the table differs by {largest:.1e}")
    return f"labels of a table within {largest:.0e}"


def check_detector(model, photographs):
    rows, images = infer(model, photographs, "--threshold", 0)
    return compare_boxes(rows, originals.detect(model, images))


def compare_boxes(rows, originals_boxes):
    """Checks that each confident box of dlc is among the original's boxes, and vice versa."""
    distances = []
    for row, expected in zip(rows, originals_boxes):
        require(len(row["boxes"]) == len(expected), f"{row['file']} has another number of boxes")
        for boxes, others in [(row["boxes"], expected), (expected, row["boxes"])]:
            boxes = sorted(boxes, key=lambda box: -box["confidence"])
            limit = max(THRESHOLD, boxes[-1]["confidence"]) + CONFIDENCE_DIFFERENCE_MAX
            count = max(BEST_BOXES, sum(box["confidence"] > limit for box in boxes))
            distances += [distance_to_counterpart(box, others) for box in boxes[:count]]
    require(max(distances) <= BOX_PIXELS_MAX, f"a box differs by {max(distances):.1f} pixels")
    return f"{len(distances) // 2} boxes within {max(distances):.1f} pixels"


def distance_to_counterpart(box, others):
    distances = [
        max(abs(one - corner) for one, corner in zip(box["box"], other["box"]))
        for other in others
        if other["label"] == box["label"]
        and abs(other["confidence"] - box["confidence"]) <= CONFIDENCE_DIFFERENCE_MAX
    ]
    return min(distances, default=math.inf)
