"""Exports transformers and timm models to ONNX. `dlc` embeds this package, and runs it offline.

| module | purpose |
|---|---|
| `pipeline` | what the exporter needs to know about a model |
| `from_transformers`, `from_timm` | load a directory as a `Pipeline` |
| `from_torch`, `transforms` | do the same for a module in memory, for `dlc.Model.from_torch` |
| `packages` | checks that the libraries are installed |
| `export` | writes the graph, its configuration, and the reference data for the verification |
| `test_images` | draws the images of the verification |
| `zero_shot` | embeds labels with the text tower of a CLIP-like model |

The other half, which downloads, verifies and caches, is in src/import/export.rs.
"""


class Refusal(Exception):
    """The model cannot be exported. The message is a sentence that says why, and what to do."""
