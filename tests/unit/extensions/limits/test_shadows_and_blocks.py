"""Policies that never refuse, and policies that always do."""

import pytest

from kvstore.errors import NoLeader
from tests.support.api_node import ApiNode
from tests.unit.extensions.limits.calls import apart, check, entries, policy


@pytest.fixture
def node():
    return ApiNode()


def opinions(answer):
    return [(each["policy"], each["allowed"], each["remaining"]) for each in answer.get("shadow", ())]


def test_a_shadow_policy_is_counted_and_reported_and_keeps_its_counts_when_it_is_enforced(node):
    policy(node, rate=2, shadow=True)
    replies = [node.ask_json("POST", "/v1/limits/check?enforce=1", {"user": "ann"}) for _ in range(3)]
    assert [(each.status, each.content["limits"], "RateLimit" in each.headers) for each in replies] == [
        (200, [], False)
    ] * 3
    assert [opinions(each.content) for each in replies] == [
        [("api", True, 1)],
        [("api", True, 0)],
        [("api", False, 0)],
    ]
    peeked = node.ask_json("POST", "/v1/limits/peek", {"user": "ann"}).content
    assert (peeked["allowed"], opinions(peeked)) == (True, [("api", False, 0)])
    assert b'kv_limit_checks_total{policy="api",verdict="would_refuse"} 1' in node.ask("GET", "/metrics").body
    policy(node, rate=2)
    assert not check(node, user="ann")["allowed"]


def test_a_shadow_policy_counts_only_what_the_others_admit_and_does_not_spare_them(node):
    policy(node, rate=2)
    policy(node, "tight", rate=1, shadow=True)
    policy(node, "wide", rate=9, shadow=True)
    assert [check(node, user="ann")["allowed"] for _ in range(4)] == [True, True, False, False]
    peeked = node.ask_json("POST", "/v1/limits/peek", {"policy": "wide", "subject": "user:ann"}).content
    assert peeked["limits"][0]["remaining"] == 7


@pytest.mark.parametrize("fields", [{"rate": 0}, {"rate": 2}, {"algorithm": "leaky-bucket"}])
def test_a_shadow_policy_neither_fails_a_high_cost_nor_delays(node, fields):
    policy(node, shadow=True, **fields)
    answer = check(node, user="ann", cost=50)
    assert (answer["allowed"], opinions(answer)) == (True, [("api", False, 0)])
    assert [check(node, user="ann")["delay_ms"] for _ in range(2)] == [0, 0]


def test_a_shadow_policy_whose_shard_fails_is_left_out(node, monkeypatch):
    user, ip = apart(node)
    policy(node)
    policy(node, "tried", by="ip", shadow=True)
    dispatch, down = node.router.dispatch, node.router.shard_of(f"ip:{ip}".encode())
    monkeypatch.setattr(
        node.router, "dispatch", lambda call: call.fail(NoLeader()) if call.shard == down else dispatch(call)
    )
    answer = check(node, user=user, ip=ip)
    assert (answer["allowed"], opinions(answer)) == (True, [])


@pytest.mark.parametrize("identity", [{"Idempotency-Key": "a"}, {"KV-Session": "s" * 16, "KV-Sequence": "1"}])
def test_a_retry_charges_no_shadow_policy_twice(node, identity):
    policy(node)
    policy(node, "tried", rate=5, shadow=True)
    for _ in range(2):
        answer = check(node, identity, user="ann")
        assert (answer["limits"][0]["remaining"], opinions(answer)) == (2, [("tried", True, 4)])


def test_a_shadow_policy_grants_no_allowance(node):
    policy(node, rate=1000, prefetch=0.5, shadow=True)
    asked = {"policy": "api", "user": "ann", "wanted": 50}
    assert node.ask_json("POST", "/v1/limits/allowances", asked).content["granted"] == 0


@pytest.mark.parametrize("algorithm", ["sliding-log", "token-bucket"])
def test_a_rate_of_0_blocks_without_charging_anything(node, algorithm):
    policy(node)
    policy(node, "staff", rate=0, rates={"tier:staff": 1}, algorithm=algorithm)
    before = entries(node)
    reply = node.ask_json("POST", "/v1/limits/check?enforce=1", {"user": "ann", "cost": 7})
    assert (reply.status, reply.content["violated-policies"]) == (429, ["staff"])
    assert (reply.headers["RateLimit-Policy"], reply.headers["Retry-After"]) == ('"staff";q=0;w=60', "60")
    for peek in ({"user": "ann"}, {"policy": "staff", "subject": "user:ann"}):
        assert not node.ask_json("POST", "/v1/limits/peek", peek).content["allowed"]
    assert entries(node) == before
    assert [check(node, user="ann", tier="staff")["allowed"] for _ in range(2)] == [True, False]


def test_a_block_needs_no_period_and_may_name_one_caller(node):
    policy(node, rates={"user:eve": 0})
    policy(node, "old", by="all", rate=0, period=None, endpoints="/old")
    answers = [check(node, user="eve"), check(node, endpoint="GET /old"), check(node, user="ann")]
    assert [each["allowed"] for each in answers] == [False, False, True]


@pytest.mark.parametrize(
    ("fields", "says"),
    [
        ({"shadow": "maybe"}, "true or false"),
        ({"rate": 0, "period": None, "rates": {"tier:a": 1}}, "period is missing"),
        ({"rate": 0, "algorithm": "token-bucket", "burst": 5}, "a rate of 0 admits nothing"),
    ],
)
def test_what_could_not_take_effect_is_refused(node, fields, says):
    reply = node.ask_json(
        "PUT", "/v1/limits/policies/a", {"by": "user", "rate": 1, "period": "hour"} | fields
    )
    assert says in node.problem(reply, 400, "invalid-argument")["detail"]
