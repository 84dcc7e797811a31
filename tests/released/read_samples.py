"""Reads YAML texts with the `kvstore` of the working directory, which may be that of the last release.

Stdin has a JSON object of texts by name. Stdout gets, for each text and each reader that accepts it, what the
text means.
"""

import contextlib
import json
import sys

import msgspec

from kvstore.base.config import parse_config
from kvstore.base.config.yaml_text import read_yaml
from kvstore.cli.apps import cache, experiment, rate_limit
from kvstore.gateway.config import reading

DOCUMENTS = {
    "policies": rate_limit._POLICIES,
    "experiments": experiment._EXPERIMENTS,
    "caches": cache._CACHES,
}


def documents_reader(documents):
    return lambda text: documents.parse(read_yaml(text, "f", {"*": documents.schema()}))


def readers():
    yield "cluster.yaml", parse_config
    yield "gateway.yaml", lambda text: reading.parse(text, "f", {})
    for kind, documents in DOCUMENTS.items():
        yield kind, documents_reader(documents)


def plain(value):
    return float(value) if isinstance(value, float) else int(value)


if __name__ == "__main__":
    texts, meanings = json.load(sys.stdin), {}
    for kind, read in readers():
        for name, text in texts.items():
            with contextlib.suppress(Exception):
                meanings[f"{name} as {kind}"] = msgspec.to_builtins(read(text), enc_hook=plain)
    json.dump(meanings, sys.stdout)
