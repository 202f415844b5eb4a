"""Changes one setting at a time. dlc must give the library's rows, or need Python."""

import json
import os
import random
from collections import Counter
from functools import partial

import shipped
from comparison import Refused, Wrong, require
from dlc_export.shipping.settings import ABSENT, change

FILES = ["config.json", "preprocessor_config.json", "tokenizer_config.json"]
# Settings that no saved file has, but that some code of the libraries reads, or once read.
FURTHER_SETTINGS = {
    "config.json": {
        **dict.fromkeys(["is_causal", "is_decoder", "add_cross_attention", "dilation"], True),
        **{"chunk_size_feed_forward": 1, "head_dim": 16, "num_beams": 4, "global_pool": "max"},
    },
    "preprocessor_config.json": {
        **dict.fromkeys(["do_center_crop", "do_pad", "default_to_square"], True),
        **{"max_size": 500, "crop_pct": 0.7, "size": 224, "size_divisor": 32},
    },
    "tokenizer_config.json": {"add_prefix_space": True, "truncation_side": "left"},
}
WORDS = ["gelu", "relu", "silu", "quick_gelu", "learned", "metric", "bilinear", "squash", "border"]
# Changing these would only name another kind of model, or other labels.
KEPT = {"architecture", "architectures", "model_type", "id2label", "label2id", "label_names"}


def list_changes(document, further, generator):
    """Yields the path of each setting, with another value for it."""
    for name, value in further.items():
        yield [name], value
    for name in sorted(set(document) - KEPT):
        value = document[name]
        if isinstance(value, dict):
            inner = list_changes(value, further if "model_type" in value else {}, generator)
            yield from (([name, *path], other) for path, other in inner)
        else:
            other = draw_other(value, generator)
            yield [name], generator.choice([other, other, other, None, ABSENT])


def draw_other(value, generator):
    if isinstance(value, bool) or value is None:
        return not value
    if isinstance(value, int):
        return generator.choice([value - 1, value + 1, value // 2, value + 32])
    if isinstance(value, float):
        return generator.choice([value * 0.8, value + 0.1, 0.0])
    if isinstance(value, list) and value:
        return [*value[:-1], draw_other(value[-1], generator)]
    return generator.choice(WORDS)


def judge(directory, photographs):
    """Returns what dlc has done with the checkpoint, and fails if that is wrong."""
    try:
        result = shipped.run(directory, photographs)
    except (Refused, Wrong) as error:
        require("needs Python" in str(error), str(error))
        return "take the exporter"
    try:
        shipped.compare(directory, *result)
    except Wrong:
        raise
    # The libraries refuse a file with errors of any type.
    except Exception:
        return "have no rows in the library"
    return "give the library's rows"


def check_changes(repository, photographs):
    generator = random.Random(f"{repository} {os.environ.get('SEED', 0)}")
    directory = shipped.save_random(shipped.find_entry(repository))
    require(judge(directory, photographs) == "give the library's rows", "no graph fits")
    outcomes = Counter()
    files = [name for name in FILES if (directory / name).exists()]
    for _ in range(int(os.environ.get("CASES") or 12)):
        name = generator.choice([*files, *files[:2]])
        text = (directory / name).read_text()
        document = json.loads(text)
        path, value = generator.choice([*list_changes(document, FURTHER_SETTINGS[name], generator)])
        (directory / name).write_text(json.dumps(change(document, path, value)))
        try:
            outcomes[judge(directory, photographs)] += 1
        except Wrong as error:
            raise Wrong(f"with {'.'.join(path)} = {value!r} in {name}, {error}") from None
        (directory / name).write_text(text)
    return ", ".join(f"{count} changes {outcome}" for outcome, count in sorted(outcomes.items()))


def list_cases():
    return {repository: partial(check_changes, repository) for repository in shipped.FAMILIES}
