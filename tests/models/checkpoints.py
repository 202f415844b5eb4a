"""The kinds of checkpoints that people have. Each case takes photographs, and returns a verdict."""

import json
import os
import shutil
from pathlib import Path

import open_clip
import peft
import torch
import transformers
from safetensors.torch import load_file, save_file

import comparison
from architectures import DETR, LABELS, VIT, classifier, detector, randomize
from comparison import Refused, compare_embeddings, infer, require
from dlc_export.shipping.entries import edit
from torch_modules import apply, compare_scores

OPEN_CLIP = {
    "embed_dim": 16,
    "vision_cfg": {"image_size": 64, "layers": 1, "width": 64, "patch_size": 16},
    "text_cfg": {"context_length": 16, "width": 32, "heads": 2, "layers": 1},
}


def save(architecture, name):
    torch.manual_seed(0)
    directory = Path("checkpoints", name).absolute()
    architecture.save(directory)
    return directory


def to_pickle(directory, **extra):
    weights = load_file(directory / "model.safetensors")
    torch.save({**weights, **extra}, directory / "pytorch_model.bin")
    os.remove(directory / "model.safetensors")


def refusal(model, photographs):
    try:
        infer(model, photographs)
    except Refused as error:
        return str(error)
    return "it is not refused"


def pickled_weights(photographs):
    directory = save(classifier("ViT", "ViT", **VIT), "pickle")
    to_pickle(directory)
    return comparison.check_classifier(str(directory), photographs)


def pickled_code(photographs):
    class Payload:
        def __reduce__(self):
            return os.mkdir, (os.path.abspath("has-run"),)

    directory = save(classifier("ViT", "ViT", **VIT), "payload")
    to_pickle(directory, payload=Payload())
    reason = refusal(directory, photographs)
    require("can run code" in reason and not os.path.exists("has-run"), reason)
    return "refused, and nothing has run"


def adapter_with_a_new_head(photographs):
    """Checks a PEFT adapter whose base model has no head, as in PEFT's classification guide."""
    base = Path("checkpoints/backbone").absolute()
    randomize(transformers.ViTModel(transformers.ViTConfig(**VIT))).save_pretrained(base)
    processor = transformers.ViTImageProcessor()
    processor.save_pretrained(base)
    model = transformers.AutoModelForImageClassification.from_pretrained(base, num_labels=5)
    config = peft.LoraConfig(target_modules="all-linear", modules_to_save=["classifier"])
    model = peft.get_peft_model(model, config)
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and "bias" not in name:
            torch.nn.init.normal_(parameter, std=0.2)
    model.eval().save_pretrained("checkpoints/adapter")
    rows, images = infer(os.path.abspath("checkpoints/adapter"), photographs, "--top", 5)
    logits = model(**processor(images, return_tensors="pt")).logits
    return compare_scores(rows, logits.softmax(1), list("01234"))


def adapter_of_another_model(photographs):
    directory = save(classifier("ViT", "ViT", **VIT), "misfit")
    peft.LoraConfig(r=2, target_modules=["classifier"]).save_pretrained(directory)
    weights = {"base_model.model.head.lora_A.weight": torch.ones(2, 32)}
    save_file(weights, directory / "adapter_model.safetensors")
    reason = refusal(directory, photographs)
    require("does not fit its base model" in reason, reason)
    return "refused"


def save_open_clip(name, towers=OPEN_CLIP, **preprocess):
    """Saves an open_clip checkpoint. Returns its directory, and the loaded model and transform."""
    directory = Path("checkpoints", name).absolute()
    directory.mkdir(parents=True)
    config = {"model_cfg": towers, "preprocess_cfg": preprocess}
    (directory / "open_clip_config.json").write_text(json.dumps(config))
    torch.manual_seed(0)
    kind = open_clip.CustomTextCLIP if "hf_model_name" in towers["text_cfg"] else open_clip.CLIP
    weights = randomize(kind(**towers)).state_dict()
    torch.save(weights, directory / "open_clip_pytorch_model.bin")
    model, _, transform = open_clip.create_model_and_transforms(f"local-dir:{directory}")
    return directory, model.eval(), transform


