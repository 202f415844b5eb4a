"""Finds all spellings of a model's config.json that mean the same to its library.

`save_pretrained` adds defaults, and old releases have written other names. `dlc` must recognize
such a file without knowing the library. So this module collects candidates for each setting that
the library reads, and asks the library which of them leave the model as it is. The result is a rule
for each setting, as src/inference/import/export/shipped/settings.rs reads it.

A *rule* says that a setting is free to have any value, or else which values it may have, and
whether it may be absent.

The search begins with a whole file, changes one setting at a time, and `dlc` accepts any
combination of the results. Two settings can stand in for each other, as `out_features` and
`out_indices` do, so each change is also tried on a file that has as few settings as possible.
Finally, random combinations are tried. Files that must differ in several settings at once, such as
the two ways to describe a backbone, each get rules of their own.
"""

import dataclasses
import json
import random
import re
import tempfile
from pathlib import Path

import timm
import torch
import transformers

from ..from_transformers import load_config, model_class
from .entries import CONFIG

# A setting that a file leaves out.
ABSENT = object()
# These settings may have any value.
FREE_SETTINGS = {
    # dlc reads the classes, the task and timm's preprocessing from the user's file.
    *["id2label", "label2id", "num_labels", "problem_type"],
    *["num_classes", "label_names", "label_descriptions"],
    *["input_size", "interpolation", "crop_pct", "crop_mode", "mean", "std"],
    # dlc reads the token at which CLIP pools. The other two tokens only serve training.
    *["eos_token_id", "bos_token_id", "pad_token_id"],
    # Where and by what the files were saved.
    *["name_or_path", "_name_or_path", "transformers_version", "_commit_hash"],
    *["tag", "license", "origin_url", "paper_ids", "paper_name", "notes", "description"],
    # timm saves these for other programs.
    *["num_features", "test_input_size", "test_crop_pct"],
    # dlc checks the data type of each tensor in the weights file instead.
    *["dtype", "torch_dtype"],
    # Training scripts add these.
    *["finetuning_task", "gradient_checkpointing", "use_cache", "drop_rate", "drop_path_rate"],
}
# Among a model's own settings, these affect only its initial weights, its dropout or its loss.
TRAINING_SETTING = re.compile(
    r"^init|^logit_scale|^use_pretrained|layerscale_value|dropout|layerdrop|_cost$|_coefficient$"
)
# What transformers 4 has written for a setting that nobody had set. Its successor has no attribute
# for most of them, but some code still asks for one. So these values should mean the same as no
# value. To test that, the checkpoint from which a graph is exported has them, and the checkpoint
# with which it is verified does not.
EARLIER_DEFAULTS = {
    **dict.fromkeys(["add_cross_attention", "is_decoder", "tie_encoder_decoder"], False),
    **dict.fromkeys(["output_attentions", "torchscript", "use_bfloat16", "tf_legacy_loss"], False),
    **dict.fromkeys(["architectures", "cross_attention_hidden_size", "tokenizer_class"]),
    **dict.fromkeys(["decoder_start_token_id", "sep_token_id", "task_specific_params", "prefix"]),
    "pruned_heads": {},
    "tie_word_embeddings": True,
}
# What the later releases of transformers 4 have passed to a backbone from timm.
TIMM_ARGUMENTS = {"backbone_kwargs": {"in_chans": 3, "out_indices": [1, 2, 3, 4]}}
# How transformers 4 has described a backbone, and the stages whose outputs a model uses.
EARLIER_SPELLINGS = [
    dict.fromkeys(
        ["backbone", "backbone_config", "backbone_kwargs", "out_features", "out_indices"]
    ),
    TIMM_ARGUMENTS,
    {"use_timm_backbone": False, "dilation": False},
    {"use_timm_backbone": True},
]
# CLIP's first files have a second configuration of each tower, which replaces the first.
REPLACING_CONFIGURATIONS = {
    "text_config": "text_config_dict",
    "vision_config": "vision_config_dict",
}
# The exporter takes a file with this setting for a checkpoint of timm.
TIMM_SETTING = "architecture"
COMBINATIONS = 100


