"""Turns the weights of an exported graph into graph inputs, named as in the checkpoint.

dlc ships such graphs for popular models, and fills in the weights of the user's checkpoint.
"""

import copy
import hashlib
import math
from collections import defaultdict

import numpy as np
import onnx
import onnxscript.optimizer
import safetensors.numpy
from onnxscript import ir
from safetensors import safe_open

from ..convert import strip_metadata
from ..from_transformers import UNUSED_PARAMETERS

FILE = "model.safetensors"
# The maximum number of elements in a constant that stays in the graph, such as a shape. A larger
# constant is probably a weight that constant folding has hidden.
CONSTANT_VALUES_MAX = 1024


def describe(checkpoint, scores):
    """Returns the type and the shape of each tensor, by its name in the file.

    `scores` is the number of classes, or None for a model without logits. In the shapes of the
    classification head, that size becomes None, because fine-tuning may change it.
    """
    tensors = {}
    with safe_open(checkpoint / FILE, "numpy") as file:
        for name in file.offset_keys():
            tensor = file.get_slice(name)
            tensors[name] = {
                "dtype": tensor.get_dtype(),
                "shape": [None if size == scores else size for size in tensor.get_shape()],
                "is_optional": name.endswith(UNUSED_PARAMETERS),
            }
    head = [name for name, tensor in tensors.items() if None in tensor["shape"]]
    assert len(head) == (2 if scores else 0), f"{head} are not the weight and the bias of a head"
    return tensors


def fingerprint(array):
    return array.shape, hashlib.sha256(array.tobytes()).digest()


def make_distinct(checkpoint):
    """Changes the last bits of one value in each tensor that equals another tensor.

    Even trained models have such tensors: two biases that are added get the same gradients.
    """
    tensors = safetensors.numpy.load_file(checkpoint / FILE)
    seen = set()
    for name in sorted(tensors):
        array = tensors[name]
        while array.dtype == np.float32 and fingerprint(array) in seen:
            array.flat[0] = np.nextafter(array.flat[0], np.float32("inf"))
        seen.add(fingerprint(array))
    # The file may be a symbolic link into the Hugging Face cache, which must not be overwritten.
    (checkpoint / FILE).unlink()
    safetensors.numpy.save_file(tensors, checkpoint / FILE)


def detach(path, parameters, checkpoint, tensors):
    """Returns the optimized graph of the ONNX file `path`, with an input for each of `parameters`.

    `parameters` is the PyTorch module's state dict, and `tensors` is the result of `describe`.

    transformers renames tensors while it loads them. Their values show which name each tensor had
    in the file, because `make_distinct` has given each tensor values of its own.
    """
    names = defaultdict(list)
    with safe_open(checkpoint / FILE, "numpy") as file:
        for name in tensors:
            names[fingerprint(file.get_tensor(name))].append(name)
    # The export of a large model has even its constants in a second file.
    model = ir.external_data.load_to_model(ir.load(path))
    graph = model.graph
    for value in list(graph.initializers.values()):
        if value.name not in parameters:
            continue
        del graph.initializers[value.name]
        if not value.uses():
            continue
        found = names[fingerprint(value.const_value.numpy())]
        assert len(found) == 1, f"{value.name} has the values of {found}, and not of one tensor"
        assert tensors[found[0]]["dtype"] == "F32", f"{found[0]} is not float32"
        value.name = found[0]
        value.const_value = None
        graph.inputs.append(value)
    for value in graph.initializers.values():
        assert math.prod(value.shape) <= CONSTANT_VALUES_MAX, f"{value.name} may be a weight"
    # The optimizer does not know the values of inputs, so it cannot fold a weight.
    onnxscript.optimizer.optimize(model)
    for value in graph.inputs:
        if value.name in tensors and None in tensors[value.name]["shape"]:
            free_classes(value, value.shape[0])
    strip_metadata(model)
    return ir.to_proto(model)


def free_classes(value, scores):
    """Makes the number of classes, `scores`, a dynamic dimension of `value` and its dependents."""
    if value.shape is not None:
        value.shape = ir.Shape(["scores" if size == scores else size for size in value.shape])
    for node in value.consumers():
        # An operator such as Reshape could have the number of classes as a constant.
        assert node.op_type in ("Transpose", "MatMul", "Gemm", "Add"), node.op_type
        free_classes(node.outputs[0], scores)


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
