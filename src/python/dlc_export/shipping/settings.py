"""Finds all spellings of a model's settings that mean the same to its library.

`save_pretrained` adds defaults, and writes `"size": 224` as `{"shortest_edge": 224}`. `dlc` must
recognize such a copy without knowing the library. So this module collects candidates for each
setting, and asks the library which of them leave the model as it is. The result is a rule for each
setting, as src/import/export/shipped/settings.rs reads it.

The search changes one setting at a time, and `dlc` accepts any combination of the results. That is
sound because the accepted spellings of a setting give it the same value, so a default that
depends on that value stays the same too.

A *rule* says that a setting is free to have any value, or else which values it may have, and
whether it may be absent.
"""

import copy
import json
import re
import shutil
import tempfile
from pathlib import Path

import timm
import timm.data
import torch

from ..from_transformers import load_config, load_processor, model_class

# A setting that a file leaves out.
ABSENT = object()
# These settings may have any value. `dlc` reads the classes and the task itself.
FREE_SETTINGS = {
    *["id2label", "label2id", "num_labels", "problem_type"],
    *["num_classes", "label_names", "label_descriptions"],
    # Where and by what the files were saved.
    *["_name_or_path", "transformers_version", "processor_class", "_valid_processor_keys"],
    *["_commit_hash", "tag", "license", "origin_url", "paper_ids", "_attn_implementation_autoset"],
    # dlc checks the data type of each tensor in the weights file instead.
    *["dtype", "torch_dtype"],
    # The pipelines of transformers convert each image to RGB before the processor gets it.
    "do_convert_rgb",
    # Training scripts add these.
    *["finetuning_task", "gradient_checkpointing", "use_cache", "drop_rate", "drop_path_rate"],
}
# Among a model's own settings, these affect only its initial weights, its dropout or its loss.
TRAINING_SETTING = re.compile(
    r"^init|^use_pretrained|layerscale_value|dropout|layerdrop|_cost$|_coefficient$"
)
# The value of such a setting is a configuration, whose own settings have defaults.
NESTED_SETTING = re.compile(r"_config$|^pretrained_cfg$|^model_args$")
# What releases of transformers 4 have written, by `model_type`. Each must be accepted.
EARLIER_CONFIGURATIONS = {
    "detr": [
        {"use_timm_backbone": True, "use_pretrained_backbone": True, "backbone_config": None},
        {"backbone_kwargs": None},
        {"backbone_kwargs": {"in_chans": 3, "out_indices": [1, 2, 3, 4]}},
    ],
    "resnet": [{"out_features": None}, {"out_indices": None}],
}
EARLIER_PROCESSORS = {
    "detr": [{"size": 800, "max_size": 1333}, {"return_segmentation_masks": None}],
    "dinov2": [{"use_square_size": False}],
}


def of_transformers(checkpoint, model):
    """Returns the accepted values of each setting of the `configuration` and the `processor`."""
    model_type = model.config.model_type
    saved = json.loads(model.config.to_json_string())
    saved["architectures"] = [type(model).__name__]
    search = Search(checkpoint, "config.json", saved, load_configuration)
    complete = json.loads(model.config.to_json_string(use_diff=False))
    configuration = search.find_rules([complete], EARLIER_CONFIGURATIONS.get(model_type, []))

    processor = load_processor(checkpoint)
    name = type(processor).__name__
    extractor = name.replace("ImageProcessor", "FeatureExtractor")
    defaults = dict.fromkeys(["data_format", "do_center_crop", "do_pad"])
    earlier = [
        {"image_processor_type": f"{name}Fast", "feature_extractor_type": extractor},
        {"image_processor_type": extractor},
        *EARLIER_PROCESSORS.get(model_type, []),
    ]
    saved = json.loads(processor.to_json_string())
    search = Search(checkpoint, "preprocessor_config.json", saved, load_processor_settings)
    rules = search.find_rules([list_processor_settings(processor), defaults], earlier)
    return {"configuration": configuration, "processor": rules}


def load_configuration(directory):
    config = load_config(directory)
    # A backbone completes its configuration only when it is built.
    if hasattr(config, "backbone_config"):
        with torch.device("meta"):
            config = model_class(config)(config).config
    return {**list_known_settings(config), "architectures": model_class(config).__name__}


def list_known_settings(config):
    """Leaves out the obsolete settings, which transformers keeps as attributes but never reads."""
    known = type(config)().to_dict()
    settings = {name: value for name, value in config.to_dict().items() if name in known}
    for name in config.sub_configs:
        settings[name] = list_known_settings(getattr(config, name))
    return settings


