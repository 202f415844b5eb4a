"""Exports a `torch.nn.Module` with its transform, in the user's own interpreter."""

import copy
import warnings

from . import Refusal
from .packages import check_packages

IMAGENET_CLASSES = 1000


def write(module, transform, labels, task, out):
    """Writes the files of `export.write` into the new directory `out`."""
    check_packages([], "run `pip install 'dlc-cluster[export]'` with the wheel's path")
    import torch

    from . import export

    out.mkdir(parents=True)
    pipeline = load(module, transform, labels, task)
    try:
        # The exporter warns of its own deprecations.
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", FutureWarning)
            export.write(pipeline, out, lambda _step: None)
    except torch.onnx.OnnxExporterError as error:
        raise Refusal("PyTorch cannot export the module to ONNX: see the cause above") from error


def load(module, transform, labels, task):
    """Returns the `Pipeline` of a classifier or of an embedding model."""
    import torch
    from PIL import Image

    from .pipeline import Graph, Pipeline, class_predictor, classifier_config
    from .transforms import describe

    if not isinstance(module, torch.nn.Module):
        raise Refusal(f"the module is a {type(module).__name__}, and no torch.nn.Module")
    if task not in (None, "classification", "embedding"):
        raise Refusal(f"the task is {task!r}, but must be classification or embedding")
    config = {"pretrained_cfg": describe(transform)}
    model = copy.deepcopy(module).cpu().float().eval()

    def preprocess(image):
        return transform(image.convert("RGB"))[None].as_subclass(torch.Tensor)

    count, ends_with_linear = probe(model, preprocess(Image.new("RGB", (256, 256))))
    is_classifier = labels is not None or ends_with_linear
    if task == "embedding" or (task is None and not is_classifier):
        graph = Graph(model, lambda model, pixels: {"image_embeds": model(pixels).flatten(1)})
        return Pipeline(graph, preprocess, None, {"config.json": config})
    config.update(classifier_config(choose_labels(labels, count), None))
    graph = Graph(model, lambda model, pixels: {"logits": model(pixels).flatten(1)})
    predict = class_predictor(lambda pixels: graph(pixels)["logits"], config)
    return Pipeline(graph, preprocess, predict, {"config.json": config})


def probe(model, pixel_values):
    """Returns the number of values per image, and whether they are those of a linear layer."""
    import torch

    linear_outputs = []
    hooks = [
        layer.register_forward_hook(lambda _layer, _inputs, output: linear_outputs.append(output))
        for layer in model.modules()
        if isinstance(layer, torch.nn.Linear)
    ]
    with torch.no_grad():
        output = model(pixel_values)
    for hook in hooks:
        hook.remove()
    is_tensor = isinstance(output, torch.Tensor)
    if not is_tensor or output.dim() < 2 or output.numel() != output.shape[1]:
        found = f"the shape {list(output.shape)}" if is_tensor else f"a {type(output).__name__}"
        raise Refusal(
            f"the module returns {found}, but must return [batch, values]: wrap it in a module "
            "that does, or export it to ONNX yourself"
        )
    if output.min() >= 0 and output.shape[1] > 1 and abs(output.sum() - 1) < 1e-4:
        raise Refusal("the module returns probabilities, but must return logits: drop its softmax")
    return output.shape[1], any(output is candidate for candidate in linear_outputs)


def choose_labels(labels, count):
    if labels is None and count == IMAGENET_CLASSES:
        from torchvision.models import ResNet18_Weights

        return ResNet18_Weights.DEFAULT.meta["categories"]
    labels = [str(label) for label in (range(count) if labels is None else labels)]
    if len(labels) != count:
        raise Refusal(f"there are {len(labels)} labels, but the module returns {count} values")
    return labels
