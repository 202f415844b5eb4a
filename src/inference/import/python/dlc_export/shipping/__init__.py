"""Writes the graphs without weights that `dlc` ships. `make graphs` runs this package.

| module | purpose |
|---|---|
| `__main__` | exports and verifies each entry of models/graphs.toml, and writes the archive |
| `entries` | reads that list, and saves checkpoints of an entry with real or random weights |
| `text_tower` | exports the text tower of CLIP and SigLIP |
| `weights` | turns the weights of a graph into inputs, which have their names in the checkpoint |
| `class_token` | removes the work of a last layer that no output needs |
| `settings` | finds all spellings of a model's settings that mean the same to its library |
| `reads` | records which settings transformers reads |

The other half, which chooses a graph and binds a checkpoint to it, is import/export/shipped.rs.

With these ONNX graphs, dlc runs popular models and their fine-tuned copies without Python.
"""