def of_transformers(original, saved, reads):
    """Returns the rules for the config.json in each of two directories.

    `original` has the entry's own file, `saved` has what `save_pretrained` makes of it, and `reads`
    has recorded a run of the model.
    """
    config = build_configuration(saved)

    def interpret(directory):
        config = build_configuration(directory)
        return {**list_values(config, reads), "architectures": model_class(config).__name__}

    documents = [read_document(original), read_document(saved)]
    # With these arguments, a backbone has another default, so its name is no longer optional.
    if documents[0].get("backbone"):
        documents.append({**documents[0], **TIMM_ARGUMENTS})
    alternatives = []
    for document in documents:
        search = Search(document, interpret)
        assert search.expected == interpret(saved), f"this is another model: {document}"
        rules = search.find_transformers_rules([], config, reads, [document, *documents])
        rules[TIMM_SETTING] = "absent"
        search.check_combinations(rules)
        for name, replacement in REPLACING_CONFIGURATIONS.items():
            if replacement in rules:
                nested = rules[name]["fixed"]["settings"]
                rules[replacement] = fix(is_optional=True, values=[None], settings=nested)
        if rules not in alternatives:
            alternatives.append(rules)
    return alternatives


def add_earlier_defaults(directory):
    """Adds `EARLIER_DEFAULTS` to each configuration in the config.json in `directory`."""

    def add(document):
        nested = {
            name: add(document[name]) for name in document if is_configuration(document[name])
        }
        return {**EARLIER_DEFAULTS, **document, **nested}

    (directory / CONFIG).write_text(json.dumps(add(read_document(directory))))


def is_configuration(value):
    return isinstance(value, dict) and "model_type" in value


def read_document(directory):
    return json.loads((directory / CONFIG).read_text())


def build_configuration(directory):
    config = load_config(directory)
    # A backbone completes its configuration only when it is built.
    if hasattr(config, "backbone_config"):
        with torch.device("meta"):
            config = model_class(config)(config).config
    return config


def list_values(config, reads):
    """Returns the values of the settings that the model reads, except for the free ones."""
    values = {"class": type(config).__name__}
    # A method of the configuration may read a declared setting on behalf of the model.
    declared = {field.name for field in dataclasses.fields(config)}
    for name in reads.attributes[type(config)] | (declared & reads.mentioned) - {"architectures"}:
        value = getattr(config, name, EARLIER_DEFAULTS.get(name, ABSENT))
        if isinstance(value, transformers.PreTrainedConfig):
            values[name] = list_values(value, reads)
        elif not (is_free(name) or callable(value) or name.startswith("__")):
            # A default may be a tuple, whereas a file has only lists.
            values[name] = json.loads(json.dumps(value, default=repr))
    return values


def of_timm(original, saved):
    """Returns the rules for the config.json in each of two directories. See `of_transformers`."""

    def interpret(directory):
        with torch.device("meta"):
            model = timm.create_model(f"local-dir:{directory}", num_classes=1)
        return repr(model)

    documents = [read_document(original), read_document(saved)]
    assert interpret(original) == interpret(saved), "saving changes the meaning of config.json"
    search = Search(documents[0], interpret)
    rules = search.find_timm_rules([], documents)
    search.check_combinations(rules)
    return [rules]


