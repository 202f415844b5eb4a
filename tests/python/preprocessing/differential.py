"""Compares dlc's tensors with those of generated functions, on random sizes and modes.

The model is the identity, so a row is the tensor that dlc has made of a file. `mapping_back` checks
the way back, from that tensor to the image.
"""

import functools
import itertools
import json
import re
import subprocess
import tempfile
import warnings
from collections import Counter
from contextlib import suppress
from pathlib import Path
from unittest import mock

import mapping_back
import numpy as np
import onnx
from functions import functions, to_levels
from hypothesis import HealthCheck, Phase, given, seed, settings
from PIL import Image, ImageOps

import dlc
from dlc_export import reference

ROOT = Path(__file__).resolve().parents[3]
MODES = ["RGB", "RGB", "RGB", "RGB", "L", "RGBA", "LA", "P"]
# In 8-bit levels. One wrong row or column of pixels exceeds the second limit.
MEAN_DIFFERENCE_MAX = 0.5
LINE_DIFFERENCE_MAX = 3
ACCEPTED_SHARE_MIN = 0.95
ORIENTATION = 0x112
# How a notice names the modes that dlc converts although the function would not.
MODE_NAMES = {"L": "gray", "LA": "transparent gray", "P": "palette"}


def write_identity(path, rank):
    axes = ", ".join(f"d{axis}" for axis in range(rank))
    text = f"identity (float[{axes}] x) => (float[d0, values] y) {{ y = Flatten(x) }}"
    onnx.save(onnx.parser.parse_model('<ir_version: 8, opset_import: ["" : 17]>' + text), path)


def write_photographs(directory, random):
    sources = sorted((ROOT / "data/photographs").iterdir())
    directory.mkdir()
    for index, mode in enumerate(MODES):
        unit = int(np.exp(random.uniform(np.log(12), np.log(420))))
        sides = random.choice([(4, 3), (3, 4), (3, 2), random.uniform(2, 6, 2)]) * unit
        image = Image.open(random.choice(sources)).convert("RGB").resize(sides.astype(int).tolist())
        image = (
            image.quantize(method=Image.Quantize.FASTOCTREE) if mode == "P" else image.convert(mode)
        )
        if mode.endswith("A"):
            alpha = Image.radial_gradient("L").point(lambda level: 3 * (170 - level))
            image.putalpha(alpha.resize(image.size))
        exif = Image.Exif()
        exif[ORIENTATION] = int(random.choice([1, 1, 1, *range(1, 9)]))
        is_jpeg = mode in ("RGB", "L") and random.random() < 0.6
        # One color of a PNG can be transparent.
        key = {"transparency": image.getpixel((0, 0))} if index in (0, 7) and not is_jpeg else {}
        image.save(
            directory / f"{index}-{mode}.{'jpg' if is_jpeg else 'png'}",
            exif=exif,
            compress_level=1,
            **key,
        )


def run_in_python(function, path, notices):
    """Applies `function` to an image file. Converts the image to RGB first if dlc's `notices` say
    so, or if the function would otherwise fail or return another shape."""
    image = ImageOps.exif_transpose(Image.open(path))
    converted = function(image.convert("RGB"))
    named = notices.partition("transparency")[2].partition("unlike in Python")[0]
    if "converted to RGB first" in named and MODE_NAMES.get(image.mode, "?") in named:
        return converted
    try:
        own = function(image)
    except Exception:
        return converted
    return own if own.shape == converted.shape else converted


