"""CLIP without Python: texts, zero-shot labels, the model of a table, and hostile files.

`tests/models/shipped.py` compares whole models with transformers. The CLIP here has the
shapes of ViT-B/32, but almost only zeros, so that its files are sparse and its results are known.
"""

import json
import math
import os
import pickle
import shutil
import struct
import subprocess
import sys
import zipfile
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest

import dlc

WIDTH = 512
START, END = 49406, 49407
MEMORY_BYTES_MAX = 500e6


def list_shapes():
    shapes = {
        "logit_scale": [],
        "text_model.embeddings.token_embedding.weight": [END + 1, WIDTH],
        "text_model.embeddings.position_embedding.weight": [77, WIDTH],
        "text_projection.weight": [WIDTH, WIDTH],
        "vision_model.embeddings.class_embedding": [768],
        "vision_model.embeddings.patch_embedding.weight": [768, 3, 32, 32],
        "vision_model.embeddings.position_embedding.weight": [50, 768],
        "visual_projection.weight": [WIDTH, 768],
    }
    layers = {
        "text_model.final_layer_norm": [WIDTH],
        "vision_model.pre_layrnorm": [768],
        "vision_model.post_layernorm": [768],
    }
    for tower, width in [("text", WIDTH), ("vision", 768)]:
        for number in range(12):
            prefix = f"{tower}_model.encoder.layers.{number}"
            for name in ["q", "k", "v", "out"]:
                layers[f"{prefix}.self_attn.{name}_proj"] = [width, width]
            layers[f"{prefix}.layer_norm1"] = layers[f"{prefix}.layer_norm2"] = [width]
            layers[f"{prefix}.mlp.fc1"] = [4 * width, width]
            layers[f"{prefix}.mlp.fc2"] = [width, 4 * width]
    for name, shape in layers.items():
        shapes.update({f"{name}.weight": shape, f"{name}.bias": shape[:1]})
    return shapes


def direction(tokens):
    """Returns the embedding of a text with this many tokens, including the start and the end."""
    vector = np.zeros(WIDTH)
    vector[2 * tokens - 2 : 2 * tokens] = [0.5**0.5, -(0.5**0.5)]
    return vector


