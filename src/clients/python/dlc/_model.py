"""A model that is defined in Python: a module or an ONNX file, with its preprocessing."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
import weakref
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Callable, Iterator, Mapping, Sequence, TypedDict, get_args

from . import _programs, _temporary
from ._errors import InvalidInputError, UnsupportedModelError
from ._links import UntrustedPathError, pin_directory
from ._options import Task
from ._replacement import backup_path, replace_directory

# The subdirectory by which the command line recognizes such a model: see import/file_names.rs.
_EXPORT = "dlc-export"


class Suppression(TypedDict, total=False):
    """The settings of non-maximum suppression. The defaults depend on the detector's family."""

    # A box is dropped if its intersection over union with a better box exceeds this.
    iou: float
    # Whether a box also suppresses boxes of other classes.
    across_classes: bool
    # The maximum number of boxes per image.
    boxes_max: int


class DetectorOutputs(TypedDict, total=False):
    """What the outputs of a detector mean. An error says when dlc needs to be told."""

    # A layout such as "rt-detr" or "yolov8".
    layout: str
    # What follows each box of a YOLO model: "segment", "obb", or for example {"pose": [17, 3]}.
    head: str | dict[str, list[int]]
    # The names of the outputs that have these roles.
    boxes: str
    scores: str
    classes: str


class Model:
    """An exported model. Use it wherever the name or the path of a model is expected.

    The first job checks on test images that dlc's results match the original's, and is refused if
    they differ. The model's files last as long as this object, unless you `save` them.
    """

    def __init__(self, name: str) -> None:
        parent = tempfile.mkdtemp(prefix="dlc-model-", dir=_temporary.root())
        weakref.finalize(self, _remove, parent, os.getpid())
        self._directory = Path(parent, name)
        (self._directory / _EXPORT).mkdir(parents=True)

    def __fspath__(self) -> str:
        return str(self._directory)

    @classmethod
    def from_torch(
        cls,
        module: Any,
        preprocess: Callable[[Any], Any],
        *,
        labels: Sequence[str] | Mapping[Any, str] | None = None,
        task: Task | None = None,
        output: str | None = None,
        nms: Suppression | None = None,
        detector: DetectorOutputs | None = None,
    ) -> Model:
        """Exports a `torch.nn.Module` to ONNX. It needs the extra `export`.

        Args:
            module: Takes a batch of the tensors of `preprocess`. It may return a tensor, a tuple, a
                dictionary or a `ModelOutput`, or be a detector of torchvision. It is not changed.
                A method such as `clip.encode_image` works too.
            preprocess: Any deterministic function from a Pillow image to a tensor or an array. dlc
                calls it about a hundred times to learn how it resizes and normalizes images. The
                function itself does not run in a job.
            labels: The names of the classes. A classifier without them has ImageNet's for 1,000
                classes, and otherwise their indices.
            task: The default is `detection` for a detector whose labels are known, `classification`
                for another model with `labels`, and otherwise `raw`. Scores get a softmax, or a
                sigmoid for `multi-label`, unless they are probabilities already.
                `segmentation` takes scores in [classes, height, width] at any resolution, and
                `matting` and `depth` take one plane.
            output: The name of the output that the task needs, if several could be.
                The items of a tuple are named `output_0`, `output_1` and so on.
            nms: Replaces the non-maximum suppression of a detector.
            detector: Names the layout or the outputs of a detector, if they are ambiguous.

        Raises:
            UnsupportedModelError: The preprocessing is random or cannot be reproduced, the outputs
                do not suit the task, or the module cannot be exported.
        """
        from dlc_export.packages import check_packages

        model = cls(type(module).__name__.lower())
        with _refusals():
            check_packages([], "run `pip install 'dlc-cluster[export]'` with the wheel's path")
            from dlc_export import from_torch

            pipeline = _declare(preprocess, labels, task, output, nms, detector)
            from_torch.write(module, pipeline, model._directory / _EXPORT)
        return model

    @classmethod
    def from_onnx(
        cls,
        path: str | os.PathLike[str],
        preprocess: Callable[[Any], Any],
        *,
        labels: Sequence[str] | Mapping[Any, str] | None = None,
        task: Task | None = None,
        output: str | None = None,
        nms: Suppression | None = None,
        detector: DetectorOutputs | None = None,
    ) -> Model:
        """Pairs an ONNX file with its preprocessing. It needs the extra `onnx`, but not torch.

        The file is untrusted, and runs in a sandbox. Only `preprocess` runs in this interpreter.
        The other arguments and the errors are the same as for `from_torch`.
        """
        from dlc_export.packages import check_modules

        file = Path(path).expanduser()
        model = cls(file.stem.lstrip(".") or "model")
        with _refusals():
            check_modules({"numpy": "numpy", "PIL": "pillow"})
            from dlc_export import from_onnx

            from ._onnx_session import open_session

            pipeline = _declare(preprocess, labels, task, output, nms, detector)
            out = model._directory / _EXPORT
            with open_session(file, out / "model.onnx") as session:
                from_onnx.write(session, pipeline, out)
        return model

    def save(self, directory: str | os.PathLike[str]) -> None:
        """Saves the model in `directory`, from which the command line can run it without Python.

        Only the subdirectory `dlc-export` is written, replacing any model that was saved there.
        After an interruption, either the earlier model or the new model remains.
        """
        target = Path(directory).expanduser() / _EXPORT
        for path in [target, backup_path(target)]:
            if path.exists() and not (path / "description.json").exists():
                raise InvalidInputError(f"{path} is not a saved model: choose another directory")
        try:
            with pin_directory(target.parent) as parent:
                replace_directory(self._directory / _EXPORT, parent / _EXPORT)
        except UntrustedPathError as error:
            raise InvalidInputError(str(error)) from None