def clip_to_black_and_white(function, tensor):
    """Clips a tensor of `function` to the values that stand for black and for white."""
    channels = to_levels(function.apply_operations(Image.new("RGB", (400, 400)))).shape[2]
    shape = (tensor.size // channels, 1, channels)
    black = function.normalize(np.zeros(shape)).reshape(tensor.shape)
    white = function.normalize(np.full(shape, 255.0)).reshape(tensor.shape)
    return tensor.clip(np.minimum(black, white), np.maximum(black, white))


def differences(function, actual, expected):
    """Returns the mean difference in 8-bit levels: overall, and in the worst row or column."""
    scale = 255 * np.mean(np.abs(function.std))
    errors = abs(np.reshape(actual, expected.shape) - expected).squeeze() * scale
    spatial = [axis for axis, size in enumerate(errors.shape) if size > 3]
    others = [tuple(set(range(errors.ndim)) - {axis}) for axis in spatial if len(spatial) == 2]
    return errors.mean(), max((errors.mean(axes).max() for axes in others), default=0)


def judge(function, random, program, work):
    """Returns `accepted`, `refused` or `WRONG`, and the reason."""
    sample = function(Image.new("RGB", (400, 400)))
    write_identity(work / "identity.onnx", 2 if sample.ndim == 1 else 4)
    try:
        model = dlc.Model.from_onnx(work / "identity.onnx", function)
    except dlc.UnsupportedModelError as error:
        return "refused", str(error)
    write_photographs(work / "photographs", random)
    options = ["--full-decode", "--out", work / "rows.jsonl"]
    command = [program, "--node", "private", "infer", model, work / "photographs", *options]
    ended = subprocess.run(command, capture_output=True, text=True)
    if ended.returncode:
        is_refusal = "would not give the results" in ended.stderr
        return "refused" if is_refusal else "WRONG", ended.stderr.strip().rpartition("\n")[2]
    for row in map(json.loads, (work / "rows.jsonl").read_text().splitlines()):
        path = work / "photographs" / row["file"]
        expected = run_in_python(function, path, ended.stderr).astype(np.float32)
        # This difference from Python is allowed only if dlc has told the user about it.
        if "sharp edges clipped at black and white" in ended.stderr:
            expected = clip_to_black_and_white(function, expected)
        image = f"{path.name} of {Image.open(path).size}"
        if len(row["y"]) != expected.size:
            return "WRONG", f"{len(row['y'])} values instead of {expected.shape} for {image}"
        mean, line = differences(function, row["y"], expected)
        if mean > MEAN_DIFFERENCE_MAX or line > LINE_DIFFERENCE_MAX:
            return "WRONG", f"{mean:.2f} levels, and {line:.1f} in a line, for {image}"
    return "accepted", ""


def generate(count, first_seed):
    """Returns `count` functions, deduplicated by their operations with the sizes ignored."""
    found = {}

    @settings(
        max_examples=20,
        database=None,
        deadline=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(functions())
    def collect(function):
        names = [operation.name for operation in function.operations[1:]]
        # Some combinations are not valid Python, such as a color for the padding of a gray image.
        with suppress(Exception):
            for size in [(400, 400), (400, 300)]:
                function(Image.new("RGB", size))
            found.setdefault(re.sub(r"\d{2,}", "", str(names)), function)

    seeds = itertools.count(first_seed)
    while len(found) < count:
        seed(next(seeds))(collect)()
    return list(found.values())[:count]


# Measuring takes most of the time, and each function serves two models.
@mock.patch.object(reference, "Preprocessing", functools.lru_cache(1)(reference.Preprocessing))
def check(program, count, first_seed=0):
    """Tries `count` functions with the command `program`. Returns a summary."""
    verdicts = Counter()
    masks = 0
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for index, function in enumerate(generate(count, first_seed)):
            with tempfile.TemporaryDirectory() as work:
                random = np.random.default_rng([first_seed, index])
                verdict, reason = judge(function, random, program, Path(work))
                if verdict == "accepted" and function.is_in_family:
                    reason, compared = mapping_back.check(function, random, program, Path(work))
                    verdict = "WRONG" if reason else verdict
                    masks += compared
            if verdict != ("accepted" if function.is_in_family else "refused"):
                print(f"function {index} is {verdict}: {function}\n  {reason}", flush=True)
            verdicts[verdict, function.is_in_family] += 1
    wrong = verdicts["WRONG", True] + verdicts["WRONG", False]
    family = sum(number for (_, is_in_family), number in verdicts.items() if is_in_family)
    accepted = verdicts["accepted", True]
    summary = (
        f"of {count} functions {wrong} are accepted and wrong. {accepted} of the {family} "
        f"within the family are accepted, and {verdicts['refused', False]} of the "
        f"{count - family} others refused. {masks} masks were mapped back"
    )
    assert not wrong and masks and accepted >= ACCEPTED_SHARE_MIN * family, summary
    return summary
