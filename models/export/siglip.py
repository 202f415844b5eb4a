"""siglip.py WEIGHTS FOLDER

Writes the network `siglip` to FOLDER. Its features of a photograph and of a text are the more similar, the better both fit.
- siglip.onnx and siglip.toml are for photographs.
- siglip-text.onnx and siglip-text.tokens are for texts. Each line of the tokens has the score of one, a tab, and its text.

WEIGHTS is a folder with `model.safetensors` and `tokenizer.json` of google/siglip-base-patch16-224. `fetch.sh` downloads
them.
"""
import json
import sys
from array import array
from base64 import b64encode
from pathlib import Path

from graph import BYTES, FLOATS, INTEGERS, Tensors, Transformer, value

SIDE = 224
PATCH = 16
PLACES = (SIDE // PATCH) ** 2
MERGED = 8  # In each block. With more, the network is faster and less exact.
TOKENS = 64
FEATURES = 768
HEADS = 12
BLOCKS = 12
MANIFEST = f"""\
# Written by `make models`.
name = "siglip"
architecture = "onnx"
weights = "siglip.onnx"
input = {{ channels = 3, height = {SIDE}, width = {SIDE}, resize = [{SIDE}, {SIDE}], filter = "bicubic" }}
mean = [0.5, 0.5, 0.5]
std = [0.5, 0.5, 0.5]
"""


def rows(shape, numbers):
    return [numbers[begin : begin + shape[1]] for begin in range(0, len(numbers), shape[1])]


class Half(Transformer):
    """What the networks for photographs and for texts have in common.

    Source: Zhai et al., "Sigmoid Loss for Language Image Pre-Training", 2023; `SiglipModel` in `transformers`.
    """

    def quantise(self, name, largest, transpose=False):
        """Rounds a matrix to integers up to `largest`. Returns it with a factor for each of its rows."""
        shape, numbers = self.tensors.read(name)
        integers, factors = array("b"), array("f")
        for row in rows(shape, numbers):
            factor = max(max(row), -min(row)) / largest
            factors.append(factor)
            integers.extend([round(number / factor) for number in row])
        factors = self.constant(f"{name} factors", FLOATS, shape[:1], factors.tobytes())
        if transpose:
            shape, integers = shape[::-1], b"".join(integers[column :: shape[1]] for column in range(shape[1]))
        return self.constant(name, BYTES, shape, integers), factors

    def attention(self, x, name, mask=()):
        """Returns also the keys."""
        y = self.norm(x, f"{name}.layer_norm1")
        parts = [self.dense(y, f"{name}.self_attn.{letter}_proj") for letter in "qkv"]
        batch = [self.node("Unsqueeze", [part, self.integers(0)]) for part in parts]
        y = self.node("Attention", [*batch, *mask], q_num_heads=HEADS, kv_num_heads=HEADS)
        y = self.dense(self.node("Squeeze", [y, self.integers(0)]), f"{name}.self_attn.out_proj")
        return self.node("Add", [x, y]), parts[1]

    def mlp(self, x, norm, name):
        y = self.node("Gelu", [self.dense(self.norm(x, norm), f"{name}.fc1")], approximate="tanh")
        return self.node("Add", [x, self.dense(y, f"{name}.fc2")])

    def end(self, x, name, inputs):
        self.node("LpNormalization", [x], "features")
        return self.model(name, {"": 23, "com.microsoft": 1}, inputs, value("features", 1, FEATURES))


class Photographs(Half):
    """Multiplies matrices in 8 bits. Each block merges similar places of the photograph, so the next one has less to do."""

    def dense(self, x, name):
        # With larger integers, sums overflow on processors without VNNI.
        weight, factors = self.quantise(f"{name}.weight", 63, transpose=True)
        inputs = [x, weight, factors, "", self.weight(f"{name}.bias")]
        return self.node("DynamicQuantizeMatMul", inputs, domain="com.microsoft")

    def halves(self, x, places):
        """Every second place, and the others."""
        pairs = self.node("Reshape", [x, self.integers(places // 2, -1)])
        return self.node("Split", [pairs], outputs=2, num_outputs=2, axis=1)

    def merge(self, x, key, sizes, places):
        """Each place of the first half has a partner in the second half: the one with the most similar key. The most similar
        pairs are merged. `sizes` tells how many places each one stands for.

        Source: Bolya et al., "Token Merging: Your ViT But Faster", 2022.
        """
        key = self.node("Reshape", [key, self.integers(places, HEADS, -1)])
        key = self.node("LpNormalization", [self.node("ReduceMean", [key, self.integers(1)], keepdims=0)])
        first, second = self.halves(key, places)
        alike = self.node("MatMul", [first, self.node("Transpose", [second], perm=[1, 0])])
        best = self.node("ReduceMax", [alike, self.integers(1)], keepdims=0)
        _, order = self.node("TopK", [best, self.integers(places // 2)], outputs=2)
        leaving, staying = self.node("Split", [order, self.integers(MERGED, places // 2 - MERGED)], outputs=2)
        partners = self.node("Gather", [self.node("ArgMax", [alike], axis=1), leaving])

        first, second = self.halves(self.node("Concat", [self.node("Mul", [x, sizes]), sizes], axis=1), places)
        second = self.node("ScatterND", [second, partners, self.node("Gather", [first, leaving])], reduction="add")
        sums = self.node("Concat", [self.node("Gather", [first, staying]), second], axis=0)
        x, sizes = self.node("Split", [sums, self.integers(FEATURES, 1)], outputs=2, axis=1)
        return self.node("Div", [x, sizes]), sizes

    def mask(self, sizes, queries):
        """Lets a merged place count as often as the places that it stands for."""
        mask = self.node("Reshape", [self.node("Log", [sizes]), self.integers(1, -1)])
        return self.node("Expand", [mask, self.integers(queries, 1)])

    def head(self, x, mask, name):
        """The query is the same for all photographs, so it is multiplied with the weights of the keys when the network is
        loaded. The weights of the values are multiplied with the weighted sum of the places, not with each place."""
        parts = [self.weight(f"{name}.in_proj_{part}") for part in ("weight", "bias")]
        (ask, keys, values), (ask_bias, _, bias) = (self.node("Split", [part], outputs=3, num_outputs=3) for part in parts)
        keys, values = (self.node("Reshape", [part, self.integers(HEADS, -1, FEATURES)]) for part in (keys, values))
        probe = self.node("Reshape", [self.weight("vision_model.head.probe"), self.integers(1, -1)])
        query = self.node("Reshape", [self.node("Gemm", [probe, ask, ask_bias], transB=1), self.integers(HEADS, 1, -1)])
        query = self.node("Reshape", [self.node("MatMul", [query, keys]), self.integers(1, 1, -1)])
        x = self.node("Unsqueeze", [x, self.integers(0)])
        scale = (FEATURES // HEADS) ** -0.5
        sums = self.node("Attention", [query, x, x, mask], q_num_heads=HEADS, kv_num_heads=1, scale=scale)
        y = self.node("MatMul", [values, self.node("Reshape", [sums, self.integers(HEADS, -1, 1)])])
        y = self.node("Add", [self.node("Reshape", [y, self.integers(1, -1)]), bias])
        return self.dense(y, f"{name}.out_proj")

    def build(self):
        name = "vision_model.embeddings"
        weights = [self.weight(f"{name}.patch_embedding.{part}") for part in ("weight", "bias")]
        x = self.node("Conv", ["image", *weights], strides=[PATCH, PATCH])
        x = self.node("Transpose", [self.node("Reshape", [x, self.integers(FEATURES, -1)])], perm=[1, 0])
        x = self.node("Add", [x, self.weight(f"{name}.position_embedding.weight")])
        sizes = self.constant("sizes", FLOATS, [PLACES, 1], array("f", [1] * PLACES).tobytes())
        for block in range(BLOCKS):
            name, places = f"vision_model.encoder.layers.{block}", PLACES - block * MERGED
            x, key = self.attention(x, name, [self.mask(sizes, places)])
            x, sizes = self.merge(x, key, sizes, places)
            x = self.mlp(x, f"{name}.layer_norm2", f"{name}.mlp")
        x = self.head(self.norm(x, "vision_model.post_layernorm"), self.mask(sizes, 1), "vision_model.head.attention")
        x = self.mlp(x, "vision_model.head.layernorm", "vision_model.head.mlp")
        return self.end(x, "siglip", value("image", 1, 3, SIDE, SIDE))


class Texts(Half):
    """Stores matrices in 8 bits, but multiplies them in floats: in 8 bits, the features would be wrong."""

    def dense(self, x, name):
        weight = self.node("DequantizeLinear", self.quantise(f"{name}.weight", 127), axis=0)
        # ONNX Runtime runs the first nodes of a file as late as it can, so only one matrix at a time takes memory as floats.
        self.nodes.insert(0, self.nodes.pop())
        return self.node("Gemm", [x, weight, self.weight(f"{name}.bias")], transB=1)

    def build(self):
        name = "text_model.embeddings"
        tokens = self.node("Reshape", ["tokens", self.integers(-1)])
        table = self.quantise(f"{name}.token_embedding.weight", 127)
        x = self.node("DequantizeLinear", [self.node("Gather", [part, tokens]) for part in table], axis=0)
        x = self.node("Add", [x, self.weight(f"{name}.position_embedding.weight")])
        for block in range(BLOCKS):
            name = f"text_model.encoder.layers.{block}"
            x, _ = self.attention(x, name)
            if block == BLOCKS - 1:  # Nobody needs the other tokens any more.
                x = self.node("Gather", [x, self.integers(TOKENS - 1)])
            x = self.mlp(x, f"{name}.layer_norm2", f"{name}.mlp")
        x = self.dense(self.norm(x, "text_model.final_layer_norm"), "text_model.head")
        return self.end(x, "siglip-text", value("tokens", 1, TOKENS, kind=INTEGERS))


def everyday(path):
    """The part of the manifest with the labels, and with the layer that finds them."""
    words = Tensors(path)
    weights = "".join(f'"{b64encode(row.tobytes()).decode()}",\n' for row in rows(*words.read("words")))
    biases = list(words.read("biases")[1])
    return f"labels = {words.header['__metadata__']['labels']}\n[layer]\nweights = [\n{weights}]\nbiases = {biases}\n"


if __name__ == "__main__":
    weights, folder = map(Path, sys.argv[1:])
    words = Path(__file__).parents[1] / "default-labels.safetensors"
    (folder / "siglip.toml").write_text(MANIFEST + (everyday(words) if words.exists() else ""))
    tokens = json.loads((weights / "tokenizer.json").read_bytes())["model"]["vocab"]
    (folder / "siglip-text.tokens").write_bytes("".join(f"{score}\t{token}\n" for token, score in tokens).encode())
    tensors = Tensors(weights / "model.safetensors")
    (folder / "siglip.onnx").write_bytes(Photographs(tensors).build())
    (folder / "siglip-text.onnx").write_bytes(Texts(tensors).build())
