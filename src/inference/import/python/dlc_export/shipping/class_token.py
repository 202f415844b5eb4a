"""Removes the work of a vision transformer's last layer that no output needs.

ViT, CLIP and DINOv2 compute their last layer for all tokens, and then keep only the class token.
After the last attention, each operator treats each token alone. So the class token can be selected
right there, which saves about 5 % of the time of a model with twelve layers.
"""

from collections import defaultdict

import numpy
import onnx
from onnx import helper, numpy_helper

# Operators that treat each element alone, if their weights are vectors.
ELEMENTWISE = {"Add", "Div", "Erf", "Gelu", "Mul", "Sigmoid", "Tanh"}
# The axis of the tokens in a value of the shape [batch, tokens, features].
TOKEN_AXIS = 1
INDEX_NAME = "dlc/class_token"


class Values:
    """What is known about the values of a graph whose first input is the images."""

    def __init__(self, graph):
        self.users = defaultdict(list)
        self.variable = {graph.input[0].name}
        for node in graph.node:
            for name in node.input:
                self.users[name].append(node)
            if self.variable.intersection(node.input):
                self.variable.update(node.output)
        self.outputs = {output.name for output in graph.output}
        self.initializers = {tensor.name: tensor for tensor in graph.initializer}
        # A dynamic size is 0.
        self.shapes = {tensor.name: list(tensor.dims) for tensor in graph.initializer}
        for value in [*graph.input, *graph.value_info]:
            if value.type.tensor_type.HasField("shape"):
                sizes = value.type.tensor_type.shape.dim
                self.shapes[value.name] = [size.dim_value for size in sizes]

    def rank(self, name):
        return len(self.shapes[name]) if name in self.shapes else None

    def selects_class_token(self, node):
        if node.op_type != "Gather" or read_axis(node, default=0) != TOKEN_AXIS:
            return False
        tokens, index = node.input
        if tokens not in self.variable or index not in self.initializers:
            return False
        # SigLIP has pooled its tokens into one.
        if self.rank(tokens) != 3 or self.shapes[tokens][TOKEN_AXIS] == 1:
            return False
        return numpy_helper.to_array(self.initializers[index]).tolist() == 0

    def treats_tokens_alone(self, node):
        variables = [name for name in node.input if name in self.variable]
        if not variables or any(self.rank(name) != 3 for name in variables):
            return False
        weight_ranks = [self.rank(name) for name in node.input if name not in variables]
        if node.op_type == "MatMul":
            return variables == [node.input[0]] and weight_ranks == [2]
        if node.op_type == "LayerNormalization":
            return read_axis(node, default=-1) in (-1, 2) and len(node.output) == 1
        return node.op_type in ELEMENTWISE and set(weight_ranks) <= {0, 1}


def read_axis(node, default):
    return next((attribute.i for attribute in node.attribute if attribute.name == "axis"), default)


def find_tail(graph, values):
    """Returns the outputs of the operators of whose results only the class token is used."""
    selections = {node.output[0] for node in graph.node if values.selects_class_token(node)}
    tail = set()
    for node in reversed(graph.node):
        result = node.output[0]
        users = {user.output[0] for user in values.users[result]}
        is_only_selected = result not in values.outputs and users <= selections | tail
        if users and is_only_selected and values.treats_tokens_alone(node):
            tail.add(result)
    return tail


def select_early(model):
    """Returns `model` with the class token selected before the operators of `find_tail`.

    The token keeps its axis, so the original selection stays valid.
    """
    values = Values(model.graph)
    tail = find_tail(model.graph, values)
    if not tail:
        return model
    pruned = onnx.ModelProto()
    pruned.CopyFrom(model)
    graph = pruned.graph
    graph.initializer.append(numpy_helper.from_array(numpy.zeros(1, numpy.int64), INDEX_NAME))
    del graph.node[:]
    selected = set()
    for node in model.graph.node:
        inputs = list(node.input)
        for position, name in enumerate(inputs):
            if node.output[0] not in tail or name in tail or name not in values.variable:
                continue
            inputs[position] = f"{name}/class_token"
            if name not in selected:
                selected.add(name)
                arguments = [name, INDEX_NAME], [inputs[position]]
                graph.node.append(helper.make_node("Gather", *arguments, axis=TOKEN_AXIS))
        graph.node.append(node)
        graph.node[-1].input[:] = inputs
    for value in graph.value_info:
        if value.name in tail:
            value.type.tensor_type.shape.dim[TOKEN_AXIS].dim_value = 1
    return pruned
