"""Annotations may have names that exist only for a type checker. They need no quotes."""

# ruff: noqa: F811 - fixtures

import pytest

from kvstore.client import Client
from tests.support.either_client import cluster  # noqa: F401

CACHED = """
@dataclasses.dataclass
class Roles:
    names: Unknown

@cache.cached
def roles(user: Unknown, site: unknown.Site[int] = 1) -> Unknown | None:
    return Roles([user])

assert roles(user="ann") == roles(user="ann") == Roles(["ann"])
assert cache.forget(roles, "ann")
"""
PROGRAMS = {
    "Cache": "cache = apps.Cache(10)" + CACHED,
    "SharedCache": "cache = apps.SharedCache(kv, 'roles', replicated=True)" + CACHED,
    "override_flags": "assert apps.override_flags({'a': True})(user_of)(None) == 'ann'",
    "limit_fastapi": """
assert "user" in inspect.signature(apps.limit_fastapi("1/hour", user=user_of)).parameters
""",
    "limit_django": "assert apps.limit_django('1/hour', user=user_of)(user_of).__name__ == 'user_of'",
    "limit_flask": "assert apps.limit_flask('1/hour', user=user_of)(user_of).__name__ == 'user_of'",
    "typed": "assert kv.typed(str).update('k', user_of, default='') == kv.transact(user_of) == 'ann'",
    "namespace": """
class Own(type(kv)):
    def get(self, key: Unknown) -> Unknown:
        return key

with Own("127.0.0.1:1") as own:
    assert own.namespace("a/").get("k") == b"a/k"
""",
}
START = """
import dataclasses, inspect
from kvstore import apps

def user_of(request: Unknown) -> Unknown:
    return "ann"
"""


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_function_with_such_annotations_is_accepted(cluster, name):
    with Client(*cluster.endpoints, timeout=60) as kv:
        exec(START + PROGRAMS[name], {"kv": kv, "__name__": __name__})
