"""Writes the graphs without weights that `dlc` ships. `make graphs` runs this package.

| module | purpose |
|---|---|
| `__main__` | exports and verifies each listed model, and writes the archive |
| `weights` | turns the weights of a graph into inputs, which have their names in the checkpoint |
| `settings` | finds all spellings of a model's settings that mean the same to its library |

The other half, which chooses a graph and binds a checkpoint to it, is src/import/export/shipped.rs.

With these ONNX graphs, dlc runs popular models and their fine-tuned copies without Python.
"""
