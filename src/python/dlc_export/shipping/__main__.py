"""`python -m dlc_export.shipping LIST ARCHIVE DLC`, where DLC is the path of the `dlc` program.

Exports each model in LIST to an ONNX graph without weights, so that dlc can run it without Python.
For each model, the archive has NAME.json and then NAME.onnx. If the environment variable ONLY has a
regular expression, only the models whose lines match it are exported. The others keep their files.
"""

import gzip
import io
import json
import os
import re
import subprocess
import sys
import tarfile
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import huggingface_hub
import onnx
import torch
import transformers
from huggingface_hub.errors import EntryNotFoundError

from .. import convert, from_timm, from_transformers
from . import settings, weights

# The number of classes of a classification head that is added to a model. No other dimension is
# likely to equal it, so the dimensions that count classes can be recognized.
ADDED_CLASSES = 37


class ListedModel(NamedTuple):
    """A line of models/graphs.txt, which lists the models whose graphs dlc ships."""

    repository: str
    commit: str
    # The class of transformers that adds a head to the model, or an empty string.
    head: str = ""

    @property
    def name(self):
        return f"{self.repository} {self.head}".strip().replace("/", "--").replace(" ", "--")


def download(model, directory):
    """Puts the checkpoint into the new `directory`."""
    directory.mkdir()
    for name in ["config.json", "preprocessor_config.json", weights.FILE]:
        # timm has no file for its preprocessing.
        with suppress(EntryNotFoundError):
            cached = huggingface_hub.hf_hub_download(model.repository, name, revision=model.commit)
            (directory / name).symlink_to(cached)
    if model.head:
        torch.manual_seed(0)
        head_class = getattr(transformers, model.head)
        classifier = head_class.from_pretrained(directory, num_labels=ADDED_CLASSES)
        # Saving must not write through the links into the cache.
        (directory / "config.json").unlink()
        (directory / weights.FILE).unlink()
        classifier.save_pretrained(directory)


def export(model, work, program):
    """Exports `model` in the directory `work`, and verifies it with the dlc executable `program`.

    Returns its JSON description and its ONNX graph without weights, both as bytes.
    """
    checkpoint = work / "checkpoint"
    download(model, checkpoint)
    # The graph's weights are matched to the checkpoint's tensors by value, so no two may be equal.
    weights.make_distinct(checkpoint)
    is_timm = "architecture" in json.loads((checkpoint / "config.json").read_text())
    graph, pipeline = (from_timm if is_timm else from_transformers).load(checkpoint)
    # Disable constant folding, so that the graph's weights stay equal to the checkpoint's tensors.
    graph.folds_weights = False
    # This is the layout of a saved `dlc.Model`, which the program verifies on its first use.
    out = work / model.name / "dlc-export"
    out.mkdir(parents=True)
    convert.write(graph, pipeline, out, lambda step: print(f"{model.name}: {step}", flush=True))
    description = json.loads((out / "description.json").read_text())
    shapes = {output["name"]: output["shape"] for output in description["outputs"]}
    tensors = weights.describe(checkpoint, shapes["logits"][-1] if "logits" in shapes else None)
    bare = weights.detach(out / "model.onnx", graph.state_dict(), checkpoint, tensors)

    # Put the weights back into the graph that will be shipped, so that this graph is verified.
    (out / "model.onnx.data").unlink(missing_ok=True)
    onnx.save(weights.attach(bare, checkpoint), out / "model.onnx")
    # `--node private` uses a temporary node instead of a running cluster.
    verification = [program, "--node", "private", "models", "show", out.parent]
    subprocess.run(verification, check=True, stdout=subprocess.DEVNULL)

    # A checkpoint of transformers has its labels, but timm keeps the ImageNet labels in its code.
    description.update(samples=[], labels=description["labels"] if is_timm else [])
    entry = {
        "repository": model.repository,
        "commit": model.commit,
        "library": "timm" if is_timm else "transformers",
        **(settings.of_timm if is_timm else settings.of_transformers)(checkpoint, graph.model),
        "tensors": tensors,
        "description": description,
    }
    return json.dumps(entry, sort_keys=True).encode(), bare.SerializeToString()


def read_archive(path):
    if not path.exists():
        return {}
    with tarfile.open(path) as archive:
        return {member.name: archive.extractfile(member).read() for member in archive}


def write_archive(path, files):
    """Writes `files` as a tar.gz without times or owners, so that equal graphs give equal bytes."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for name, data in sorted(files.items()):
            member = tarfile.TarInfo(name)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))
    path.write_bytes(gzip.compress(content.getvalue(), mtime=0))


def main():
    list_path, archive_path, program = map(Path, sys.argv[1:])
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    lines = [line for line in list_path.read_text().splitlines() if line and line[0] != "#"]
    models = {line: ListedModel(*re.split("[@ ]", line)) for line in lines}
    names = {model.name for model in models.values()}
    earlier = read_archive(archive_path)
    files = {name: data for name, data in earlier.items() if Path(name).stem in names}
    for line, model in models.items():
        if re.search(os.environ.get("ONLY", ""), line):
            with tempfile.TemporaryDirectory() as work:
                entry, graph = export(model, Path(work), program)
            files.update({f"{model.name}.json": entry, f"{model.name}.onnx": graph})
        write_archive(archive_path, files)


if __name__ == "__main__":
    main()
