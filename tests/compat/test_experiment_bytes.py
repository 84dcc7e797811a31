"""The stored forms of an experiment."""

import msgspec
import pytest

from kvstore.rules.experiments import stored

DOCUMENT = {"enabled": True, "target": [{"a": {"ends_with": "x"}}, {"b": {"eq": 1}, "traffic": "5%"}]}
STORED = (
    b'{"enabled":true,"traffic":"100%","target":[{"a":{"ends_with":"x"}},{"b":{"eq":1},"traffic":"5%"}],'
    b'"hash":"fnv1a"}'
)
APPROXIMATION = (
    b'{"variants":{"off":{"weight":0,"value":false},"on":{"weight":1,"value":true},'
    b'"$kvstore.definition.3":{"weight":0,"value":{"enabled":true,"traffic":"100%",'
    b'"target":[{"a":{"ends_with":"x"}},{"b":{"eq":1},"traffic":"5%"}],"hash":"fnv1a"}},'
    b'"$kvstore.definition":{"weight":0,"value":{"enabled":true,"traffic":"5%",'
    b'"target":{"b":{"eq":1}},"hash":"fnv1a"}}},'
    b'"traffic":"5%","target":{"b":{"eq":1}},"hash":"fnv1a"}'
)
"""How releases up to 0.9 stored `DOCUMENT`."""
SWITCHED_OFF = (
    b'{"variants":{"off":{"weight":1,"value":false},"$kvstore.definition":{"weight":0,'
    b'"value":{"enabled":false,"traffic":"100%","hash":"fnv1a"}}},"traffic":"0%","hash":"fnv1a"}'
)


def test_an_experiment_is_stored_in_these_bytes():
    assert msgspec.json.encode(stored.normalize(DOCUMENT)) == STORED


@pytest.mark.parametrize(
    ("value", "meant"),
    [(APPROXIMATION, STORED), (SWITCHED_OFF, b'{"enabled":false,"traffic":"100%","hash":"fnv1a"}')],
)
def test_an_approximation_is_shown_run_and_imported_as_its_real_document(value, meant):
    found, real = map(msgspec.json.decode, (value, meant))
    assert stored.as_written(found) == stored.normalize(found) == real
    assert stored.read(found) == stored.read(real)
