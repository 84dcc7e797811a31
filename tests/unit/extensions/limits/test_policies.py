"""A node remembers what a check matches, and no caller can tell."""

from kvstore.extensions.limits import policies
from tests.support.api_node import ApiNode
from tests.unit.extensions.limits.calls import check, policy


def remaining(node, *checks):
    results = check(node, checks=list(checks))["results"]
    return [{each["policy"]: each["remaining"] for each in result["limits"]} for result in results]


def test_a_repeated_check_follows_each_change_of_the_policies():
    node, ann = ApiNode(), {"user": "ann"}
    assert remaining(node, ann) == [{}]
    policy(node, rate=5)
    assert remaining(node, ann, ann | {"cost": 2}, {"user": 10**30}) == [{"api": 4}, {"api": 2}, {"api": 4}]
    policy(node, rate=9)
    policy(node, "more", rate=2)
    assert remaining(node, ann) == [{"api": 5, "more": 1}]
    node.ask("DELETE", "/v1/limits/policies/api")
    assert remaining(node, ann) == [{"more": 0}]


def test_only_so_many_short_checks_are_remembered(monkeypatch):
    node, matched, caller_of = ApiNode(), [], policies.caller_of
    monkeypatch.setattr(policies, "KNOWN_COUNT_MAX", 2)
    monkeypatch.setattr(policies, "caller_of", lambda given: matched.append(given.user) or caller_of(given))
    long = "x" * policies.KNOWN_BYTES_MAX
    remaining(node, *({"user": each} for each in (long, long, *"aabaca")))
    assert matched == [long, long, *"abca"]
