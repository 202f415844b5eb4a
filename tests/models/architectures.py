"""Small models with random weights, each with the default settings of its own processor."""

import json
import string
from dataclasses import dataclass
from typing import Callable

import timm
import tokenizers
import torch
import transformers

from comparison import (
    check_classifier,
    check_detector,
    check_embedding,
    check_timm,
    check_zero_shot,
)

LABELS = ["ant", "bee", "cat", "dog", "eel"]
ENCODER = dict(hidden_size=32, num_hidden_layers=1, num_attention_heads=2, intermediate_size=64)
VIT = dict(ENCODER, patch_size=32)
TOKENS = ["<pad>", "<unk>", "<start>", "<end>", *string.ascii_letters, "."]
TEXT = dict(ENCODER, vocab_size=len(TOKENS), pad_token_id=0, bos_token_id=2, eos_token_id=3)
RESNET = dict(embedding_size=8, hidden_sizes=[8, 16, 16, 32], depths=[1] * 4, layer_type="basic")
CONVNEXT = dict(num_stages=2, hidden_sizes=[8, 16], depths=[1, 1], layer_scale_init_value=1.0)
SWIN = dict(embed_dim=8, depths=[2, 1], num_heads=[1, 2])
TRANSFORMER = dict(
    d_model=32,
    encoder_layers=1,
    decoder_layers=1,
    encoder_attention_heads=2,
    decoder_attention_heads=2,
    encoder_ffn_dim=32,
    decoder_ffn_dim=32,
)
DETR = dict(
    TRANSFORMER,
    num_queries=30,
    backbone_config=dict(RESNET, model_type="resnet", out_features=["stage4"]),
)


@dataclass
class Architecture:
    name: str
    # Saves the model in a directory, and returns the name of its processor.
    save: Callable
    check: Callable


def randomize(model):
    """Reinitializes the weights, because the defaults give every image nearly the same output."""
    for parameter in model.parameters():
        if parameter.ndim > 1:
            torch.nn.init.normal_(parameter, std=parameter[0].numel() ** -0.5)
    return model.eval()


@torch.no_grad()
def calibrate(model):
    """Sets the batch normalization statistics, without which a deep model's signal vanishes."""
    layers = [layer for layer in model.modules() if isinstance(layer, torch.nn.BatchNorm2d)]
    for layer in layers:
        layer.reset_parameters()
        layer.momentum = 1.0
        layer.train()
    if layers:
        model(torch.nn.functional.interpolate(2 * torch.randn(4, 3, 14, 14), 224))
    return model.eval()


def tokenizer():
    """Returns a case-sensitive tokenizer with one token per letter."""
    vocabulary = {token: index for index, token in enumerate(TOKENS)}
    backend = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, [], unk_token="<unk>"))
    backend.post_processor = tokenizers.processors.TemplateProcessing(
        single="<start> $A <end>", special_tokens=[("<start>", 2), ("<end>", 3)]
    )
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, pad_token="<pad>")


def from_transformers(name, processor, check, config, processor_settings=None, **arguments):
    def save(directory):
        model_class = getattr(transformers, name)
        labels = {"id2label": dict(enumerate(LABELS))}
        model = model_class(model_class.config_class(**config, **labels), **arguments)
        calibrate(randomize(model)).save_pretrained(directory)
        processor_class = getattr(transformers, f"{processor}ImageProcessor")
        processor_class(**processor_settings or {}).save_pretrained(directory)
        if check is check_zero_shot:
            tokenizer().save_pretrained(directory)
        return processor

    return Architecture(name, save, check)


def classifier(family, processor, processor_settings=None, **config):
    name = f"{family}ForImageClassification"
    return from_transformers(name, processor, check_classifier, config, processor_settings)


def detector(family, processor, processor_settings=None, **config):
    name = f"{family}ForObjectDetection"
    return from_transformers(name, processor, check_detector, config, processor_settings)


