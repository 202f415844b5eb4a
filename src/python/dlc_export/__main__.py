"""`python -m dlc_export COMMAND MODEL OUT`, where MODEL and OUT are directories.

| COMMAND | effect |
|---|---|
| `check` | fails unless this Python has the packages that MODEL needs |
| `export` | writes the files that `export.py` lists into OUT |
| `embed-labels` | reads OUT/labels.json, and writes OUT/embeddings.json |

Standard output has lines for the user: `step: TEXT`, and at the end possibly `refused: TEXT` or
`failed: TEXT`. Whatever the libraries print goes to standard error, as do tracebacks.
"""

import json
import os
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from . import Refusal
from .packages import check_packages


def refuse_pickle(*_, **__):
    raise Refusal("the model reads a pickle, which can run code: save it as safetensors")


def run(command, directory, out, report):
    config = json.loads((directory / "config.json").read_text("utf-8"))
    library = "timm" if "architecture" in config else "transformers"
    # The backbones of detectors often come from timm.
    has_backbone = "backbone" in config or "backbone_config" in config
    libraries = [library, "timm"] if has_backbone else [library]
    check_packages(libraries, "install that, or unset DLC_PYTHON")
    if command == "check":
        return
    # The libraries would silently leave the adapter out.
    has_adapter = (directory / "adapter_config.json").exists()
    if has_adapter and (library == "timm" or not find_spec("peft")):
        raise Refusal(
            "it has an adapter, which only transformers with PEFT can apply: merge the adapter "
            "with `merge_and_unload`, and save the model in a new directory"
        )
    import_module("torch").load = refuse_pickle
    if command == "export":
        from . import export

        export.write(import_module(f".from_{library}", __package__).load(directory), out, report)
    else:
        from . import zero_shot

        labels = json.loads((out / "labels.json").read_text("utf-8"))
        (out / "embeddings.json").write_text(json.dumps(zero_shot.embed(directory, labels)))


def summarize(error):
    """Returns the first line of the error's root cause."""
    while error.__cause__:
        error = error.__cause__
    first_line = str(error).strip().partition("\n")[0]
    return f"{type(error).__name__}: {first_line[:200]}"


def main():
    command, directory, out = sys.argv[1:]
    messages = os.fdopen(os.dup(1), "w", buffering=1, encoding="utf-8")
    os.dup2(2, 1)
    try:
        run(command, Path(directory), Path(out), lambda text: print("step:", text, file=messages))
    except Refusal as refusal:
        print("refused:", refusal, file=messages)
        sys.exit(1)
    except Exception as error:
        print("failed:", summarize(error), file=messages)
        raise


if __name__ == "__main__":
    main()
