"""`tokens.py OUT` saves tokenizers below OUT, each with the tokens that transformers gives 1,000
generated texts. src/inference/tokenizer/tests.rs compares dlc with them."""

import gzip
import importlib.util
import json
import shutil
import sys
import warnings
from contextlib import suppress
from pathlib import Path

import huggingface_hub
import texts
import transformers
from huggingface_hub.errors import EntryNotFoundError

FILES = ["tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "spiece.model"]
CLIP_MERGES = 48894
CLIP_LENGTH = 77
SIGLIP_LENGTH = 64


def build_clip_tokenizer():
    """Returns CLIP's real tokenizer. It needs no download, because open_clip has its merges."""
    package = Path(importlib.util.find_spec("open_clip").origin).parent
    [path] = package.rglob("bpe_simple_vocab_16e6.txt.gz")
    lines = gzip.decompress(path.read_bytes()).decode().split("\n")
    merges = [tuple(line.split()) for line in lines[1 : CLIP_MERGES + 1]]
    # Each byte has a printable character. The bytes that are not printable come last.
    printable = [*range(33, 127), *range(161, 173), *range(174, 256)]
    letters = [chr(code) for code in [*printable, *range(256, 512 - len(printable))]]
    tokens = [*letters, *(letter + "</w>" for letter in letters), *map("".join, merges)]
    tokens += ["<|startoftext|>", "<|endoftext|>"]
    vocabulary = {token: index for index, token in enumerate(tokens)}
    return transformers.CLIPTokenizer(vocabulary, merges, model_max_length=CLIP_LENGTH)


def spell_as_in_2022(directory):
    """Rewrites CLIP's tokenizer with the merges and the special tokens of its first files."""
    file = json.loads((directory / "tokenizer.json").read_text())
    file["model"]["merges"] = [" ".join(pair) for pair in file["model"]["merges"]]
    del file["pre_tokenizer"]["pretokenizers"][1]["use_regex"]
    file["added_tokens"][0]["normalized"] = True
    (directory / "tokenizer.json").write_text(json.dumps(file))
    options = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": True}
    special = {
        "bos_token": {"content": "<|startoftext|>", **options},
        "eos_token": {"content": "<|endoftext|>", **options},
    }
    (directory / "special_tokens_map.json").write_text(json.dumps(special))
    settings = {"add_prefix_space": False, "do_lower_case": True, "model_max_length": CLIP_LENGTH}
    (directory / "tokenizer_config.json").write_text(json.dumps(settings))


def download(repository, directory):
    directory.mkdir()
    for name in FILES:
        with suppress(EntryNotFoundError):
            shutil.copyfile(huggingface_hub.hf_hub_download(repository, name), directory / name)


def write_expected(directory):
    """Returns the tokenizer in `directory`, and writes its tokens there."""
    is_clip = directory.name.startswith("clip")
    config = transformers.CLIPConfig() if is_clip else transformers.SiglipConfig()
    tokenizer = transformers.AutoTokenizer.from_pretrained(directory, config=config)
    request = {"texts": texts.generate(1000)}
    if is_clip:
        options = {}
        request.update(default_class="CLIPTokenizer", length={"AtMost": CLIP_LENGTH})
    else:
        options = {"padding": "max_length", "max_length": SIGLIP_LENGTH}
        request.update(default_class="SiglipTokenizer", length={"Exactly": SIGLIP_LENGTH})
    tokens = tokenizer(request["texts"], truncation=True, **options)["input_ids"]
    (directory / "expected.json").write_text(json.dumps({"request": request, "tokens": tokens}))
    return tokenizer


def main():
    out = Path(sys.argv[1])
    # SigLIP's tokenizer warns of each text that ends with its end token.
    warnings.simplefilter("ignore")
    clip = build_clip_tokenizer()
    clip.save_pretrained(out / "clip")
    spell_as_in_2022(shutil.copytree(out / "clip", out / "clip-2022"))
    generic = transformers.PreTrainedTokenizerFast(tokenizer_object=clip.backend_tokenizer)
    generic.model_max_length = CLIP_LENGTH
    generic.save_pretrained(out / "clip-generic")
    for name in ["clip", "clip-2022", "clip-generic"]:
        write_expected(out / name)
    for name in ["siglip", "siglip2"]:
        download(f"google/{name}-base-patch16-224", out / name)
        write_expected(out / name).save_pretrained(out / f"{name}-saved")
        write_expected(out / f"{name}-saved")
    lowering = transformers.Siglip2Tokenizer.from_pretrained(out / "siglip2")
    lowering.save_pretrained(out / "siglip2-lowering")
    write_expected(out / "siglip2-lowering")


if __name__ == "__main__":
    main()
