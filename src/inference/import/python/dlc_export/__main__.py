"""`python -m dlc_export COMMAND MODEL OUT`, where MODEL and OUT are directories.

| COMMAND | effect |
|---|---|
| `check` | fails unless this Python has the packages that MODEL needs |
| `export` | writes model.onnx and the files that `reference.py` lists into OUT |
| `embed-texts` | reads OUT/texts.json, and writes OUT/embeddings.json |

Standard output has lines for the user: `step: TEXT`, and at the end possibly `refused: TEXT` or
`failed: TEXT`. Whatever the libraries print goes to standard error, as do tracebacks.
"""

import json
import os
import pickle
import sys
from importlib import import_module
from pathlib import Path

from . import Refusal, adapters, summarize
from .packages import check_packages, check_torch_for_pickles

REMEDY = "install that, or unset DLC_PYTHON"
# The number of texts that are embedded at once, which bounds the memory.
TEXT_BATCH = 64


def find_library(directory):
    """Returns the name of the checkpoint's library: "timm", "transformers" or "open_clip".

    Fails unless this Python has the packages that the checkpoint needs.
    """
    if (directory / "config.json").exists():
        config = json.loads((directory / "config.json").read_text("utf-8"))
        library = "timm" if "architecture" in config else "transformers"
        # The backbones of detectors often come from timm.
        has_backbone = "backbone" in config or "backbone_config" in config
        packages = [library, "timm"] if has_backbone else [library]
        # MaskFormer and its successors create their training loss even for inference.
        if "dice_weight" in config:
            packages.append("scipy")
    else:
        library = "open_clip"
        packages = ["open_clip_torch"]
    remedy = REMEDY
    if adapters.read_config(directory):
        packages.append("peft")
        remedy += f". It has an adapter, so you can also {adapters.MERGE}"
    check_packages(["torchvision", *packages], remedy)
    # This early check lets dlc skip a Python whose PyTorch cannot load pickles safely. A file with
    # any name can be a pickle, so `restrict_pickles` repeats the check on every load.
    if any(directory.rglob("*.bin")):
        check_torch_for_pickles(REMEDY)
    return library


def restrict_pickles():
    """Lets every library read only tensors from a pickle, whatever it asks for."""
    torch = import_module("torch")
    load = torch.load

    def load_weights(file, map_location=None, pickle_module=None, **options):
        check_torch_for_pickles(REMEDY)
        try:
            return load(file, map_location, **{**options, "weights_only": True})
        except pickle.UnpicklingError as error:
            raise Refusal(
                "its weights are in a pickle that has more than tensors, and can run code: if you "
                "trust it, load it in Python, and use `dlc.Model.from_torch`"
            ) from error

    torch.load = torch.serialization.load = load_weights


def run(command, directory, out, report):
    library = find_library(directory)
    if command == "check":
        return
    restrict_pickles()
    loader = import_module(f".from_{library}", __package__)
    if command == "export":
        import_module(".convert", __package__).write(*loader.load(directory), out, report)
    else:
        texts = json.loads((out / "texts.json").read_text("utf-8"))
        batches = [texts[start : start + TEXT_BATCH] for start in range(0, len(texts), TEXT_BATCH)]
        (out / "embeddings.json").write_text(json.dumps(loader.embed_texts(directory, batches)))


def find_refusal(error):
    """Returns the `Refusal` in the chain of causes of `error`, or None.

    Libraries wrap the errors of `torch.load` in their own.
    """
    while error and not isinstance(error, Refusal):
        error = error.__cause__ or error.__context__
    return error


def main():
    command, directory, out = sys.argv[1:]
    messages = os.fdopen(os.dup(1), "w", buffering=1, encoding="utf-8")
    os.dup2(2, 1)
    try:
        run(command, Path(directory), Path(out), lambda text: print("step:", text, file=messages))
    except Exception as error:
        if refusal := find_refusal(error):
            print("refused:", " ".join(str(refusal).split()), file=messages)
            sys.exit(1)
        print("failed:", summarize(error), file=messages)
        raise


if __name__ == "__main__":
    main()
