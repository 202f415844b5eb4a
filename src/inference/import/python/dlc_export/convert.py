"""Converts a module to model.onnx, whose inputs are `pixel_values` and perhaps `pixel_mask`.

A `Pipeline` is the original model with its preprocessing. A `Reference` holds the pipeline's
results for test images, against which dlc later verifies the export.
"""

import io
import logging
import sys
import tempfile
import warnings
from contextlib import ExitStack, contextmanager, redirect_stderr
from unittest import mock

import numpy as np
import torch
from onnxscript import ir

from . import Refusal, summarize
from .branches import check_traceable
from .outputs import MAP_TASKS, flatten
from .preprocessing.values import to_array
from .reference import Reference, stack

# The limit of a model in dlc, as in src/inference/model/onnx.rs.
MODEL_BYTES_MAX = 16e9
# Larger weights go into a file of their own, because a protobuf message holds at most 2 GB.
INLINE_BYTES_MAX = 1e9


class Graph(torch.nn.Module):
    """Applies `function(model, *inputs)`, as a module that owns the model's weights."""

    def __init__(self, model, function, is_users_code=False):
        super().__init__()
        self.model = model
        self.function = function
        # A user's code is checked for branches on pixel values, which a trace would freeze.
        # Libraries skip such branches while they are traced.
        self.is_users_code = is_users_code
        # Whether the export may merge and transpose the weights. The graphs that dlc ships for
        # popular models leave that to ONNX Runtime, because they get their weights later.
        self.folds_weights = True
        self.eval()

    def forward(self, *inputs):
        return tuple(flatten(self.function(self.model, *inputs)).values())

    @torch.no_grad()
    def run(self, arrays, masks):
        """Runs the model on a batch of arrays, and returns its outputs as arrays by name."""
        outputs = flatten(self.function(self.model, *to_inputs(arrays, masks)))
        return {name: to_array(tensor) for name, tensor in outputs.items()}

    def size(self):
        """Returns the size of the model's weights in bytes."""
        tensors = [*self.parameters(), *self.buffers()]
        return sum(tensor.numel() * tensor.element_size() for tensor in tensors)


def to_inputs(arrays, masks):
    return tuple(torch.tensor(array) for array in (arrays, masks) if array is not None)


def write(graph, pipeline, out, report, exporters=None):
    """Writes model.onnx, its description and the original's test results into `out`.

    Calls `report` with the name of each step. `exporters` are tried in order, with a batch size
    of 1. By default, both of PyTorch's exporters are tried, and a dynamic batch size if possible.
    """
    if graph.size() > MODEL_BYTES_MAX:
        raise Refusal(
            f"the model has {graph.size() / 1e9:.1f} GB of float32 weights, but the limit is "
            f"{MODEL_BYTES_MAX / 1e9:.0f} GB: choose a smaller variant"
        )
    with torch.no_grad():
        reference = Reference(pipeline, out, report)
    if pipeline.check_outputs:
        # Check that the outputs suit the task before the conversion, which takes minutes. The check
        # reads description.json, so write that file with a provisional batch size.
        reference.write(1, reference.form())
        pipeline.check_outputs(out)
    report("converting the model to ONNX, which can take a few minutes")
    # Each attempt is an exporter and a batch size, where None is a dynamic size.
    attempts = [(exporter, 1) for exporter in exporters or (with_dynamo, with_torchscript)]
    if reference.preprocessing.has_fixed_size and not exporters and reference.takes_batches():
        attempts.insert(0, (with_dynamo, None))
    errors = []
    for exporter, batch_size in attempts:
        try:
            # The exporters warn of their own deprecations, and of what the verification checks.
            with warnings.catch_warnings(), silenced(), symbolic_sizes(graph, pipeline):
                warnings.simplefilter("ignore")
                exporter(graph, *example(reference, batch_size), list(reference.shapes), out)
        except Refusal:
            raise
        except Exception as error:
            errors.append(error)
        else:
            reference.write(batch_size, reference.form())
            return
    cause = errors[0]
    raise Refusal(f"PyTorch cannot export the model to ONNX ({summarize(cause)})") from cause


@contextmanager
def silenced():
    """Suppresses logging and standard error, to which a failing export prints whole graphs."""
    level = logging.root.manager.disable
    logging.disable()
    try:
        with redirect_stderr(io.StringIO()):
            yield
    finally:
        logging.disable(level)