class Search:
    """Tries changes to `document`, the contents of a config.json.

    `interpret` takes a directory, and returns the settings that the library really uses.
    """

    def __init__(self, document, interpret):
        self.interpret = interpret
        self.expected = self.load(document)
        self.verdicts = {}
        smallest = self.remove(document, list_paths(document))
        self.documents = [document, smallest]
        # A setting such as `use_timm_backbone` matters only if a whole object is absent.
        objects = [[name] for name in sorted(smallest) if isinstance(smallest[name], dict)]
        self.without_objects = self.remove(smallest, objects)

    def remove(self, document, paths):
        """Returns `document` without each of the settings at `paths` that it does not need."""
        for path in paths:
            reduced = change(document, path, ABSENT)
            if self.is_equivalent(reduced):
                document = reduced
        return document

    def load(self, document):
        with tempfile.TemporaryDirectory() as directory:
            Path(directory, CONFIG).write_text(json.dumps(document))
            return self.interpret(Path(directory))

    def is_equivalent(self, document):
        text = json.dumps(document, sort_keys=True)
        if text not in self.verdicts:
            try:
                self.verdicts[text] = self.load(document) == self.expected
            # The libraries refuse a spelling with errors of any type.
            except Exception:
                self.verdicts[text] = False
        return self.verdicts[text]

    def allows(self, path, value):
        """Returns whether the setting at `path` may have `value`."""
        documents = self.documents if len(path) > 1 else [*self.documents, self.without_objects]
        return all(self.is_equivalent(change(document, path, value)) for document in documents)

    def check_combinations(self, rules):
        """Fails if a random file that obeys `rules` gives another model."""
        generator = random.Random(0)
        for _ in range(COMBINATIONS):
            document = draw_document(rules, generator)
            try:
                meaning = self.load(document)
            # If the library refuses a file, there are no rows that dlc could contradict.
            except Exception:
                continue
            assert meaning == self.expected, f"the rules accept another model: {document}"

    def find_rule(self, path, candidates, nested=None):
        """Returns the rule that accepts those `candidates` which leave the model as it is."""
        values = []
        for value in candidates:
            if value not in values and self.allows(path, value):
                values.append(value)
        return fix(self.allows(path, ABSENT), values, nested)

    def find_transformers_rules(self, path, config, reads, documents):
        """Returns the rules for the object at `path`, from which the library makes `config`.

        `documents` are that object in each known file, beginning with the file of this search.
        """
        complete = json.loads(config.to_json_string(use_diff=False))
        aliases = {alias: complete.get(name) for alias, name in config.attribute_map.items()}
        defaults = json.loads(type(config)().to_json_string(use_diff=False))
        spellings = [*documents, complete, aliases, defaults, EARLIER_DEFAULTS, *EARLIER_SPELLINGS]
        names = reads.names(config)
        # The library's own settings are listed even if it does not read them, so that they do not
        # count as unknown in the file of a later release.
        rules = dict.fromkeys([*FREE_SETTINGS, *complete], "free")
        for name in sorted(names - FREE_SETTINGS):
            values = [spelling[name] for spelling in spellings if name in spelling]
            inner = getattr(config, name) if name in config.sub_configs else None
            if is_free(name):
                rules[name] = "free"
            elif inner is not None:
                objects = [document.get(name) or {} for document in documents]
                nested = None
                # A file that names its backbone cannot also describe it.
                if self.allows([*path, name], objects[0] or {"model_type": inner.model_type}):
                    nested = self.find_transformers_rules([*path, name], inner, reads, objects)
                rules[name] = self.find_rule([*path, name], [None], nested)
            elif values:
                rules[name] = self.find_rule([*path, name], values)
            else:
                rules[name] = "absent"
        return rules

    def find_timm_rules(self, path, documents):
        """Returns the rules for the object at `path`. `documents` are its known spellings."""
        rules = dict.fromkeys(FREE_SETTINGS, "free")
        for name in sorted(set().union(*documents) - FREE_SETTINGS):
            values = [document[name] for document in documents if name in document]
            if isinstance(values[0], dict):
                nested = self.find_timm_rules([*path, name], values)
                rules[name] = self.find_rule([*path, name], [], nested)
            else:
                rules[name] = self.find_rule([*path, name], values)
        return rules


def list_paths(document):
    """Yields the path of each setting that is not free, and does not contain further settings."""
    for name, value in sorted(document.items()):
        if is_free(name):
            continue
        if isinstance(value, dict):
            yield from ([name, *path] for path in list_paths(value))
        else:
            yield [name]


def change(document, path, value):
    """Returns a copy of `document` in which the setting at `path` has `value`."""
    name, *rest = path
    changed = change(document.get(name) or {}, rest, value) if rest else value
    if changed is ABSENT:
        return {other: document[other] for other in document if other != name}
    return {**document, name: changed}


def draw_document(rules, generator):
    """Returns a random file that obeys `rules`, without free settings."""
    document = {}
    for name, rule in sorted(rules.items()):
        if isinstance(rule, str):
            continue
        choices = [*rule["fixed"]["values"], *[ABSENT] * rule["fixed"]["is_optional"]]
        if rule["fixed"]["settings"]:
            choices += [draw_document(rule["fixed"]["settings"], generator)] * 3
        document = change(document, [name], generator.choice(choices))
    return document


def fix(is_optional, values, settings):
    return {"fixed": {"is_optional": is_optional, "values": values, "settings": settings}}


def is_free(name):
    return name in FREE_SETTINGS or TRAINING_SETTING.search(name)
