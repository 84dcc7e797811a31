"""The SDK of OpenFeature, unmodified, against a real node."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from openfeature import api
from openfeature.client import OpenFeatureClient
from openfeature.contrib.provider.ofrep import OFREPProvider
from openfeature.evaluation_context import EvaluationContext
from openfeature.exception import ErrorCode
from openfeature.flag_evaluation import Reason

from kvstore.client import Client
from tests.support.local_cluster import served_cluster

pytestmark = pytest.mark.slow

BUTTON = {
    "variants": {"old": {"weight": 1, "value": 1}, "new": {"weight": 1, "value": 2}},
    "target": {"country": {"in": ["de", "at"]}},
}
PAGE = {"variants": {"on": {"weight": 1, "value": True}}}
RULES = {"variants": {"a": {"weight": 1, "value": {"steps": [1, 2]}}}}
CHECKOUT = {
    "enabled": True,
    "target": [{"plan": {"eq": "pro"}}, {"app": {"version_ge": "2.10"}}],
    "force": {"on": ["ann"]},
}
DEFINITIONS = {
    "button": BUTTON,
    "page": PAGE,
    "rules": RULES,
    "checkout": CHECKOUT,
    "stopped": CHECKOUT | {"enabled": False},
    "rollout": {"enabled": True, "traffic": "50%"},
}


@pytest.fixture(scope="module")
def flags(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OpenFeatureClient]:
    directory: Path = tmp_path_factory.mktemp("openfeature")
    with served_cluster(directory, nodes=1, shards=4) as cluster:
        [address] = cluster.client.values()
        with Client(address) as kv:
            for name, definition in DEFINITIONS.items():
                kv.fetch("PUT", f"/v1/experiments/{name}", definition, timeout=30)
        api.set_provider(OFREPProvider(f"http://{address}", timeout=30))
        yield api.get_client()
        api.clear_providers()


def who(name: str | None = "ann", **attributes: str) -> EvaluationContext:
    return EvaluationContext(name, attributes)


def test_users_get_values_of_every_type(flags: OpenFeatureClient) -> None:
    assert flags.get_boolean_value("page", False, who()) is True
    assert flags.get_object_value("rules", {}, who()) == {"steps": [1, 2]}
    given = {flags.get_integer_value("button", 0, who(f"user{n}", country="de")) for n in range(40)}
    assert given == {1, 2}


def test_a_program_learns_why(flags: OpenFeatureClient) -> None:
    inside = flags.get_integer_details("button", 0, who(country="de"))
    assert (inside.reason, inside.error_code) == (Reason.SPLIT, None)
    outside = flags.get_integer_details("button", 0, who(country="fr"))
    assert (outside.value, outside.variant, outside.reason) == (1, "old", Reason.DEFAULT)


@pytest.mark.parametrize(
    ("name", "user", "code"),
    [
        ("none", "ann", ErrorCode.FLAG_NOT_FOUND),
        ("button", None, ErrorCode.TARGETING_KEY_MISSING),
        ("rollout", None, ErrorCode.TARGETING_KEY_MISSING),
        ("rules", "ann", ErrorCode.TYPE_MISMATCH),
    ],
)
def test_what_goes_wrong_gives_the_default(
    flags: OpenFeatureClient, name: str, user: str | None, code: ErrorCode
) -> None:
    details = flags.get_integer_details(name, 7, who(user))
    assert (details.value, details.error_code) == (7, code)


@pytest.mark.parametrize(
    ("name", "context", "value", "reason"),
    [
        ("stopped", who(), False, Reason.DISABLED),
        ("stopped", None, False, Reason.DISABLED),
        ("checkout", who(), True, Reason.TARGETING_MATCH),
        ("checkout", who("bob", app="2.10.1"), True, Reason.SPLIT),
        ("checkout", who("bob", app="2.9"), False, Reason.DEFAULT),
        ("checkout", who(None, plan="pro"), True, Reason.TARGETING_MATCH),
        ("checkout", None, False, Reason.DEFAULT),
    ],
)
def test_flags_are_evaluated_with_and_without_a_user(
    flags: OpenFeatureClient, name: str, context: EvaluationContext | None, value: bool, reason: Reason
) -> None:
    details = flags.get_boolean_details(name, not value, context)
    assert (details.value, details.reason, details.error_code) == (value, reason, None)
