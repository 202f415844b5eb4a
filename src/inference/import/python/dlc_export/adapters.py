"""Applies the PEFT adapter of a checkpoint, which dlc links into its subdirectory `adapter`."""

import copy
import json

from . import Refusal

MERGE = "merge it with `merge_and_unload` yourself, and save the model in a new directory"
# PEFT's prefix of the names in the base model.
PREFIX = "base_model.model."


def read_config(directory):
    """Returns the adapter's configuration, which is empty if there is no adapter."""
    path = directory / "adapter/adapter_config.json"
    return json.loads(path.read_text("utf-8")) if path.exists() else {}


def read_weights(directory):
    """Returns the adapter's tensors, by their names in the base model."""
    if not read_config(directory):
        return {}
    import peft

    weights = peft.load_peft_weights(str(directory / "adapter"), device="cpu")
    return {name.replace(PREFIX, "", 1): tensor for name, tensor in weights.items()}


def apply(model, directory):
    """Returns the model as PEFT runs it, and a copy for the export with the adapter merged."""
    if not read_config(directory):
        return model, model
    import peft

    path = str(directory / "adapter")
    config = peft.PeftConfig.from_pretrained(path)
    config.inference_mode = True
    adapted = peft.PeftModel(model, config)
    loading = adapted.load_adapter(path, "default", torch_device="cpu")
    # PEFT would only warn, and run the base model.
    if names := loading.unexpected_keys or loading.missing_keys:
        raise Refusal(
            f"the adapter does not fit its base model, for example at {names[0]}: {MERGE}"
        )
    adapted.float().eval()
    return adapted.get_base_model(), copy.deepcopy(adapted).merge_and_unload().eval()