def load_processor_settings(directory):
    return list_processor_settings(load_processor(directory))


def list_processor_settings(processor):
    """Returns all settings as JSON values, including the defaults that are never saved."""
    names = [*processor.valid_kwargs.__annotations__, "default_to_square"]
    settings = {name: getattr(processor, name, None) for name in names}
    settings["image_processor_type"] = type(processor).__name__
    # Some releases save these defaults, and the others leave them to their code.
    for name in ["do_center_crop", "do_pad"]:
        settings[name] = bool(settings[name])
    settings["data_format"] = settings["data_format"] or "channels_first"
    return json.loads(json.dumps(settings, default=dict))


def of_timm(checkpoint, model):
    """Returns the accepted values of each setting in config.json, including the preprocessing."""
    with tempfile.TemporaryDirectory() as directory:
        timm.models.save_for_hf(model, directory, safe_serialization=True)
        saved = json.loads(Path(directory, "config.json").read_text())
    search = Search(checkpoint, "config.json", saved, load_timm_settings)
    return {"configuration": search.find_rules([], []), "processor": None}


def load_timm_settings(directory):
    with torch.device("meta"):
        model = timm.create_model(f"local-dir:{directory}")
    return {"layers": repr(model), **timm.data.resolve_model_data_config(model)}


class Search:
    """Tries changes to the file `name` of a checkpoint, in its original and in its `saved` form.

    `load` takes a directory, and returns the settings that the library really uses.
    """

    def __init__(self, checkpoint, name, saved, load):
        self.checkpoint = checkpoint
        self.name = name
        self.load = load
        self.documents = [saved]
        self.expected = self.interpret(saved)
        original = json.loads((checkpoint / name).read_text())
        assert self.is_equivalent(original), f"saving changes the meaning of {name}"
        self.documents.insert(0, original)

    def interpret(self, document):
        """Returns the settings, except the free ones, that the library loads from `document`."""
        with tempfile.TemporaryDirectory() as directory:
            # A processor without a class has the default class of its model.
            shutil.copy(self.checkpoint / "config.json", directory)
            Path(directory, self.name).write_text(json.dumps(document))
            settings = json.loads(json.dumps(self.load(Path(directory))))
        return without_free_settings(settings)

    def is_equivalent(self, document):
        if document in self.documents:
            return True
        try:
            settings = self.interpret(document)
        # The libraries refuse a spelling with errors of any type.
        except Exception:
            return False
        return settings == self.expected

    def allows(self, path, value):
        """Returns whether the setting at `path` may have `value` wherever its parent exists."""
        for document in map(copy.deepcopy, self.documents):
            parent = document
            for name in path[:-1]:
                parent = parent.get(name) or {}
            if not parent:
                continue
            parent[path[-1]] = value
            if value is ABSENT:
                del parent[path[-1]]
            if not self.is_equivalent(document):
                return False
        return True

    def find_rules(self, candidates, required):
        """Returns the accepted values of each setting in the file, in the spellings `candidates`,
        or in the spellings `required`, none of which may be dropped."""
        rules = self.find_rules_below([], [*self.documents, *candidates, *required])
        for spelling in required:
            for name, value in spelling.items():
                is_accepted = rules[name] == "free" or value in rules[name]["fixed"]["values"]
                assert is_accepted, f"{name} = {value} changes the meaning of {self.name}"
        return rules

    def find_rules_below(self, parents, spellings):
        rules = {name: "free" for name in FREE_SETTINGS}
        for name in sorted(set().union(*spellings) - FREE_SETTINGS):
            values = [spelling[name] for spelling in spellings if name in spelling]
            rules[name] = "free" if is_free(name) else self.find_rule([*parents, name], values)
        return rules

    def find_rule(self, path, values):
        rule = {"is_optional": self.allows(path, ABSENT), "values": [], "settings": None}
        if NESTED_SETTING.search(path[-1]):
            nested = [value for value in values if isinstance(value, dict)]
            values = [value for value in values if not isinstance(value, dict)]
            rule["settings"] = self.find_rules_below(path, nested)
        for value in values:
            if value not in rule["values"] and self.allows(path, value):
                rule["values"].append(value)
        return {"fixed": rule}


def is_free(name):
    return name in FREE_SETTINGS or TRAINING_SETTING.search(name)


def without_free_settings(value):
    if not isinstance(value, dict):
        return value
    return {name: without_free_settings(value[name]) for name in value if not is_free(name)}
