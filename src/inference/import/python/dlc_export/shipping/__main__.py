"""`python -m dlc_export.shipping LIST ARCHIVE DLC`, where DLC is the path of the `dlc` program.

Exports each entry of LIST to an ONNX graph without weights, so that dlc can run it without Python.
For each entry, the archive has NAME.json, then NAME.onnx, and perhaps NAME.text.onnx. If the
environment variable ONLY has a regular expression, only the entries whose names match it are
exported. The others keep their files.

The graph comes from one checkpoint, and is verified with a second checkpoint that has other weights
and another number of classes. So a graph that keeps anything of the first checkpoint fails.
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
from pathlib import Path

import onnx
import torch
import transformers
from PIL import Image

from .. import convert, from_timm, from_transformers
from . import class_token, entries, settings, text_tower, weights
from .reads import Reads

# The number of classes with which a graph is exported. No other size in a graph is likely to equal
# it, or to be larger by one.
EXPORTED_CLASSES = 41
# The number of classes of the second checkpoint, if that is random too.
VERIFIED_CLASSES = 7
SUFFIXES = [".json", ".onnx", ".text.onnx"]


class Export:
    """The export of one `entry` in the directory `work`."""

    def __init__(self, entry, work):
        self.entry = entry
        self.work = work
        self.library = from_timm if entry.is_timm else from_transformers
        self.first = work / "first"
        self.second = work / "second"
        entry.save_random(self.first, seed=0, classes=EXPORTED_CLASSES)
        if entry.commit:
            entry.save_real(self.second)
        else:
            entry.save_random(self.second, seed=1, classes=VERIFIED_CLASSES)
        self.names = weights.name_by_values(self.first)
        other_shapes = weights.list_shapes(self.second)
        self.shapes = {
            name: weights.generalize(shape, EXPORTED_CLASSES, other_shapes[name])
            for name, shape in weights.list_shapes(self.first).items()
        }

    def report(self, step):
        print(f"{self.entry.name}: {step}", flush=True)

    def run(self, program):
        """Returns the entry's files by their suffixes. `program` is the dlc that verifies them."""
        self.report("finding the settings that mean the same")
        spellings = self.find_spellings()
        if not self.entry.is_timm:
            settings.add_earlier_defaults(self.first)
        graph, _ = self.library.load(self.first)
        second_graph, pipeline = self.library.load(self.second)
        description, scores, bare = self.export_image_graph(graph, pipeline, program)
        files = {".onnx": bare.SerializeToString()}
        tower = None
        if pipeline.text_activation:
            self.report("exporting the text tower")
            tower, bare = text_tower.export(
                graph.model, self.names, self.shapes, self.work / "text"
            )
            text_tower.verify(bare, tower, self.second, second_graph.model)
            files[".text.onnx"] = bare.SerializeToString()
        fields = {
            "repository": self.entry.repository,
            "commit": self.entry.commit,
            "added_head": self.entry.added_head,
            "copies": self.entry.copies,
            "library": "timm" if self.entry.is_timm else self.describe_transformers(),
            "spellings": spellings,
            "tensors": {"shapes": self.shapes, "unused": weights.list_unused(self.shapes)},
            "scores": scores,
            "description": description,
            "text_tower": tower,
        }
        return {".json": json.dumps(fields, sort_keys=True).encode(), **files}

    def describe_transformers(self):
        processor = type(from_transformers.load_processor(self.second)).__name__
        # dlc takes a file without a class for this processor's too.
        directory = self.work / "classless"
        self.entry.write_settings(directory)
        (directory / entries.PROCESSOR).write_text("{}")
        assert type(from_transformers.load_processor(directory)).__name__ == processor
        return {"transformers": {"release": transformers.__version__, "processor": processor}}

    def find_spellings(self):
        original = self.work / "original"
        self.entry.write_settings(original)
        if self.entry.is_timm:
            return settings.of_timm(original, self.first)
        reads = Reads()
        with reads.record(), torch.no_grad():
            from_transformers.load_config(original)
            graph, pipeline = from_transformers.load(self.first)
            image = Image.new("RGB", (300, 200))
            graph(pipeline.preprocess(image))
            if pipeline.text_activation:
                graph.model.get_text_features(input_ids=torch.zeros(1, 2, dtype=torch.long))
        return settings.of_transformers(original, self.first, reads)

    def export_image_graph(self, graph, pipeline, program):
        """Returns the description, the general shape of the scores, and the verified bare graph."""
        # Disable constant folding, so that the graph's weights stay equal to the checkpoint's.
        graph.folds_weights = False
        # This is the layout of a saved `dlc.Model`, which the program verifies on its first use.
        out = self.work / self.entry.name / "dlc-export"
        out.mkdir(parents=True)
        convert.write(graph, pipeline, out, self.report)
        bare = weights.detach(out / "model.onnx", graph.state_dict(), self.names, self.shapes)
        bare = class_token.select_early(bare)
        (out / "model.onnx.data").unlink(missing_ok=True)
        onnx.save(weights.attach(bare, self.second), out / "model.onnx")
        # `--node private` uses a temporary node instead of a running cluster.
        verification = [program, "--node", "private", "models", "show", out.parent]
        subprocess.run(verification, check=True, stdout=subprocess.DEVNULL)

        description = json.loads((out / "description.json").read_text())
        description.update(samples=[], labels=self.list_default_labels())
        return description, find_scores(bare, description), bare

    def list_default_labels(self):
        """A checkpoint of transformers has its labels, but timm keeps ImageNet's in its code."""
        return from_timm.imagenet_labels("imagenet-1k") if self.entry.is_timm else []


def find_scores(bare, description):
    """Returns the general shape of the output `logits` for one image, or None without classes."""
    for output, observed in zip(bare.graph.output, description["outputs"]):
        if output.name == "logits":
            sizes = output.type.tensor_type.shape.dim[1:]
            shape = [
                weights.exported_size(size) or other
                for size, other in zip(sizes, observed["shape"])
            ]
            return weights.generalize(shape, EXPORTED_CLASSES, observed["shape"])
    return None


def read_archive(path):
    if not path.exists():
        return {}
    with tarfile.open(path) as archive:
        return {member.name: archive.extractfile(member).read() for member in archive}


def write_archive(path, listed, files):
    """Writes a tar.gz without times or owners, so that equal graphs give equal bytes."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for name in [entry.name + suffix for entry in listed for suffix in SUFFIXES]:
            if name in files:
                member = tarfile.TarInfo(name)
                member.size = len(files[name])
                archive.addfile(member, io.BytesIO(files[name]))
    path.write_bytes(gzip.compress(content.getvalue(), mtime=0))


def main():
    list_path, archive_path, program = map(Path, sys.argv[1:])
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    listed = entries.read_list(list_path)
    files = read_archive(archive_path)
    for entry in listed:
        if re.search(os.environ.get("ONLY", ""), entry.name):
            with tempfile.TemporaryDirectory() as work:
                exported = Export(entry, Path(work)).run(program)
            files.update({entry.name + suffix: data for suffix, data in exported.items()})
        write_archive(archive_path, listed, files)


if __name__ == "__main__":
    main()
