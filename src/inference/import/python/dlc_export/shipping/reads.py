"""Records which settings of config.json transformers reads.

transformers keeps every setting of a file as an attribute of the configuration, so old files have
many that no code uses. There are two ways to read a setting:

- The model's code asks the configuration for an attribute, perhaps with a default.
- The code that builds the configuration takes the setting from its arguments, and derives other
  attributes from it. Those are dictionaries, whose lookups cannot be observed. So every name that
  occurs in the executed functions counts as read.
"""

import re
import sys
from collections import defaultdict
from contextlib import contextmanager
from unittest import mock

import transformers

# The files that build a configuration. Those about generating text are left out, because the
# settings for generation are the most common obsolete ones.
BUILDING_CODE = re.compile(r"transformers/(?!generation/).*(configuration_\w+|backbone_utils)\.py$")
# Code in these files visits every attribute, in order to copy it or to check its type.
GENERIC_CODE = re.compile(r"/(configuration_\w+|copy|dataclasses)\.py$")
SETTING_NAME = re.compile(r"_?[a-z][a-z0-9_]*")


class Reads:
    """The settings that transformers has read while `record` was active."""

    def __init__(self):
        # The attributes that code outside the configuration has asked for, by the class of the
        # configuration.
        self.attributes = defaultdict(set)
        # The names in the code that has built any configuration.
        self.mentioned = set()

    def names(self, config):
        """Returns the name of each setting that may influence a model with this `config`."""
        names = {*self.attributes[type(config)], *self.mentioned, *config.attribute_map}
        return set(filter(SETTING_NAME.fullmatch, names))

    @contextmanager
    def record(self):
        lookup = transformers.PreTrainedConfig.__getattribute__

        def recording_lookup(config, name):
            if not GENERIC_CODE.search(sys._getframe(1).f_code.co_filename):
                self.attributes[type(config)].add(type(config).attribute_map.get(name, name))
            return lookup(config, name)

        functions = set()
        with mock.patch.object(transformers.PreTrainedConfig, "__getattribute__", recording_lookup):
            sys.setprofile(lambda frame, event, argument: functions.add(frame.f_code))
            try:
                yield
            finally:
                sys.setprofile(None)
        for code in functions:
            if BUILDING_CODE.search(code.co_filename):
                arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
                self.mentioned.update(code.co_names, arguments, list_strings(code.co_consts))


def list_strings(constants):
    """Yields the strings among the constants of a function, including those in its collections."""
    for constant in constants:
        if isinstance(constant, str):
            yield constant
        elif isinstance(constant, (tuple, frozenset)):
            yield from list_strings(constant)