@torch.no_grad()
def open_clip_with_labels(photographs):
    directory, model, transform = save_open_clip("open-clip", resize_mode="longest")
    rows, images = infer(directory, photographs)
    embeddings = apply(model.visual, transform, images)
    verdict = compare_embeddings(rows, embeddings.tolist())
    rows, _ = infer(directory, photographs, "--labels", ", ".join(LABELS), "--top", 5)
    tokenizer = open_clip.get_tokenizer(f"local-dir:{directory}")
    texts = tokenizer([f"This is a photo of {label}." for label in LABELS])
    logits, _ = model.get_logits(torch.stack([transform(image) for image in images]), texts)
    return f"{verdict}, zero-shot {compare_scores(rows, logits.softmax(1), LABELS)}"


@torch.no_grad()
def open_clip_with_a_cached_text_tower(photographs):
    """Checks a checkpoint whose text tower has its settings only in the Hugging Face cache."""
    repository = Path("checkpoints/hub/models--team--words").absolute()
    snapshot = repository / "snapshots" / ("a" * 40)
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "vocab_size": 99}
    transformers.BertConfig(**sizes).save_pretrained(snapshot)
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(snapshot.name)
    text = {"hf_model_name": str(snapshot), "hf_model_pretrained": False}
    directory, model, transform = save_open_clip("text-tower", {**OPEN_CLIP, "text_cfg": text})
    config = directory / "open_clip_config.json"
    config.write_text(config.read_text().replace(str(snapshot), "team/words"))
    reason = refusal(directory, photographs)
    require("defined in another repository" in reason, reason)
    rows, images = infer(directory, photographs, HF_HUB_CACHE=str(repository.parent))
    return compare_embeddings(rows, apply(model.visual, transform, images).tolist())


def padded_detector(photographs):
    sizes = {
        "size": {"max_height": 320, "max_width": 320},
        "pad_size": {"height": 320, "width": 320},
    }
    directory = save(detector("Detr", "Detr", sizes, **DETR), "padded")
    return comparison.check_detector(str(directory), photographs)


def detector_of_transformers_4(photographs):
    """That release has saved a backbone from timm by its name, and had feature extractors."""
    stages = {"out_indices": [1, 2, 3, 4]}
    backbone = {"model_type": "timm_backbone", "backbone": "test_resnet", **stages}
    directory = save(detector("Detr", "Detr", **{**DETR, "backbone_config": backbone}), "current")
    earlier = shutil.copytree(directory, directory.with_name("earlier"))
    spelling = {"backbone": "test_resnet", "backbone_kwargs": {"in_chans": 3, **stages}}
    edit(earlier / "config.json", use_timm_backbone=True, backbone_config=None, **spelling)
    edit(earlier / "preprocessor_config.json", image_processor_type="DetrFeatureExtractor")
    rows = [infer(model, photographs, "--threshold", 0)[0] for model in [directory, earlier]]
    require(rows[0] == rows[1] and rows[0][0]["boxes"], "the spellings give different rows")
    return "both spellings give the same rows"


def unknown_task(photographs):
    directory = Path("checkpoints", "masked").absolute()
    config = transformers.ViTConfig(**VIT, encoder_stride=VIT["patch_size"])
    transformers.ViTForMaskedImageModeling(config).save_pretrained(directory)
    transformers.ViTImageProcessor().save_pretrained(directory)
    reason = refusal(directory, photographs)
    require("ViTForMaskedImageModeling is not supported" in reason, reason)
    return "it is refused by its name"


CASES = {
    case.__name__.replace("_", "-"): case
    for case in [
        pickled_weights,
        pickled_code,
        adapter_with_a_new_head,
        adapter_of_another_model,
        open_clip_with_labels,
        open_clip_with_a_cached_text_tower,
        padded_detector,
        detector_of_transformers_4,
        unknown_task,
    ]
}
