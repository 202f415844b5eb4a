"""Reads models/graphs.toml, and saves the checkpoints that its entries describe."""

import json
import shutil
from dataclasses import dataclass
from pathlib import Path

import huggingface_hub
import timm
import tomllib
import torch
import transformers
from transformers.initialization import no_init_weights

from ..from_transformers import load_config, load_processor, model_class
from .weights import FILE

CONFIG = "config.json"
PROCESSOR = "preprocessor_config.json"
# The side of the images from which the statistics of batch normalization are measured, in pixels.
CALIBRATION_SIDE = 256


@dataclass
class Entry:
    """A model whose graph dlc ships. The header of models/graphs.toml explains the fields."""

    repository: str
    commit: str | None
    # The class of transformers, or None for the class that the real files name, and for timm.
    model_class: str | None
    config: dict | None
    processor: dict
    copies: list

    @property
    def is_timm(self):
        return self.repository.startswith("timm/")

    @property
    def added_head(self):
        """The class that adds a head to the real checkpoint, or None."""
        return self.model_class if self.commit else None

    @property
    def name(self):
        """The stem of the entry's files in the archive."""
        return "--".join([*self.repository.split("/"), *filter(None, [self.added_head])])

    def download(self, name):
        return huggingface_hub.hf_hub_download(self.repository, name, revision=self.commit)

    def write_settings(self, directory):
        """Writes the JSON files of the checkpoint into the new `directory`."""
        directory.mkdir(parents=True)
        if self.commit:
            # timm has no file for its preprocessing.
            for name in [CONFIG] if self.is_timm else [CONFIG, PROCESSOR]:
                shutil.copyfile(self.download(name), directory / name)
        elif self.is_timm:
            model = timm.create_model(self.repository.removeprefix("timm/"), **self.config)
            timm.models._hub.save_config_for_hf(model, directory / CONFIG)
        else:
            model_type = getattr(transformers, self.model_class).config_class.model_type
            (directory / CONFIG).write_text(json.dumps({"model_type": model_type, **self.config}))
            # A file without a class stands for the model's usual processor.
            (directory / PROCESSOR).write_text(json.dumps(self.processor))
            load_processor(directory).save_pretrained(directory)
        if self.model_class:
            edit(directory / CONFIG, architectures=[self.model_class])

    def save_real(self, directory):
        """Saves the real checkpoint. An added head is random."""
        self.write_settings(directory)
        (directory / FILE).symlink_to(self.download(FILE))
        if self.added_head:
            torch.manual_seed(0)
            model = getattr(transformers, self.added_head).from_pretrained(directory)
            # Saving must not write through the link into the Hugging Face cache.
            (directory / FILE).unlink()
            model.save_pretrained(directory)

    def save_random(self, directory, seed, classes):
        """Saves a checkpoint with random weights. Its head, if any, has this many `classes`."""
        self.write_settings(directory)
        torch.manual_seed(seed)
        labels = [f"class {index}" for index in range(classes)]
        if self.is_timm:
            model = timm.create_model(f"local-dir:{directory}", num_classes=classes)
            config = {"label_names": labels}
            timm.models.save_for_hf(randomize(model), directory, config, safe_serialization=True)
            return
        edit(directory / CONFIG, id2label=dict(enumerate(labels)), label2id=None)
        config = load_config(directory)
        with no_init_weights():
            model = model_class(config)(config)
        randomize(model).save_pretrained(directory)


def read_list(path):
    """Returns the entries of models/graphs.toml."""
    entries = []
    for fields in tomllib.loads(Path(path).read_text())["model"]:
        entry = Entry(
            repository=fields.pop("repository"),
            commit=fields.pop("commit", None),
            model_class=fields.pop("class", None),
            config=fields.pop("config", None),
            processor=fields.pop("processor", {}),
            copies=fields.pop("copies", []),
        )
        assert not fields, f"{entry.name} has the unknown fields {list(fields)}"
        assert (entry.commit is None) != (entry.config is None), f"{entry.name}: commit or config?"
        entries.append(entry)
    return entries


def edit(path, **settings):
    path.write_text(json.dumps({**json.loads(path.read_text()), **settings}))


@torch.no_grad()
def randomize(model):
    """Gives each tensor values of its own, such that the outputs depend on the image.

    The libraries' own initialization has equal tensors, and makes a deep model's signal vanish.
    """
    for name, parameter in model.named_parameters():
        if parameter.ndim > 1:
            parameter.normal_(std=parameter[0].numel() ** -0.5)
        else:
            parameter.normal_(mean=0.0 if name.endswith("bias") else 1.0, std=0.05)
    layers = [layer for layer in model.modules() if getattr(layer, "running_var", None) is not None]
    hooks = [layer.register_forward_pre_hook(calibrate) for layer in layers]
    model.eval()
    if hooks:
        noise = 2 * torch.randn(4, 3, 14, 14)
        model(torch.nn.functional.interpolate(noise, CALIBRATION_SIDE, mode="bilinear"))
    for hook in hooks:
        hook.remove()
    return model


def calibrate(layer, inputs):
    """Fits a batch normalization to its first input."""
    layer.running_mean.copy_(inputs[0].mean((0, 2, 3)))
    layer.running_var.copy_(inputs[0].var((0, 2, 3)) + 0.01)
    layer.weight.normal_(mean=0.5, std=0.05)
    # With a bias of 0, fifty random layers would turn the rounding of a pixel into a new label.
    layer.bias.normal_(mean=0.5, std=0.05)
