"""A model that exists only in this interpreter."""

from __future__ import annotations

import shutil
import tempfile
import weakref
from pathlib import Path
from typing import Any, Literal, Sequence

from ._errors import UnsupportedModelError


class Model:
    """An exported model. Use it wherever the name or the path of a model is expected."""

    def __init__(self, name: str) -> None:
        parent = tempfile.mkdtemp(prefix="dlc-model-")
        weakref.finalize(self, shutil.rmtree, parent, ignore_errors=True)
        self._directory = Path(parent, name)

    def __fspath__(self) -> str:
        return str(self._directory)

    @classmethod
    def from_torch(
        cls,
        module: Any,
        transform: Any,
        *,
        labels: Sequence[str] | None = None,
        task: Literal["classification", "embedding"] | None = None,
    ) -> Model:
        """Exports a `torch.nn.Module` to ONNX. It needs the extra `export`.

        Each job first compares dlc with `module(transform(image))` on test images, from the file to
        the row, and is refused if they disagree.

        Args:
            module: Maps [batch, channels, height, width] to [batch, values]. It is not changed.
            transform: The evaluation transform, of torchvision or timm: a resize, optionally a
                center crop, the conversion to a tensor, and optionally a normalization.
            labels: The names of the classes. The default is ImageNet's for 1,000 classes, and
                otherwise their indices.
            task: By default, the values are logits if there are `labels` or the module ends with a
                linear layer, and otherwise an embedding.

        Raises:
            UnsupportedModelError: It names a step of the transform that dlc cannot reproduce, or
                says why the module cannot be exported.
        """
        from dlc_export import Refusal, from_torch

        model = cls(type(module).__name__.lower())
        try:
            from_torch.write(module, transform, labels, task, model._directory / "unverified")
        except Refusal as refusal:
            raise UnsupportedModelError(str(refusal)) from refusal.__cause__
        return model
