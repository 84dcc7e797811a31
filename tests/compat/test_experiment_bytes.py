"""Experiments that were stored with approximations beside their definition are still read."""

import msgspec

from kvstore.rules.experiments import stored

DOCUMENT = {"enabled": True, "target": [{"a": {"ends_with": "x"}}, {"b": {"eq": 1}, "traffic": "5%"}]}
STORED = (
    b'{"variants":{"off":{"weight":0,"value":false},"on":{"weight":1,"value":true},'
    b'"$kvstore.definition.3":{"weight":0,"value":{"enabled":true,"traffic":"100%",'
    b'"target":[{"a":{"ends_with":"x"}},{"b":{"eq":1},"traffic":"5%"}],"hash":"fnv1a"}},'
    b'"$kvstore.definition":{"weight":0,"value":{"enabled":true,"traffic":"5%",'
    b'"target":{"b":{"eq":1}},"hash":"fnv1a"}}},'
    b'"traffic":"5%","target":{"b":{"eq":1}},"hash":"fnv1a"}'
)


def test_the_definition_is_read_and_the_approximations_are_not():
    assert stored.as_written(msgspec.json.decode(STORED)) == DOCUMENT | {"traffic": "100%", "hash": "fnv1a"}