def dual_encoder(family):
    config = {"text_config": TEXT, "vision_config": VIT}
    return from_transformers(f"{family}Model", family, check_zero_shot, config)


def from_timm(name, **data_config):
    def save(directory):
        model = timm.create_model(name, num_classes=len(LABELS), pretrained_cfg_overlay=data_config)
        calibrate(randomize(model))
        timm.models.save_for_hf(model, directory, {"label_names": LABELS}, safe_serialization=True)
        saved = json.loads((directory / "config.json").read_text())["pretrained_cfg"]
        return f"timm: {saved['interpolation']}, {saved['crop_mode']} {saved['crop_pct']}"

    return Architecture(f"timm-{name}", save, check_timm)


ARCHITECTURES = [
    classifier("Beit", "Beit", **VIT),
    classifier("Bit", "Bit", embedding_size=8, hidden_sizes=[32], depths=[1], num_groups=2),
    classifier("ConvNext", "ConvNext", {"size": {"shortest_edge": 224}}, **CONVNEXT),
    classifier("ConvNextV2", "ConvNext", **CONVNEXT),
    classifier("DeiT", "DeiT", **VIT),
    classifier(
        "EfficientNet",
        "EfficientNet",
        width_coefficient=0.25,
        depth_coefficient=0.1,
        hidden_dim=320,
    ),
    classifier(
        "Levit",
        "Levit",
        hidden_sizes=[16, 32, 48],
        num_attention_heads=[1, 2, 3],
        depths=[1, 1, 1],
        key_dim=[8, 8, 8],
    ),
    classifier("MobileNetV1", "MobileNetV1", depth_multiplier=0.25),
    classifier("MobileNetV2", "MobileNetV2", depth_multiplier=0.25),
    classifier(
        "MobileViT",
        "MobileViT",
        # As in Apple's checkpoints. The class's own default is smaller than its crop.
        {"size": {"shortest_edge": 288}},
        hidden_sizes=[16, 16, 16],
        neck_hidden_sizes=[8, 8, 8, 8, 8, 8, 32],
    ),
    classifier(
        "PoolFormer",
        "PoolFormer",
        hidden_sizes=[8, 8, 16, 16],
        depths=[1] * 4,
        layer_scale_init_value=1.0,
    ),
    classifier("RegNet", "ConvNext", embedding_size=8, hidden_sizes=[16], depths=[1]),
    classifier("ResNet", "ConvNext", {"size": {"shortest_edge": 224}}, **RESNET),
    classifier(
        "Segformer",
        "Segformer",
        hidden_sizes=[8, 8, 16, 16],
        depths=[1] * 4,
        num_attention_heads=[1] * 4,
    ),
    classifier("Swin", "ViT", **SWIN),
    classifier("ViT", "ViT", **VIT),
    from_transformers("Dinov2Model", "Bit", check_embedding, dict(VIT, image_size=448)),
    from_transformers("ViTModel", "ViT", check_embedding, VIT, add_pooling_layer=False),
    dual_encoder("CLIP"),
    dual_encoder("Siglip"),
    detector("ConditionalDetr", "ConditionalDetr", **DETR),
    detector("Detr", "Detr", **DETR),
    detector(
        "RTDetr",
        "RTDetr",
        **TRANSFORMER,
        num_queries=30,
        encoder_hidden_dim=32,
        encoder_in_channels=[16, 16, 32],
        decoder_in_channels=[32] * 3,
        backbone_config=dict(RESNET, model_type="rt_detr_resnet", out_indices=[2, 3, 4]),
    ),
    detector("Yolos", "Yolos", **dict(ENCODER, num_hidden_layers=2), num_detection_tokens=10),
    from_timm("test_byobnet"),
    from_timm("test_convnext", crop_mode="squash"),
    from_timm("test_efficientnet", interpolation="bilinear", crop_pct=0.875),
    from_timm("test_resnet", crop_mode="border"),
    from_timm("test_vit"),
]
