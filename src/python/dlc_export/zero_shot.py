"""Embeds labels as the zero-shot-image-classification pipeline of transformers does."""

import torch
import transformers
from PIL import Image

from . import Refusal
from .from_transformers import load_model, load_processor

TEMPLATE = "This is a photo of {}."
VOCABULARIES = ("tokenizer.json", "vocab.json", "vocab.txt", "spiece.model", "tokenizer.model")
# Bounds the memory for a long list of labels.
BATCH_SIZE = 64


@torch.no_grad()
def embed(directory, labels):
    """Returns one unit vector per label, with the `scale` and `bias` from cosines to logits."""
    # Without a vocabulary, transformers builds a tokenizer to which every word is unknown.
    if not any((directory / name).exists() for name in VOCABULARIES):
        raise Refusal("the model has no tokenizer: save its whole processor with `save_pretrained`")
    tokenizer = transformers.AutoTokenizer.from_pretrained(directory, trust_remote_code=False)
    model, _ = load_model(directory)
    padding = {"padding": True, "truncation": True}
    if "siglip" in model.config.model_type:
        # SigLIP was trained on lower case, padded to a fixed length. The tokenizer of SigLIP 2 is
        # case-sensitive nevertheless.
        labels = [label.lower() for label in labels]
        length = min(64, model.config.text_config.max_position_embeddings)
        padding.update(padding="max_length", max_length=length)
    image = load_processor(directory)(images=Image.new("RGB", (64, 64)), return_tensors="pt")
    scale = model.logit_scale.exp().item()
    bias = model.logit_bias.item() if hasattr(model, "logit_bias") else 0.0
    embeddings = []
    for start in range(0, len(labels), BATCH_SIZE):
        prompts = [TEMPLATE.format(label) for label in labels[start : start + BATCH_SIZE]]
        outputs = model(**tokenizer(prompts, return_tensors="pt", **padding), **image)
        texts = torch.nn.functional.normalize(outputs.text_embeds)
        check_logits(model, image, scale * texts, bias, outputs.logits_per_image)
        embeddings += texts.tolist()
    return {"embeddings": embeddings, "scale": scale, "bias": bias}


def check_logits(model, image, weights, bias, expected):
    """Refuses a model whose own logits are not a linear function of the exported embedding."""
    embedding = model.get_image_features(pixel_values=image["pixel_values"]).pooler_output
    logits = torch.nn.functional.normalize(embedding) @ weights.T + bias
    if not torch.allclose(logits, expected, atol=0.01):
        raise Refusal(
            f"{type(model).__name__} does not score labels by cosine similarity: choose a CLIP or "
            "SigLIP model"
        )
