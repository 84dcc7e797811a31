"""Writing a default as the manual prints it changes nothing."""

import re

import pytest
import yaml
from msgspec.structs import replace

from kvstore.base.config import ConfigError, describe_settings, parse_config
from kvstore.base.config.settings import AUTO_SETTINGS
from kvstore.gateway.config import reading as gateway
from tests.support.pages import ROOT

NODES = [{"id": f"n{n}", "client": f"h{n}:1", "peer": f"h{n}:2"} for n in range(3)]
CLUSTER = yaml.safe_dump({"cluster": "demo", "nodes": NODES})
GATEWAY = """
store: ["a:1"]
jwt: {keys: keys.json, issuer: a, audience: b}
cors: {origins: ["https://a.example"]}
backends: {NAME: {urls: ["http://a:1"], health: {path: /up}, queue: {}}}
routes: [{match: /a/*, backend: NAME}]
pages: {/NAME: {sections: {NAME: {backend: NAME, path: /a}}}}
"""
OF_NODE, OF_GATEWAY = (
    dict(re.findall(r"(?m)^\| `(\w\S*)` \| `([^`]+)`", part))
    for part in (ROOT / "docs/reference/settings.md").read_text().split("## gateway.yaml")
)


def written(text, values):
    tree = yaml.safe_load(text)
    for path, value in values.items():
        *sections, name = path.replace("pages.", "pages./").split(".")
        group = tree
        for each in sections:
            group = group[each[:-2]][0] if each.endswith("[]") else group.setdefault(each, {})
        group[name] = yaml.safe_load(value)
    return yaml.safe_dump(tree)


def by_variables(text, values):
    environment = {f"KVSTORE_{path.replace('.', '_').upper()}": value for path, value in values.items()}
    return replace(parse_config(text, environment=environment), variables={})


def test_in_a_nodes_file_or_environment():
    settable = {path: OF_NODE[path] for path, default, _ in describe_settings() if default != ()}
    assert parse_config(written(CLUSTER, OF_NODE)) == by_variables(CLUSTER, settable) == parse_config(CLUSTER)


def test_in_the_gateways_file():
    assert len(OF_GATEWAY) > 20
    assert gateway.parse(written(GATEWAY, OF_GATEWAY), "g.yaml", {}) == gateway.parse(GATEWAY, "g.yaml", {})


@pytest.mark.parametrize("path", AUTO_SETTINGS)
def test_a_number_is_not_auto_and_a_variable_can_bring_auto_back(path):
    number = next(default for each, default, _ in describe_settings() if each == path) or 1 << 30
    text = written(CLUSTER, {path: str(number)})
    assert parse_config(text) != by_variables(text, {path: "auto"}) == parse_config(CLUSTER)
    with pytest.raises(ConfigError, match="expected an integer or auto, found 'atuo'"):
        parse_config(written(CLUSTER, {path: "atuo"}))
