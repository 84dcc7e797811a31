"""Reads YAML texts with the `kvstore` of the working directory, which may be that of any release.

Stdin has a JSON object of texts by name. Stdout gets, for each text and each reader that accepts it, what the
text means.
"""

import contextlib
import json
import sys
from importlib import import_module
from importlib.util import find_spec
from inspect import signature

import msgspec

CONFIG = "kvstore.base.config" if find_spec("kvstore.base") else "kvstore.config"
DOCUMENTS = {
    "policies": ("_POLICIES", "kvstore.cli.apps.rate_limit", "kvstore.cli.limit"),
    "experiments": ("_EXPERIMENTS", "kvstore.cli.apps.experiment", "kvstore.cli.experiment"),
    "caches": ("_CACHES", "kvstore.cli.apps.cache", "kvstore.cli.cache"),
}
"""The variable that describes each kind of document, and the modules where releases have it."""


def documents_reader(documents):
    read_yaml = import_module(f"{CONFIG}.yaml_text").read_yaml
    schema = [{"*": documents.schema()}] if "schema" in signature(read_yaml).parameters else []
    return lambda text: documents.parse(read_yaml(text, "f", *schema))


def readers():
    yield "cluster.yaml", import_module(CONFIG).parse_config
    with contextlib.suppress(ModuleNotFoundError):
        gateway = import_module("kvstore.gateway.config.reading")
        yield "gateway.yaml", lambda text: gateway.parse(text, "f", {})
    for kind, (variable, *modules) in DOCUMENTS.items():
        for module in modules:
            with contextlib.suppress(ModuleNotFoundError):
                yield kind, documents_reader(getattr(import_module(module), variable))


def plain(value):
    return float(value) if isinstance(value, float) else int(value)


if __name__ == "__main__":
    texts, meanings = json.load(sys.stdin), {}
    for kind, read in readers():
        for name, text in texts.items():
            with contextlib.suppress(Exception):
                meanings[f"{name} as {kind}"] = msgspec.to_builtins(read(text), enc_hook=plain)
    json.dump(meanings, sys.stdout)