def write_weights(path):
    """Writes a model in float16. Its text tower counts tokens, and each image is like 9 tokens."""
    values = {
        "logit_scale": np.log(4),
        "text_model.embeddings.position_embedding.weight": [direction(n + 1) for n in range(77)],
        "text_model.final_layer_norm.weight": np.ones(WIDTH),
        "text_projection.weight": np.eye(WIDTH),
        "vision_model.post_layernorm.bias": np.concatenate([direction(9), np.zeros(256)]),
        "visual_projection.weight": np.eye(WIDTH, 768),
    }
    header = {}
    end = 0
    for name, shape in list_shapes().items():
        start, end = end, end + 2 * math.prod(shape)
        header[name] = {"dtype": "F16", "shape": shape, "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    with open(path, "wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        file.truncate(8 + len(text) + end)
        for name, array in values.items():
            file.seek(8 + len(text) + header[name]["data_offsets"][0])
            file.write(np.asarray(array, "<f2").tobytes())


def describe_tokenizer(**sections):
    options = dict.fromkeys(["single_word", "lstrip", "rstrip", "normalized"], False)
    special = {"<|startoftext|>": START, "<|endoftext|>": END}
    letters = [*"abcdefghijklmnopqrstuvwxyz."]
    # Each word of the prompt "This is a photo of LABEL." is one token.
    merges = ["t h", "i s</w>", "th is</w>", "p h", "ph o", "pho t", "phot o</w>", "o f</w>"]
    tokens = [*letters, *(letter + "</w>" for letter in letters)]
    tokens += [merge.replace(" ", "") for merge in merges]
    vocabulary = {**{token: index for index, token in enumerate(tokens)}, **special}
    added = [{"id": special[text], "content": text, "special": True, **options} for text in special]
    model = {"type": "BPE", "vocab": vocabulary, "merges": merges}
    return json.dumps({"added_tokens": added, "model": model, **sections})


@pytest.fixture(autouse=True)
def clip(workspace, monkeypatch):
    """The checkpoint `clip`, for a user whose Python would fail."""
    monkeypatch.setenv("DLC_PYTHON", "false")
    Path("clip").mkdir()
    config = {"model_type": "clip", "architectures": ["CLIPModel"], "text_config": {}}
    Path("clip/config.json").write_text(json.dumps(config))
    Path("clip/preprocessor_config.json").write_text('{"size": 224, "crop_size": 224}')
    Path("clip/tokenizer.json").write_text(describe_tokenizer())
    write_weights("clip/model.safetensors")


def refusal(*arguments):
    """Runs `dlc`, which must fail within the memory limit. Returns its message."""
    # Only a new process knows the largest memory among these children alone.
    measure = (
        "import resource, subprocess, sys; status = subprocess.call(sys.argv[1:]); "
        "print(status, resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1024)"
    )
    command = [sys.executable, "-c", measure, "dlc", *arguments]
    result = subprocess.run(command, capture_output=True, text=True)
    status, memory = map(int, result.stdout.split())
    assert status == 1 and memory < MEMORY_BYTES_MAX, (memory, result.stderr)
    return result.stderr


def test_texts_are_truncated_and_pooled_at_their_end():
    embeddings = dlc.embed_text("clip", ["", "A  b", "--a", "a " * 500])
    # A dash is unknown, and CLIP takes its end token for an unknown token.
    expected = [direction(2), direction(4), direction(2), direction(77)]
    np.testing.assert_allclose(embeddings, expected, atol=1e-4)
    with pytest.raises(dlc.InvalidInputError, match="shorten"):
        dlc.embed_text("clip", "a" * (2 << 20))


def test_a_table_leads_to_its_model_until_that_changes(monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", os.path.abspath("cache"))
    photos = ["photos/00.png"]
    table = dlc.infer("clip", photos, labels=["ab", "a"], top=2, embeddings=True)
    # The prompt of "a" has 9 tokens, so its logit is 4, and the other logit is 0.
    assert table["label"].to_pylist() == ["a"]
    assert table["confidence"][0].as_py() == pytest.approx(1 / (1 + math.exp(-4)), abs=1e-3)
    np.testing.assert_allclose(dlc.embed_text(table, "a"), direction(3), atol=1e-4)

    Path("parts").mkdir()
    pq.write_table(table, "parts/a.parquet")
    command = ["dlc", "--json", "embed-text", "../parts/", "a", "a b"]
    printed = json.loads(subprocess.check_output(command, cwd="photos"))
    np.testing.assert_allclose(printed["embeddings"], [direction(3), direction(4)], atol=1e-4)

    pq.write_table(dlc.infer("colors.onnx", photos), "colors.parquet")
    assert "has no text tower" in refusal("embed-text", "colors.parquet", "a")
    shutil.copy("colors.parquet", "parts/b.parquet")
    assert "not a text" in refusal("embed-text", "parts/a.parquet", "parts/b.parquet", "a")
    message = refusal("embed-text", "parts", "a")
    assert "mixes" in message and "dlc embed-text MODEL TEXT" in message
    pq.write_table(table.replace_schema_metadata(), "parts/b.parquet")
    message = refusal("embed-text", "parts", "a")
    assert "does not record" in message and "dlc embed-text MODEL TEXT" in message
    with open("clip/model.safetensors", "r+b") as weights:
        weights.seek(-1, os.SEEK_END)
        weights.write(b"\1")
    assert "has changed" in refusal("embed-text", "parts/a.parquet", "a")


def test_a_table_gets_the_labels_of_its_images_and_is_searched_by_text():
    table = dlc.infer("clip", ["photos/00.png"])
    options = {"labels": ["ab", "a"], "top": 2}
    expected = dlc.infer("clip", ["photos/00.png"], **options)
    pq.write_table(table, "table.parquet")
    assert dlc.infer("clip", "table.parquet", **options) == expected
    # Each image is like 9 tokens, of which the start and the end are two.
    cosines = [dlc.search(table, "A " * words)["cosine"][0].as_py() for words in [7, 8]]
    assert cosines == pytest.approx([1, 0], abs=1e-4)

    Path("clip/preprocessor_config.json").write_text('{"size": 256, "crop_size": 224}')
    labelling = ["infer", "clip", "table.parquet", "--labels", "a,b", "--out", "rows.csv"]
    ended = subprocess.run(["dlc", *labelling], capture_output=True, text=True)
    assert ended.returncode == 1 and "another preprocessing" in ended.stderr


def test_a_hostile_tokenizer_gets_an_error():
    multiply = {"type": "Replace", "pattern": {"String": "a"}, "content": "a" * 1000}
    bomb = describe_tokenizer(normalizer={"type": "Sequence", "normalizers": [multiply] * 5})
    objects = describe_tokenizer(decoder=[{"": 0}] * 3_000_000)
    for tokenizer_class, content, reason in [
        ("CLIPTokenizer", bomb, "a rule that its tokenizer class lacks"),
        ("PreTrainedTokenizerFast", bomb, "too much memory"),
        ("CLIPTokenizer", objects, "too much memory"),
        ("CLIPTokenizer", "[" * 100_000, "invalid"),
    ]:
        Path("clip/tokenizer_config.json").write_text(f'{{"tokenizer_class": "{tokenizer_class}"}}')
        Path("clip/tokenizer.json").write_text(content)
        message = refusal("embed-text", "clip", "a")
        assert "tokenizer.json is invalid" in message and reason in message, message
    os.remove("clip/tokenizer.json")
    assert "has no tokenizer" in refusal("embed-text", "clip", "a")


def test_a_pickle_runs_nothing_and_a_zip_bomb_stays_packed():
    class Payload:
        def __reduce__(self):
            return os.system, (f"touch {os.path.abspath('has-run')}",)

    os.remove("clip/model.safetensors")
    infer = ["infer", "clip", "photos", "-o", "rows.parquet", "--verbose"]
    with zipfile.ZipFile("clip/pytorch_model.bin", "w") as archive:
        archive.writestr("model/data.pkl", pickle.dumps({"weight": Payload()}, protocol=2))
        archive.writestr("model/version", "3\n")
    message = refusal(*infer)
    assert 'imports "posix.system"' in message and "the exporter failed" in message
    assert not os.path.exists("has-run")

    with zipfile.ZipFile("clip/pytorch_model.bin", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("model/data.pkl", bytes(100 << 20))
    assert "needs Python, because only PyTorch can read" in refusal(*infer)
    os.truncate("clip/pytorch_model.bin", 1000)
    assert "truncated or damaged" in refusal(*infer)


def test_the_models_are_listed_without_a_cluster():
    lines = subprocess.check_output(["dlc", "models"], text=True).splitlines()
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines]
    assert ["lenet", "classification", "", "built in"] in rows
    assert ["facebook/dinov2-base", "embedding", "", "tested"] in rows
    assert ["openai/clip-vit-base-patch32", "embedding", "yes", "expected"] in rows