class SymbolicInt(type):
    """The type of a stand-in for `int`, which leaves the sizes of a trace symbolic."""

    def __instancecheck__(cls, value):
        return isinstance(value, int)

    def __call__(cls, value=0, *arguments):
        if isinstance(value, (torch.SymInt, torch.SymFloat)):
            return torch.sym_int(value)
        return (
            value.long()
            if torch.is_tensor(value) and torch.jit.is_tracing()
            else int(value, *arguments)
        )


@contextmanager
def symbolic_sizes(graph, pipeline):
    """Replaces `int` in the code of a per-pixel model, so that traced sizes stay symbolic.

    Depth Anything resizes its map to `int(size)`, which would be the example's size forever.
    """
    layers = graph.modules() if pipeline.task in MAP_TASKS else []
    names = {type(layer).__module__ for layer in layers} & set(sys.modules) - {__name__}
    stand_in = SymbolicInt("int", (), {})
    with ExitStack() as stack:
        for name in names:
            if not name.startswith("torch."):
                stack.enter_context(
                    mock.patch.object(sys.modules[name], "int", stand_in, create=True)
                )
        yield


def example(reference, batch_size):
    """Returns the inputs for a trace, and the dynamic axes of each by its name."""
    # A dynamic batch is traced with two images, because the tracer treats a size of 1 as constant.
    samples = reference.samples[:1] * (batch_size or 2)
    masks = stack([sample.mask for sample in samples])
    inputs = to_inputs(np.stack([sample.array for sample in samples]), masks)
    axes = {"pixel_values": [], "pixel_mask": []}
    if not reference.preprocessing.has_fixed_size:
        form = reference.form()
        first = 1 if form["is_channels_last"] or form["lacks_channel_axis"] else 2
        axes = {"pixel_values": [first, first + 1], "pixel_mask": [1, 2]}
    batch_axis = [] if batch_size else [0]
    return inputs, {name: batch_axis + axes[name] for name in list(axes)[: len(inputs)]}


def with_dynamo(graph, inputs, dynamic_axes, output_names, out):
    shapes = [dict.fromkeys(axes, torch.export.Dim.DYNAMIC) for axes in dynamic_axes.values()]
    program = torch.onnx.export(
        graph,
        inputs,
        dynamo=True,
        dynamic_shapes=(tuple(shapes),),
        input_names=list(dynamic_axes),
        output_names=output_names,
        optimize=graph.folds_weights,
        verbose=False,
    )
    strip_metadata(program.model)
    program.save(out / "model.onnx", external_data=graph.size() > INLINE_BYTES_MAX)


def with_torchscript(graph, inputs, dynamic_axes, output_names, out):
    """Writes model.onnx with PyTorch's TorchScript exporter.

    The older exporter copes with shapes that depend on data, and with scripted modules.
    """
    if graph.is_users_code:
        check_traceable(graph, inputs)
    weights = "model.onnx.data" if graph.size() > INLINE_BYTES_MAX else None
    folds_weights = graph.folds_weights
    if any(isinstance(module, torch.jit.ScriptModule) for module in graph.modules()):
        # The exporter's own tracer cannot call such a module.
        graph = torch.jit.trace(graph, inputs, check_trace=False)
    names = {name: {axis: f"{name}_{axis}" for axis in axes} for name, axes in dynamic_axes.items()}
    with tempfile.TemporaryDirectory(dir=out) as scratch:
        path = f"{scratch}/model.onnx"
        torch.onnx.export(
            graph,
            inputs,
            path,
            dynamo=False,
            do_constant_folding=folds_weights,
            dynamic_axes=names,
            input_names=list(dynamic_axes),
            output_names=output_names,
        )
        # Save the model again, because the exporter gives each tensor of a large model
        # a file of its own.
        ir.save(ir.load(path), out / "model.onnx", external_data=weights)


def strip_metadata(model):
    """Makes the file reproducible: PyTorch records stack traces, with paths and line numbers."""
    for graph in [*model.graphs(), *model.functions.values()]:
        values = [*graph.inputs, *getattr(graph, "initializers", {}).values()]
        values += [value for node in graph for value in node.outputs]
        for item in [graph, *graph, *values]:
            item.metadata_props.clear()
            item.doc_string = None
