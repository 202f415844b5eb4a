"""Exports the text tower of CLIP or SigLIP, as import/export/shipped/text_tower.rs runs it.

The graph takes the embeddings of one text's tokens, so that dlc reads only the rows that it needs
from a table of up to 800 MB. It pools at the last token. SigLIP always does that. CLIP pools at its
end token, and no token attends to a later one, so dlc cuts the text off there.
"""

import copy

import numpy as np
import torch
from onnx import helper, numpy_helper
from onnx.reference import ReferenceEvaluator
from safetensors import safe_open

from .. import convert
from . import weights

INPUT = "token_embeddings"
OUTPUT = "text_embeds"
BATCH_AXIS = "batch_axis"
# The number of tokens with which a tower that takes any number is traced, and then verified.
TRACED_TOKENS = 9
VERIFIED_TOKENS = 6
ERROR_MAX = 1e-4


def embed(model, token_embeddings):
    # The ids only say where to pool: at the largest id, or at the first end token.
    end = model.config.text_config.vocab_size - 1
    length = token_embeddings.shape[1]
    ids = ((torch.arange(length) == length - 1) * end)[None]
    table = model.text_model.embeddings.token_embedding
    with table.register_forward_hook(lambda *_: token_embeddings):
        return {OUTPUT: model.get_text_features(input_ids=ids).pooler_output}


def is_padded(model):
    """Returns whether the model takes a fixed number of tokens."""
    return model.config.model_type == "siglip"


def export(model, names, shapes, out):
    """Returns the description of the tower, and its graph without weights.

    `names` and `shapes` are as for `weights.detach`, and `out` is a new directory.
    """
    config = model.config.text_config
    graph = convert.Graph(model, embed)
    graph.folds_weights = False
    length = config.max_position_embeddings if is_padded(model) else TRACED_TOKENS
    example = torch.randn(1, length, config.hidden_size)
    out.mkdir()
    with convert.silenced():
        convert.with_dynamo(
            graph, (example,), {INPUT: [] if is_padded(model) else [1]}, [OUTPUT], out
        )
    table = model.text_model.embeddings.token_embedding.weight.detach().numpy()
    description = {
        "token_table": names[weights.fingerprint(table)],
        "positions": config.max_position_embeddings,
        "is_padded": is_padded(model),
    }
    bare = weights.detach(out / "model.onnx", graph.state_dict(), names, shapes)
    return description, without_transposed_weights(bare)


def without_transposed_weights(bare):
    """Replaces each product with a transposed weight by a Gemm, which transposes as it goes.

    Otherwise ONNX Runtime would copy all weights once more, which a search would have to wait for.
    """
    graph = bare.graph
    inputs = {value.name for value in graph.input}
    transposed = {
        node.output[0]: node.input[0]
        for node in graph.node
        if node.op_type == "Transpose" and node.input[0] in inputs
    }
    graph.initializer.append(numpy_helper.from_array(np.array([0]), BATCH_AXIS))
    nodes = []
    for node in graph.node:
        [result, *_] = node.output
        if node.op_type == "MatMul" and node.input[1] in transposed:
            rows, product = f"{result}_rows", f"{result}_product"
            nodes += [
                helper.make_node("Squeeze", [node.input[0], BATCH_AXIS], [rows]),
                helper.make_node("Gemm", [rows, transposed[node.input[1]]], [product], transB=1),
                helper.make_node("Unsqueeze", [product, BATCH_AXIS], [result]),
            ]
        elif result not in transposed:
            nodes.append(copy.deepcopy(node))
    del graph.node[:]
    graph.node.extend(nodes)
    return bare


@torch.no_grad()
def verify(bare, description, checkpoint, model):
    """Compares the graph with the library, given another `checkpoint` and its loaded `model`."""
    config = model.config.text_config
    length = description["positions"] if is_padded(model) else VERIFIED_TOKENS
    ids = np.random.default_rng(0).integers(3, config.vocab_size - 1, (1, length))
    ids[0, -1] = config.vocab_size - 1
    with safe_open(checkpoint / weights.FILE, "numpy") as file:
        feed = {value.name: file.get_tensor(value.name) for value in bare.graph.input[1:]}
        feed[INPUT] = file.get_tensor(description["token_table"])[ids]
    [actual] = ReferenceEvaluator(bare).run(None, feed)
    expected = model.get_text_features(input_ids=torch.tensor(ids)).pooler_output.numpy()
    error = np.linalg.norm(actual - expected) / np.linalg.norm(expected)
    assert error < ERROR_MAX, f"the text tower has a relative error of {error:.2g}"
