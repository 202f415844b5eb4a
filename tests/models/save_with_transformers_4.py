"""`save_with_transformers_4.py SETTINGS CHECKPOINT OUT PICKLE_OUT`, where all four are directories.

Builds the model of SETTINGS in transformers 4, gives it the weights, the labels and the tokenizer
of CHECKPOINT, and saves it twice: with safetensors, and as a pickle.
"""

import json
import sys
from pathlib import Path

import transformers

assert transformers.__version__.startswith("4."), transformers.__version__
transformers.logging.set_verbosity_error()
settings, checkpoint, out, pickle_out = map(Path, sys.argv[1:])

saved = json.loads((checkpoint / "config.json").read_text())
config = transformers.AutoConfig.from_pretrained(settings)
config.id2label = {int(index): label for index, label in saved["id2label"].items()}
config.label2id = {label: index for index, label in config.id2label.items()}
config.use_pretrained_backbone = False
model_class = getattr(transformers, saved["architectures"][0])
model, loading = model_class.from_pretrained(checkpoint, config=config, output_loading_info=True)
assert not loading["missing_keys"], loading["missing_keys"]

# DINOv3 has only a fast processor.
if config.model_type == "dinov3_vit":
    parts = [transformers.DINOv3ViTImageProcessorFast.from_pretrained(settings)]
else:
    parts = [transformers.AutoImageProcessor.from_pretrained(settings, use_fast=False)]
if (checkpoint / "tokenizer_config.json").exists():
    # This release cannot read the empty list that its successor writes for these tokens.
    parts.append(transformers.AutoTokenizer.from_pretrained(checkpoint, extra_special_tokens={}))
for directory in [out, pickle_out]:
    model.save_pretrained(directory, safe_serialization=directory == out)
    for part in parts:
        part.save_pretrained(directory)
