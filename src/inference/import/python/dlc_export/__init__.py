"""Exports models to ONNX, and measures their preprocessing.

`dlc` embeds this package, and runs it on a checkpoint in a sandbox. `dlc.Model` runs it in the
user's own interpreter.

| module | purpose |
|---|---|
| `pipeline` | what the exporter needs to know about a model |
| `from_transformers`, `from_timm`, `from_open_clip` | load a directory as a `Pipeline` |
| `adapters` | applies a PEFT adapter |
| `from_torch`, `from_onnx` | make a `Pipeline` of a module or a file, for `dlc.Model` |
| `outputs` | names a model's outputs and classes |
| `packages` | checks that the libraries are installed |
| `installation` | finds the files of this Python, which the sandbox must allow |
| `preprocessing` | measures the function from an image to a tensor |
| `reference` | runs the original on the `test_images`, and writes the model's description |
| `convert` | writes the graph of a module |
| `branches` | finds code whose trace would depend on the example image |
| `shipping` | writes the graphs without weights that `dlc` ships |

The other half, which downloads, verifies and caches, is in src/inference/import/export.rs.
"""


class Refusal(Exception):
    """The model cannot be exported. The message is a sentence that says why, and what to do."""


def summarize(error):
    """Returns the first line of the error's root cause."""
    while error.__cause__:
        error = error.__cause__
    first_line = str(error).strip().partition("\n")[0]
    return f"{type(error).__name__}: {first_line[:200]}"
