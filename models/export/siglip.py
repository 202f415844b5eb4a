"""Exports SigLIP, which maps images and texts into a shared embedding space, to ONNX.

Usage: siglip.py WEIGHTS_DIR OUTPUT_DIR

WEIGHTS_DIR contains `model.safetensors` and `tokenizer.json` of google/siglip-base-patch16-224.
The script writes:

    siglip.onnx         the image encoder
    siglip-text.onnx    the text encoder
    siglip-text.tokens  the tokenizer's vocabulary: one line of SCORE, a tab and TEXT per token

Run by `dlc.fetch`, which pins a digest of the output. That digest also depends on the names of
the tensors, and on the order in which nodes and constants are created.
"""

import json
import sys
from array import array
from pathlib import Path

from graph import FLOAT, INT8, INT64, Safetensors, Transformer, value_info

IMAGE_SIZE = 224
PATCH_SIZE = 16
PATCHES = (IMAGE_SIZE // PATCH_SIZE) ** 2
# Tokens merged per block (`r` in the ToMe paper). A larger value is faster and less accurate.
MERGED_TOKENS = 8
CONTEXT_LENGTH = 64
EMBEDDING_DIM = 768
HEADS = 12
BLOCKS = 12


def rows(shape, values):
    return [values[start : start + shape[1]] for start in range(0, len(values), shape[1])]


class Encoder(Transformer):
    """The layers that the image and text encoders share. Subclasses implement `linear`.

    Source: Zhai et al., "Sigmoid Loss for Language Image Pre-Training", 2023, and `SiglipModel` in
    `transformers`.
    """

    def quantize(self, name, limit, transpose=False):
        """Quantizes each row of a matrix symmetrically to [-limit, limit].

        Returns the int8 matrix and the scale of each row.
        """
        shape, values = self.tensors.read(name)
        quantized = array("b")
        scales = array("f")
        for row in rows(shape, values):
            scale = max(max(row), -min(row)) / limit
            scales.append(scale)
            quantized.extend([round(value / scale) for value in row])
        scales = self.constant(f"{name} factors", FLOAT, shape[:1], scales.tobytes())
        if transpose:
            quantized = b"".join(quantized[column :: shape[1]] for column in range(shape[1]))
            shape = shape[::-1]
        return self.constant(name, INT8, shape, quantized), scales

    def attention(self, x, name, mask=()):
        """Pre-norm self-attention with a residual connection. Returns the output and the keys."""
        y = self.layer_norm(x, f"{name}.layer_norm1")
        qkv = [self.linear(y, f"{name}.self_attn.{letter}_proj") for letter in "qkv"]
        batched = [self.node("Unsqueeze", [part, self.ints(0)]) for part in qkv]
        y = self.node("Attention", [*batched, *mask], q_num_heads=HEADS, kv_num_heads=HEADS)
        y = self.linear(self.node("Squeeze", [y, self.ints(0)]), f"{name}.self_attn.out_proj")
        return self.node("Add", [x, y]), qkv[1]

    def mlp(self, x, norm, name):
        y = self.linear(self.layer_norm(x, norm), f"{name}.fc1")
        y = self.node("Gelu", [y], approximate="tanh")
        return self.node("Add", [x, self.linear(y, f"{name}.fc2")])

    def finish(self, x, name, inputs):
        """L2-normalizes the embedding `x`, and serializes the model."""
        self.node("LpNormalization", [x], "features")
        output = value_info("features", 1, EMBEDDING_DIM)
        return self.model(name, {"": 23, "com.microsoft": 1}, inputs, output)


class ImageEncoder(Encoder):
    """A vision transformer with dynamic int8 quantization, and token merging in every block."""

    def linear(self, x, name):
        # Weights use 7 bits, because the accumulators would overflow on CPUs without VNNI.
        weight, scales = self.quantize(f"{name}.weight", 63, transpose=True)
        inputs = [x, weight, scales, "", self.weight(f"{name}.bias")]
        return self.node("DynamicQuantizeMatMul", inputs, domain="com.microsoft")

    def split_alternating(self, x, tokens):
        """Returns the tokens at even indices, and those at odd indices."""
        return self.node(
            "Split", [self.reshape(x, tokens // 2, -1)], outputs=2, num_outputs=2, axis=1
        )

    def merge_tokens(self, x, keys, sizes, tokens):
        """Removes `MERGED_TOKENS` tokens by bipartite soft matching. Returns `x` and `sizes`.

        Each even token is matched with the odd token whose key is most similar, and the most
        similar pairs are averaged. `sizes` is the number of patches that each token represents.

        Source: Bolya et al., "Token Merging: Your ViT But Faster", 2022.
        """
        keys = self.reshape(keys, tokens, HEADS, -1)
        keys = self.node("ReduceMean", [keys, self.ints(1)], keepdims=0)
        even, odd = self.split_alternating(self.node("LpNormalization", [keys]), tokens)
        similarity = self.node("MatMul", [even, self.node("Transpose", [odd], perm=[1, 0])])
        best = self.node("ReduceMax", [similarity, self.ints(1)], keepdims=0)
        _, order = self.node("TopK", [best, self.ints(tokens // 2)], outputs=2)
        counts = self.ints(MERGED_TOKENS, tokens // 2 - MERGED_TOKENS)
        merged, unmerged = self.node("Split", [order, counts], outputs=2)
        targets = self.node("Gather", [self.node("ArgMax", [similarity], axis=1), merged])

        # The sizes are appended as a column, so that one scatter sums both tokens and sizes.
        weighted = self.node("Concat", [self.node("Mul", [x, sizes]), sizes], axis=1)
        even, odd = self.split_alternating(weighted, tokens)
        updates = self.node("Gather", [even, merged])
        odd = self.node("ScatterND", [odd, targets, updates], reduction="add")
        sums = self.node("Concat", [self.node("Gather", [even, unmerged]), odd], axis=0)
        x, sizes = self.node("Split", [sums, self.ints(EMBEDDING_DIM, 1)], outputs=2, axis=1)
        return self.node("Div", [x, sizes]), sizes

    def size_mask(self, sizes, queries):
        """The additive mask for proportional attention, which weights each token by its size."""
        mask = self.reshape(self.node("Log", [sizes]), 1, -1)
        return self.node("Expand", [mask, self.ints(queries, 1)])

    def attention_pool(self, x, mask, name):
        """Multi-head attention pooling, rearranged to avoid projecting every token.

        The query is constant, so its product with the key projection is folded at load time. The
        value projection is applied after the weighted sum over the tokens.
        """
        weight = self.weight(f"{name}.in_proj_weight")
        bias = self.weight(f"{name}.in_proj_bias")
        q_weight, k_weight, v_weight = self.node("Split", [weight], outputs=3, num_outputs=3)
        q_bias, _, v_bias = self.node("Split", [bias], outputs=3, num_outputs=3)
        k_weight = self.reshape(k_weight, HEADS, -1, EMBEDDING_DIM)
        v_weight = self.reshape(v_weight, HEADS, -1, EMBEDDING_DIM)
        probe = self.reshape(self.weight("vision_model.head.probe"), 1, -1)
        query = self.reshape(self.node("Gemm", [probe, q_weight, q_bias], transB=1), HEADS, 1, -1)
        query = self.reshape(self.node("MatMul", [query, k_weight]), 1, 1, -1)
        x = self.node("Unsqueeze", [x, self.ints(0)])
        scale = (EMBEDDING_DIM // HEADS) ** -0.5
        inputs = [query, x, x, mask]
        sums = self.node("Attention", inputs, q_num_heads=HEADS, kv_num_heads=1, scale=scale)
        y = self.node("MatMul", [v_weight, self.reshape(sums, HEADS, -1, 1)])
        y = self.node("Add", [self.reshape(y, 1, -1), v_bias])
        return self.linear(y, f"{name}.out_proj")

    def build(self):
        name = "vision_model.embeddings"
        weights = [self.weight(f"{name}.patch_embedding.{part}") for part in ("weight", "bias")]
        x = self.node("Conv", ["image", *weights], strides=[PATCH_SIZE, PATCH_SIZE])
        x = self.node("Transpose", [self.reshape(x, EMBEDDING_DIM, -1)], perm=[1, 0])
        x = self.node("Add", [x, self.weight(f"{name}.position_embedding.weight")])
        sizes = self.constant("sizes", FLOAT, [PATCHES, 1], array("f", [1] * PATCHES).tobytes())
        for block in range(BLOCKS):
            name = f"vision_model.encoder.layers.{block}"
            tokens = PATCHES - block * MERGED_TOKENS
            x, keys = self.attention(x, name, [self.size_mask(sizes, tokens)])
            x, sizes = self.merge_tokens(x, keys, sizes, tokens)
            x = self.mlp(x, f"{name}.layer_norm2", f"{name}.mlp")
        x = self.layer_norm(x, "vision_model.post_layernorm")
        x = self.attention_pool(x, self.size_mask(sizes, 1), "vision_model.head.attention")
        x = self.mlp(x, "vision_model.head.layernorm", "vision_model.head.mlp")
        return self.finish(x, "siglip", value_info("image", 1, 3, IMAGE_SIZE, IMAGE_SIZE))


class TextEncoder(Encoder):
    """Uses weight-only int8 quantization: quantized activations would give wrong embeddings."""

    def linear(self, x, name):
        weight = self.node("DequantizeLinear", self.quantize(f"{name}.weight", 127), axis=0)
        # ONNX Runtime schedules the first nodes of a file as late as possible. With this node at
        # the front, only one dequantized matrix is in memory at a time.
        self.nodes.insert(0, self.nodes.pop())
        return self.node("Gemm", [x, weight, self.weight(f"{name}.bias")], transB=1)

    def build(self):
        name = "text_model.embeddings"
        token_ids = self.reshape("tokens", -1)
        table = self.quantize(f"{name}.token_embedding.weight", 127)
        gathered = [self.node("Gather", [part, token_ids]) for part in table]
        x = self.node("DequantizeLinear", gathered, axis=0)
        x = self.node("Add", [x, self.weight(f"{name}.position_embedding.weight")])
        for block in range(BLOCKS):
            name = f"text_model.encoder.layers.{block}"
            x, _ = self.attention(x, name)
            if block == BLOCKS - 1:
                # Only the last token is pooled, so the final MLP can skip the others.
                x = self.node("Gather", [x, self.ints(CONTEXT_LENGTH - 1)])
            x = self.mlp(x, f"{name}.layer_norm2", f"{name}.mlp")
        x = self.linear(self.layer_norm(x, "text_model.final_layer_norm"), "text_model.head")
        return self.finish(x, "siglip-text", value_info("tokens", 1, CONTEXT_LENGTH, dtype=INT64))


def main():
    weights_dir, output_dir = map(Path, sys.argv[1:])
    vocabulary = json.loads((weights_dir / "tokenizer.json").read_bytes())["model"]["vocab"]
    lines = "".join(f"{score}\t{token}\n" for token, score in vocabulary)
    (output_dir / "siglip-text.tokens").write_bytes(lines.encode())

    tensors = Safetensors(weights_dir / "model.safetensors")
    (output_dir / "siglip.onnx").write_bytes(ImageEncoder(tensors).build())
    (output_dir / "siglip-text.onnx").write_bytes(TextEncoder(tensors).build())


if __name__ == "__main__":
    main()
