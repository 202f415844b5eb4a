"""Exports a `torch.nn.Module` with its preprocessing, in the user's own interpreter."""

import copy
import dataclasses
import inspect

import torch

from . import Refusal, convert, summarize
from .convert import Graph
from .pipeline import box_predictions
from .preprocessing.values import call

BOX_OUTPUTS = ("boxes", "scores", "labels")


def write(module, pipeline, out):
    """Exports a copy of `module` to ONNX, with its description, into the directory `out`.

    `pipeline` holds the user's settings. This function supplies its field `run`.
    """
    method = None
    if inspect.ismethod(module):
        method = module.__name__
        module = module.__self__
    if not isinstance(module, torch.nn.Module):
        raise Refusal(f"the module is a {type(module).__name__}, and no torch.nn.Module")
    model = copy_module(module).cpu().float().eval()
    if resizer := find_resizer(model):
        graph, pipeline = torchvision_detector(model, resizer, pipeline)
        # The newer exporter fails on these models, after minutes.
        exporters = [convert.with_torchscript]
    else:
        graph = Graph(model, caller(model, method), is_users_code=True)
        exporters = None
    task = pipeline.task
    # A model of transformers says in its configuration whether it is a multi-label classifier.
    problem = getattr(getattr(model, "config", None), "problem_type", None)
    if problem == "multi_label_classification" and pipeline.labels and not pipeline.task:
        task = "multi-label"
    model_type = find_model_type(model) if task == "embedding" else None
    pipeline = dataclasses.replace(pipeline, run=graph.run, task=task, model_type=model_type)
    convert.write(graph, pipeline, out, lambda _step: None, exporters)


def find_model_type(model):
    """Returns the `model_type` of the outermost layer that comes from transformers, or None."""
    for layer in model.modules():
        if model_type := getattr(getattr(layer, "config", None), "model_type", None):
            return str(model_type)
    return None


def copy_module(module):
    """Returns a deep copy, including tensors computed from parameters, as by `weight_norm`."""
    values = [value for layer in module.modules() for value in vars(layer).values()]
    computed = [value for value in values if torch.is_tensor(value) and not value.is_leaf]
    try:
        return copy.deepcopy(module, {id(value): value.detach().clone() for value in computed})
    except Exception as error:
        raise Refusal(f"the module cannot be copied ({summarize(error)})") from error


def caller(model, method):
    """Returns a function that calls the model, or its `method`, as its user would."""
    parameters = {}
    if not isinstance(model, torch.jit.ScriptModule):
        parameters = inspect.signature(getattr(model, method or "forward")).parameters

    def call_model(model, pixel_values, pixel_mask=None):
        function = getattr(model, method) if method else model
        arguments = {"pixel_mask": pixel_mask} if "pixel_mask" in parameters else {}
        # A model of transformers may take text first.
        if "pixel_values" in parameters:
            return function(pixel_values=pixel_values, **arguments)
        return function(pixel_values, **arguments)

    return call_model


def find_resizer(model):
    """Returns the layer with which a detector of torchvision resizes its images, or None."""
    layers = (
        layer for layer in model.modules() if type(layer).__name__ == "GeneralizedRCNNTransform"
    )
    return next(layers, None)


def torchvision_detector(model, resizer, pipeline):
    """Returns a detector's `Graph` and `Pipeline`, with its resize moved into the preprocessing.

    The graph would compute the new size in single precision, and so sometimes miss it by a pixel.
    Nodes would also have to pass it every pixel of a large image.
    """
    if pipeline.task not in (None, "detection"):
        raise Refusal(f'the module is a detector: use task="detection" instead of {pipeline.task}')
    resize = resizer.resize

    def to_tensor(image):
        return torch.from_numpy(call(pipeline.preprocess, image)[0])

    def detect(model, pixel_values):
        # Disable the resize for this call. Deleting the attribute restores the class's method.
        resizer.resize = lambda image, target: (image, target)
        try:
            [found] = model([pixel_values[0]])
        finally:
            del resizer.resize
        return {name: found[name][None] for name in BOX_OUTPUTS}

    def predict(image):
        [found] = model([to_tensor(image)])
        if len(found["labels"]) and 0 < len(pipeline.labels) <= found["labels"].max():
            raise Refusal(
                f"the module predicts class {found['labels'].max()}, but there are only "
                f"{len(pipeline.labels)} labels: the first one belongs to the background"
            )
        return box_predictions(found, pipeline.labels)

    return Graph(model, detect), dataclasses.replace(
        pipeline,
        task="detection",
        preprocess=lambda image: resize(to_tensor(image))[0],
        # The module does not apply the user's `nms` settings, so its boxes are then no reference.
        predict=None if pipeline.detector else predict,
    )