def _remove(directory: str, owner: int) -> None:
    """Deletes `directory`, unless this process is a fork of the process `owner`."""
    if os.getpid() == owner:
        shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def _refusals() -> Iterator[None]:
    """Converts the exporter's `Refusal` to an `UnsupportedModelError`."""
    from dlc_export import Refusal

    try:
        yield
    except Refusal as refusal:
        raise UnsupportedModelError(str(refusal)) from refusal.__cause__


def _declare(preprocess: Any, labels: Any, task: Any, output: Any, nms: Any, detector: Any) -> Any:
    """Checks the arguments, and returns them as a `Pipeline` that lacks only its model."""
    from dlc_export.outputs import to_labels
    from dlc_export.pipeline import Pipeline

    if not callable(preprocess):
        raise InvalidInputError("`preprocess` must be a function from a Pillow image to a tensor")
    nms = dict(nms or {})
    if not set(nms) <= set(Suppression.__annotations__) or not 0 <= nms.get("iou", 0) <= 1:
        raise InvalidInputError("`nms` takes `iou` from 0 to 1, `across_classes` and `boxes_max`")
    if task not in (None, *get_args(Task)):
        raise InvalidInputError(f"the task is {task!r}, but must be one of {get_args(Task)}")
    detector = dict(detector or {})
    if not set(detector) <= set(DetectorOutputs.__annotations__):
        raise InvalidInputError(f"`detector` takes {', '.join(DetectorOutputs.__annotations__)}")
    settings = {**nms, **detector}
    task = task or ("detection" if settings else None)
    if settings and task != "detection":
        name = "nms" if nms else "detector"
        raise InvalidInputError(f"`{name}` does not apply to the task {task}: remove it")
    labels = to_labels(labels)
    return Pipeline(
        None, preprocess, task, labels, output, detector=settings, check_outputs=_check_outputs
    )


def _check_outputs(directory: Path) -> None:
    """Raises unless `dlc check-outputs` finds that the model's outputs suit its task."""
    command = [_programs.DLC, "check-outputs", "--", str(directory)]
    refusal = subprocess.check_output(command, stdin=subprocess.DEVNULL, encoding="utf-8")
    if not refusal:
        return
    # The message names command-line options. Replace them with the matching Python arguments.
    refusal = refusal.replace("--output NAME", "`output=NAME`").replace(
        "--task raw", '`task="raw"`'
    )
    raise UnsupportedModelError(re.sub(r"--(task|output)\b", r"`\1`", refusal))
