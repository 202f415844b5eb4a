"""Loads a directory that open_clip has saved: the image tower, and the text tower."""

import json

import open_clip
import torch

from . import Refusal, adapters
from .convert import Graph
from .pipeline import Pipeline


def has_setting(config, name):
    """Returns whether parsed JSON has a true value for the key `name`, at any depth."""
    if isinstance(config, dict):
        return bool(config.get(name)) or has_setting(list(config.values()), name)
    return isinstance(config, list) and any(has_setting(item, name) for item in config)


def load_model(directory):
    """Returns the model as open_clip runs it, the model to export, and its transform.

    The two models are the same object unless the checkpoint has a PEFT adapter, such as LoRA. The
    model to export is then a copy with the adapter merged into its weights.
    """
    config = json.loads((directory / "open_clip_config.json").read_text("utf-8"))
    if has_setting(config, "trust_remote_code"):
        raise Refusal("it needs remote code, which dlc never runs: use `dlc.Model.from_torch`")
    try:
        model, _, transform = open_clip.create_model_and_transforms(
            f"local-dir:{directory}", require_pretrained=True
        )
    except OSError as error:
        if not has_setting(config, "hf_model_name"):
            raise
        raise Refusal(
            "its text tower is defined in another repository: load it once with open_clip, which "
            "caches that, or use `dlc.Model.from_torch`"
        ) from error
    return *adapters.apply(model.float().eval(), directory), transform


def load(directory):
    """Returns the image tower as a `Graph` to export, and as a `Pipeline` to verify against."""
    original, model, transform = load_model(directory)
    activation = "softmax" if getattr(model, "logit_bias", None) is None else "sigmoid"
    run = Graph(original, embed).run
    return Graph(model, embed), Pipeline(run, transform, "embedding", text_activation=activation)


def embed(model, pixel_values):
    return {"image_embeds": model.encode_image(pixel_values, normalize=False)}


@torch.no_grad()
def embed_texts(directory, batches):
    """Returns one unit vector per text, with the `scale` and `bias` from cosines to logits."""
    model, _, _ = load_model(directory)
    tokenizer = open_clip.get_tokenizer(f"local-dir:{directory}")
    embeddings = []
    for batch in batches:
        embeddings += model.encode_text(tokenizer(batch), normalize=True).tolist()
    bias = getattr(model, "logit_bias", None)
    scale = model.logit_scale.exp().item()
    return {"embeddings": embeddings, "scale": scale, "bias": 0.0 if bias is None else bias.item()}
