"""Turns the weights of an exported graph into graph inputs, named as in the checkpoint.

dlc ships such graphs for popular models, and fills in the weights of the user's checkpoint.
"""

import copy
import hashlib
import math
import re

import onnx
import onnxscript.optimizer
from onnxscript import ir
from safetensors import safe_open

from ..convert import strip_metadata
from ..from_transformers import UNUSED_PARAMETERS

FILE = "model.safetensors"
# The maximum number of elements in a constant that stays in the graph, such as a shape. A larger
# constant is probably a weight that constant folding has hidden.
CONSTANT_VALUES_MAX = 1024
# transformers 4 has saved these buffers, which its successor computes.
UNUSED_BUFFERS = ("position_ids",)
# In transformers 4, the heads of RT-DETR's decoder had a second name, without this prefix.
SECOND_NAME = re.compile(r"model\.decoder\.((?:class|bbox)_embed\..*)")
# The name of a dimension that counts classes is this prefix, and then its size in the export.
FREED = "classes_"


def list_shapes(checkpoint):
    """Returns the shape of each tensor that inference uses, by its name in the file."""
    with safe_open(checkpoint / FILE, "numpy") as file:
        names = [name for name in file.offset_keys() if not name.endswith(UNUSED_PARAMETERS)]
        return {name: file.get_slice(name).get_shape() for name in names}


def list_unused(names):
    """Returns the endings of the names of further tensors that the library ignores."""
    second_names = [match[1] for match in map(SECOND_NAME.fullmatch, names) if match]
    return [*UNUSED_PARAMETERS, *UNUSED_BUFFERS, *sorted(second_names)]


def generalize(shape, classes, other_shape):
    """Returns `shape` with `{"classes_plus": N}` for each size that depends on the `classes`.

    `other_shape` belongs to the same tensor in a model with another number of classes.
    """
    assert len(shape) == len(other_shape)
    sizes = []
    for size, other in zip(shape, other_shape):
        # A detector may have one more class, for "no object".
        assert size == other or size - classes in (0, 1), (
            f"{shape} does not count {classes} classes"
        )
        sizes.append(size if size == other else {"classes_plus": size - classes})
    return sizes


def fingerprint(array):
    return array.shape, hashlib.sha256(array.tobytes()).digest()


def name_by_values(checkpoint):
    """Returns the name of each tensor in the file, by its `fingerprint`.

    transformers renames tensors while it loads them. Their values show which name each tensor had
    in the file, because each has random values of its own.
    """
    names = {}
    with safe_open(checkpoint / FILE, "numpy") as file:
        for name in list_shapes(checkpoint):
            other = names.setdefault(fingerprint(file.get_tensor(name)), name)
            assert other == name, f"{name} has the values of {other}"
    return names


def detach(path, parameters, names, shapes):
    """Returns the optimized graph of the ONNX file `path`, with an input for each of `parameters`.

    `parameters` is the PyTorch module's state dict, `names` is the result of `name_by_values`, and
    `shapes` has the result of `generalize` for each tensor.
    """
    # The export of a large model has even its constants in a second file.
    model = ir.external_data.load_to_model(ir.load(path))
    graph = model.graph
    for value in list(graph.initializers.values()):
        if value.name not in parameters:
            continue
        del graph.initializers[value.name]
        if value.uses():
            value.name = names[fingerprint(value.const_value.numpy())]
            value.const_value = None
            graph.inputs.append(value)
    for value in graph.initializers.values():
        assert math.prod(value.shape) <= CONSTANT_VALUES_MAX, f"{value.name} may be a weight"
    # The optimizer does not know the values of inputs, so it cannot fold a weight.
    onnxscript.optimizer.optimize(model)
    for value in list(graph.inputs):
        if value.name in shapes and not value.uses():
            graph.inputs.remove(value)
        elif value.name in shapes:
            counts = zip(value.shape, shapes[value.name])
            free_sizes(value, {size for size, general in counts if size != general})
    strip_metadata(model)
    return ir.to_proto(model)


def free_sizes(weight, sizes):
    """Makes these `sizes` dynamic in the declared shapes of `weight` and of its dependents.

    A constant, such as the argument of a Reshape, could still have one of these sizes. The
    verification would notice that, because it has another number of classes.
    """
    pending = [weight] if sizes else []
    seen = set(pending)
    while pending:
        value = pending.pop()
        if value.shape is not None:
            named = [f"{FREED}{size}" if size in sizes else size for size in value.shape]
            value.shape = ir.Shape(named)
        outputs = {output for node in value.consumers() for output in node.outputs}
        pending.extend(outputs - seen)
        seen |= outputs


def exported_size(dimension):
    """Returns the size that `free_sizes` has replaced by an ONNX `dimension`, or None."""
    name = dimension.dim_param
    return int(name.removeprefix(FREED)) if name.startswith(FREED) else None


def attach(bare, checkpoint):
    """Returns a copy of the graph `bare` with the weights of `checkpoint`."""
    model = copy.deepcopy(bare)
    with safe_open(checkpoint / FILE, "numpy") as file:
        names = set(file.keys())
        for value in bare.graph.input:
            if value.name in names:
                model.graph.input.remove(value)
                tensor = onnx.numpy_helper.from_array(file.get_tensor(value.name), value.name)
                model.graph.initializer.append(tensor)
    return model
