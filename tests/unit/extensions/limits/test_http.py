"""The routes of rate limits, over real state machines behind a router that answers at once."""

import json
from typing import Any

import pytest

from kvstore.base.config import Limits
from kvstore.errors import NoLeader
from kvstore.store import commands
from tests.support.api_node import ApiNode
from tests.unit.extensions.limits.calls import apart, check, entries, policy


@pytest.fixture
def node() -> ApiNode:
    return ApiNode()


# ---- checks --------------------------------------------------------------------------------------


def test_a_check_answers_as_the_contract_says(node: ApiNode) -> None:
    policy(node)
    reply = node.ask_json("POST", "/v1/limits/check", {"user": "ann"})
    assert reply.content == {
        "allowed": True,
        "policy": "api",
        "retry_after_ms": 0,
        "at_ms": 1000,
        "delay_ms": 0,
        "limits": [
            {
                "policy": "api",
                "limit": 3,
                "remaining": 2,
                "reset_ms": 60000,
                "period_ms": 60000,
                "revision": 1,
            }
        ],
    }
    assert reply.headers["KV-Clock"] == "1000"
    assert reply.headers["RateLimit-Policy"] == '"api";q=3;w=60'
    assert reply.headers["RateLimit"] == '"api";r=2;t=60'


def test_a_refusal_is_a_200_unless_it_is_to_be_enforced(node: ApiNode) -> None:
    policy(node, rate=1)
    check(node, user="ann")
    node.router.clock_ms += 59_500
    refused = node.ask_json("POST", "/v1/limits/check", {"user": "ann"})
    assert (refused.status, refused.content["allowed"], refused.content["retry_after_ms"]) == (
        200,
        False,
        500,
    )
    assert "Retry-After" not in refused.headers
    enforced = node.ask_json("POST", "/v1/limits/check?enforce=1", {"user": "ann"})
    document = node.problem(enforced, 429, "rate-limited")
    assert document["violated-policies"] == ["api"]
    assert document["retry_after_ms"] == 500
    assert enforced.headers["Retry-After"] == "1"
    assert enforced.headers["Cache-Control"] == "no-store"
    assert enforced.headers["RateLimit"] == '"api";r=0;t=1'


def test_a_refusal_writes_nothing(node: ApiNode) -> None:
    policy(node, rate=1)
    check(node, user="ann")
    before = entries(node)
    assert [check(node, user="ann")["allowed"] for _ in range(5)] == [False] * 5
    assert entries(node) == before


def test_a_request_that_is_not_counted_is_allowed(node: ApiNode) -> None:
    policy(node, endpoints=["POST /api/*"])
    content = check(node, user="ann", endpoint="GET /api/x")
    assert content == {
        "allowed": True,
        "policy": None,
        "retry_after_ms": 0,
        "at_ms": None,
        "delay_ms": 0,
        "limits": [],
    }
    assert check(node, user="ann", endpoint="POST /api/x")["policy"] == "api"


def test_policies_of_several_shards_are_charged_all_or_none(node: ApiNode) -> None:
    user, ip = apart(node)
    policy(node, "by-user", by="user", rate=2)
    policy(node, "by-ip", by="ip", rate=5)
    allowed = [check(node, user=user, ip=ip)["allowed"] for _ in range(4)]
    assert allowed == [True, True, False, False]
    left = check(node, user="somebody", ip=ip)["limits"]
    assert {each["policy"]: each["remaining"] for each in left}["by-ip"] == 2


def test_what_another_shard_refuses_after_all_is_given_back_once(node: ApiNode) -> None:
    """Two checks see the last admission of a user, and each charges the counter of its address."""
    user, ip = apart(node)
    policy(node, "by-user", by="user", rate=1)
    policy(node, "by-ip", by="ip", rate=5, algorithm="fixed-window")
    check(node, ip=ip)
    replies = []
    node.router.held = []
    for number in range(2):
        headers = {"KV-Session": "s", "KV-Sequence": str(number)}
        replies.append(node.ask_json("POST", "/v1/limits/check", {"user": user, "ip": ip}, **headers))
    while node.router.held:
        # Both checks read the counters before either is charged.
        held, node.router.held = node.router.held, []
        for go in held:
            go()
    assert [reply.content["allowed"] for reply in replies] == [True, False]
    node.router.held = None
    ip_left = node.ask_json("POST", "/v1/limits/peek", {"policy": "by-ip", "subject": f"ip:{ip}"}).content
    assert ip_left["limits"][0]["remaining"] == 3
    for _ in range(2):
        again = node.ask_json(
            "POST", "/v1/limits/check", {"user": user, "ip": ip}, kv_session="s", kv_sequence="1"
        )
        assert not again.content["allowed"]
    ip_left = node.ask_json("POST", "/v1/limits/peek", {"policy": "by-ip", "subject": f"ip:{ip}"}).content
    assert ip_left["limits"][0]["remaining"] == 3


def test_a_retry_gets_the_first_verdict_and_is_charged_once(node: ApiNode) -> None:
    policy(node, rate=1)
    headers = {"Idempotency-Key": '"once"'}
    first = node.ask_json("POST", "/v1/limits/check", {"user": "ann"}, **headers)
    again = node.ask_json("POST", "/v1/limits/check", {"user": "ann"}, **headers)
    assert first.content == again.content
    assert first.content["allowed"]
    assert again.headers["Idempotency-Replayed"] == "true"
    assert not check(node, user="ann")["allowed"]


def test_a_key_that_had_another_body_is_refused_for_any_subject(node: ApiNode) -> None:
    policy(node)
    headers = {"Idempotency-Key": '"once"'}
    check(node, headers, user="ann")
    users = [f"user{number}" for number in range(8)]
    assert len({node.router.shard_of(f"user:{user}".encode()) for user in users}) > 1
    for content in (*({"user": user} for user in users), {"checks": [{"user": "user1"}]}):
        reply = node.ask_json("POST", "/v1/limits/check", content, **headers)
        node.problem(reply, 422, "idempotency-mismatch")
    assert all(check(node, user=user)["limits"][0]["remaining"] == 2 for user in users)


@pytest.mark.parametrize("has_several", [False, True])
def test_a_copy_that_was_held_up_does_not_pass_after_a_later_one_was_refused(
    node: ApiNode, has_several: bool
) -> None:
    user, ip = apart(node)
    who = {"user": user, "ip": ip} if has_several else {"user": user}
    policy(node, rate=1)
    policy(node, "by-ip", by="ip", rate=1)
    check(node, user=user)
    held_up = {"KV-Session": "s", "KV-Sequence": "1"}
    assert not check(node, held_up | {"KV-Attempt": "2"}, **who)["allowed"]
    node.router.clock_ms += 60_000
    assert not check(node, held_up, **who)["allowed"]
    assert [each["remaining"] for each in check(node, **who)["limits"]] == [0] * len(who)


def test_a_refusal_with_an_idempotency_key_is_what_its_repetitions_get(node: ApiNode) -> None:
    policy(node, rate=1)
    check(node, user="ann")
    headers = {"Idempotency-Key": '"once"'}
    refused = check(node, headers, user="ann")
    node.router.clock_ms += 60_000
    assert check(node, headers, user="ann") == refused
    assert check(node, user="ann")["allowed"]


def test_many_checks_are_independent(node: ApiNode) -> None:
    policy(node, rate=1)
    checks = [
        {"user": "ann"},
        {"user": "bob"},
        {"user": "ann"},
        {"user": "ann", "cost": 2},
        {"ip": "nowhere"},
    ]
    results = check(node, checks=checks)["results"]
    assert [each.get("allowed") for each in results] == [True, True, False, None, None]
    assert [each.get("code") for each in results[3:]] == ["cost-too-high", "invalid-argument"]


def test_checks_after_a_change_of_policies_do_not_take_each_others_verdicts(node: ApiNode) -> None:
    policy(node, "all", by="all", rate=5)
    policy(node, "by-tier", by="all", rate=5, rates={"tier:free": 1})
    headers = {"KV-Session": "s", "KV-Sequence": "1"}
    checks = [{"tier": "x"}, {"endpoint": "GET /"}]
    first = check(node, headers, checks=checks)["results"]
    assert [each["allowed"] for each in first] == [True, True]
    node.ask("DELETE", "/v1/limits/policies/by-tier")
    again = check(node, headers, checks=checks)["results"]
    assert [each["allowed"] for each in again] == [True, True]


def test_no_policy_counts_the_hits_of_the_limits_storage(node: ApiNode) -> None:
    policy(node, "everybody", by="all", rate=1)
    own = {"name": "limits", "subject": "LIMITER/ann/5/1/minute", "rate": 5, "period": "minute"}
    for _ in range(2):
        assert [each["policy"] for each in check(node, limits=[own])["limits"]] == ["limits"]
    assert check(node, limits=[own | {"name": "token"}])["allowed"]
    assert not check(node, user="ann", limits=[own])["allowed"]


def test_a_check_may_bring_limits_of_its_own(node: ApiNode) -> None:
    own = {"name": "token", "subject": "7f", "rate": 1, "period": "minute", "revision": 3}
    assert check(node, limits=[own])["allowed"]
    assert not check(node, limits=[own])["allowed"]
    assert check(node, limits=[own | {"subject": "80"}])["allowed"]
    counting = {"name": "seen", "subject": "7f", "rate": None, "period": "minute"}
    check(node, limits=[counting])
    [shown] = check(node, limits=[counting], cost=4)["limits"]
    assert (shown["limit"], shown["remaining"], shown["count"]) == (None, None, 5)


@pytest.mark.parametrize(
    ("fields", "status", "code", "named"),
    [
        ({"user": "ann", "cost": 4}, 400, "cost-too-high", "cost"),
        ({"user": "ann", "cost": 0}, 400, "invalid-argument", "cost"),
        ({"ip": "10.0.0.300"}, 400, "invalid-argument", "ip"),
        ({"usr": "ann"}, 400, "invalid-argument", "usr"),
        ({"ip": 5}, 400, "invalid-argument", "ip"),
        ({"checks": [{"user": "ann"}, {"cost": "1"}]}, 400, "invalid-argument", "checks[1].cost"),
        ({"limits": [5]}, 400, "invalid-argument", "limits[0]"),
        (
            {"limits": [{"name": "a b", "subject": "x", "rate": 1, "period": "day"}]},
            400,
            "invalid-argument",
            "limits[0].name",
        ),
        (
            {"limits": [{"name": "t", "rate": 1, "period": "minute"}]},
            400,
            "invalid-argument",
            "limits[0].subject",
        ),
        ({"checks": [], "user": "ann"}, 400, "invalid-argument", None),
        ({"checks": [{}] * 1001}, 413, "too-large", None),
    ],
)
def test_a_bad_check_is_refused_by_name(
    node: ApiNode, fields: dict[str, Any], status: int, code: str, named: str | None
) -> None:
    policy(node)
    document = node.problem(node.ask_json("POST", "/v1/limits/check", fields), status, code)
    assert document.get("field") == named


def test_without_a_shard_a_check_has_its_error(node: ApiNode) -> None:
    policy(node)
    check(node)
    node.router.fail[node.router.shard_of(b"user:ann")] = NoLeader("nobody leads", retry_after=1)
    node.problem(node.ask_json("POST", "/v1/limits/check", {"user": "ann"}), 503, "no-leader")


def test_verdicts_are_counted_by_policy(node: ApiNode) -> None:
    policy(node, rate=1)
    for _ in range(3):
        check(node, user="ann")
    exported = node.api.metrics.exposition().decode()
    assert 'kv_limit_checks_total{policy="api",verdict="allowed"} 1.0' in exported
    assert 'kv_limit_checks_total{policy="api",verdict="refused"} 2.0' in exported


def test_a_counter_that_has_newer_numbers_says_which(node: ApiNode) -> None:
    old = {"name": "token", "subject": "7f", "rate": 9, "period": "minute", "revision": 1}
    check(node, limits=[old | {"rate": 2, "revision": 2}])
    for ask in ("check", "peek"):
        [shown] = node.ask_json("POST", f"/v1/limits/{ask}", {"limits": [old]}).content["limits"]
        assert (shown["limit"], shown["revision"]) == (2, 2)


# ---- peek, reset, allowances ---------------------------------------------------------------------


def test_peek_charges_nothing(node: ApiNode) -> None:
    policy(node)
    check(node, user="ann")
    before = entries(node)
    for fields in ({"user": "ann"}, {"policy": "api", "subject": "user:ann"}):
        content = node.ask_json("POST", "/v1/limits/peek", fields).content
        assert content["allowed"]
        assert content["limits"][0]["remaining"] == 2
    assert entries(node) == before
    node.problem(
        node.ask_json("POST", "/v1/limits/peek", {"policy": "no", "subject": "all"}), 404, "not-found"
    )


def test_reset_forgets_a_subject(node: ApiNode) -> None:
    policy(node, rate=1)
    own = {"name": "token", "subject": "7f", "rate": 1, "period": "minute"}
    for counter, fields in (
        ({"policy": "api", "subject": "user:ann"}, {"user": "ann"}),
        ({"name": "token", "subject": "7f"}, {"limits": [own]}),
    ):
        assert check(node, **fields)["allowed"]
        assert not check(node, **fields)["allowed"]
        assert node.ask_json("POST", "/v1/limits/reset", counter).content["reset"] is True
        assert check(node, **fields)["allowed"]
    bad = node.ask_json("POST", "/v1/limits/reset", {"policy": "api", "subject": "ann"})
    assert node.problem(bad, 400, "invalid-argument")["field"] == "subject"


def test_peek_knows_the_rate_of_its_own_that_a_subject_has(node: ApiNode) -> None:
    policy(node, rates={"user:bob": 5, "user:eve": None})
    shown = [
        node.ask_json("POST", "/v1/limits/peek", {"policy": "api", "subject": f"user:{name}"}).content
        for name in ("ann", "bob", "eve")
    ]
    assert [[each["limit"] for each in content["limits"]] for content in shown] == [[3], [5], []]


@pytest.mark.slow
@pytest.mark.parametrize("route", ["peek", "reset"])
def test_a_subject_that_a_policy_does_not_count_is_refused(node: ApiNode, route: str) -> None:
    """Otherwise the answer would always be that the subject has spent nothing."""
    policy(node, by=["user", "ip"])
    for subject in ("user:ann", ["ip:10.0.0.1", "user:ann"], "all"):
        reply = node.ask_json("POST", f"/v1/limits/{route}", {"policy": "api", "subject": subject})
        document = node.problem(reply, 400, "invalid-argument")
        assert document["field"] == "subject"
        assert "user:…, ip:…" in document["detail"]
    both = ["user:ann", "ip:10.0.0.1"]
    assert node.ask_json("POST", f"/v1/limits/{route}", {"policy": "api", "subject": both}).status == 200
    reply = node.ask_json("POST", f"/v1/limits/{route}", {"policy": "ap", "subject": both})
    node.problem(reply, 404, "not-found")


def test_allowances_are_charged_at_once_and_what_is_left_comes_back(node: ApiNode) -> None:
    policy(node, rate=1000, prefetch=0.1)
    body = {"policy": "api", "user": "ann", "wanted": 40}
    taken = node.ask_json("POST", "/v1/limits/allowances", body).content
    assert taken["granted"] == 40
    assert taken["ttl_ms"] == 1000
    peeked = node.ask_json("POST", "/v1/limits/peek", {"user": "ann"}).content
    assert peeked["limits"][0]["remaining"] == 960
    back = {"policy": "api", "user": "ann", "unused": 30, "at_ms": taken["at_ms"]}
    assert node.ask_json("POST", "/v1/limits/allowances", back).content["granted"] == 0
    peeked = node.ask_json("POST", "/v1/limits/peek", {"user": "ann"}).content
    assert peeked["limits"][0]["remaining"] == 990


# ---- policies ------------------------------------------------------------------------------------


def test_policies_are_documents(node: ApiNode) -> None:
    stored = policy(node, rate="100/minute", period=None).content
    assert stored["period"] == "minute"
    shown = node.ask("GET", "/v1/limits/policies/api")
    assert shown.content == stored
    assert node.ask("GET", "/v1/limits/policies").content == {"policies": {"api": stored}}
    assert node.value("_limits/api") == shown.body
    assert node.ask("DELETE", "/v1/limits/policies/api").content["deleted"] == 1
    node.problem(node.ask("GET", "/v1/limits/policies/api"), 404, "not-found")
    assert check(node, user="ann")["limits"] == []


def test_a_bad_policy_is_refused_by_field(node: ApiNode) -> None:
    for document, field in (({"by": "user"}, "rate"), ({"by": "shoe", "rate": 1, "period": "day"}, "by")):
        reply = node.ask_json("PUT", "/v1/limits/policies/api", document)
        assert node.problem(reply, 400, "invalid-argument")["field"] == field
    reply = node.ask_json("PUT", "/v1/limits/policies/a%20b", {})
    assert node.problem(reply, 400, "invalid-argument")["field"] == "name"


def test_a_pattern_that_cannot_match_is_refused_but_stays_in_force_if_stored(
    node: ApiNode, caplog: pytest.LogCaptureFixture
) -> None:
    document = {"by": "all", "rate": "1/hour", "endpoints": ["/a/:id", "GET /users/{id}"]}
    reply = node.ask_json("PUT", "/v1/limits/policies/api", document)
    assert node.problem(reply, 400, "invalid-argument")["field"] == "endpoints"
    write_elsewhere(node, b"_limits/api", json.dumps(document).encode())
    assert [check(node, endpoint=each)["allowed"] for each in ("GET /users/7", "HEAD //users/8")] == [
        True,
        False,
    ]
    assert "'/a/:id' cannot match" in caplog.text


def test_policies_are_written_by_their_routes_only(node: ApiNode) -> None:
    refused = node.problem(node.put("_limits/api"), 400, "invalid-argument")
    assert "/v1/limits/policies" in refused["detail"]


def write_elsewhere(node: ApiNode, key: bytes, value: bytes) -> None:
    node.router.write_then(
        node.router.shard_of(key),
        commands.encode(None, [commands.put(key, value)]),
        False,
        0.0,
        lambda *_: None,
    )
    node.runtime.run(1.0)


def test_a_policy_written_elsewhere_is_in_force_within_a_second(node: ApiNode) -> None:
    check(node)
    write_elsewhere(node, b"_limits/late", b'{"by":"all","rate":1,"period":"minute"}')
    assert check(node)["policy"] == "late"


def test_until_a_node_has_all_policies_it_evaluates_no_check(node: ApiNode) -> None:
    node.router.fail[node.router.shards()[0]] = NoLeader("nobody leads", retry_after=1)
    reply = node.ask_json("POST", "/v1/limits/check", {"user": "ann"}, kv_timeout="2s")
    assert not reply.is_there
    node.runtime.run(2.0)
    node.problem(reply, 503, "not-ready")
    node.router.fail.clear()
    node.runtime.run(1.0)
    assert check(node, user="ann")["allowed"]


def test_a_retry_gets_each_verdict_under_its_own_policy_in_whatever_order_they_came(node: ApiNode) -> None:
    """Regression (seed 10): nodes ordered policies by their last change, and a retry swapped two verdicts."""
    policy(node, "a", rate=3)
    policy(node, "b", rate=50)
    identity = {"KV_Session": "s", "KV_Sequence": "1"}
    first = check(node, identity, user="ann")
    policy(node, "a", rate=4)
    assert check(node, identity, user="ann") == first


# ---- bounds --------------------------------------------------------------------------------------


def own(subject: str, **fields: Any) -> dict[str, Any]:
    return {"limits": [{"name": "n", "subject": subject, "rate": 1, "period": "minute"} | fields]}


@pytest.mark.parametrize("length", [4094, 4095, 100_000])
def test_a_long_subject_is_counted_like_any_other(node: ApiNode, length: int) -> None:
    long = "k" * length
    reply = node.ask_json("POST", "/v1/limits/check", {"checks": [own("ann"), own(long), own(long)]})
    assert reply.status == 200
    assert [each["allowed"] for each in reply.content["results"]] == [True, True, False]
    assert check(node, **own(long[:-1] + "x"))["allowed"]
    assert node.ask_json("POST", "/v1/limits/reset", {"name": "n", "subject": long}).content["reset"]


def test_odd_numbers_of_one_check_do_not_fail_the_others(node: ApiNode) -> None:
    deep: Any = []
    for _ in range(800):
        deep = [deep]
    fastest = own("a", rate=10**12, period="1ms", algorithm="token-bucket")
    results = check(node, checks=[fastest, own("b", period=deep), own("c")])["results"]
    assert [each.get("allowed", each.get("code")) for each in results] == [True, "invalid-argument", True]


@pytest.mark.parametrize(
    ("limit", "most"),
    [
        ("checks_max", 9),
        ("check_counters_max", 19),
        ("check_patterns_max", 19),
        ("check_bytes_max", 100),
        ("body_objects_max", 11),
    ],
)
def test_a_request_with_too_much_work_is_refused_and_charges_nobody(limit: str, most: int) -> None:
    node = ApiNode(limits=Limits(**{limit: most}))
    policy(node, "a")
    policy(node, "b")
    before = entries(node)
    for ask in (node.ask_json, node.ask_msgpack):
        reply = ask("POST", "/v1/limits/check", {"checks": [{"user": "[annabel]"}] * 10})
        assert node.problem(reply, 413, "too-large")["limit"] == limit
    assert entries(node) == before
    assert len(check(node, checks=[{"user": "[[{{"}] * 4)["results"]) == 4


def test_a_long_endpoint_is_matched_off_the_loop_and_a_longer_one_fails_alone(node: ApiNode) -> None:
    policy(node, endpoints=[f"/*/{number}" for number in range(1000)])
    assert check(node, user="ann", endpoint="GET /a/7")["policy"] == "api"
    long, longer = ({"user": "bob", "endpoint": f"GET /{'x' * size}/7"} for size in (5000, 1_000_000))
    reply = node.begin("POST", "/v1/limits/check", long)
    assert not reply.is_there
    node.runtime.turn()
    assert reply.content["policy"] == "api"
    results = check(node, checks=[longer, long])["results"]
    assert [each.get("allowed", each.get("code")) for each in results] == ["too-large", True]


@pytest.mark.slow
def test_many_counters_are_evaluated_in_parts_and_a_failed_shard_fails_only_its_checks(node: ApiNode) -> None:
    for number in range(12):
        policy(node, f"p{number}")
    users = [f"u{number}" for number in range(400)]
    failed = node.router.shards()[0]
    assert check(node, user="ann")["allowed"]
    node.router.fail[failed] = NoLeader("nobody leads")
    node.router.calls.clear()
    results = check(node, checks=[{"user": user} for user in users])["results"]
    written = [command[1] for kind, _, command in node.router.calls if kind == "write"]
    assert max(sum(len(op[3]) for op in ops) for ops in written) <= 1024
    assert [each.get("allowed", False) for each in results] == [
        node.router.shard_of(f"user:{user}".encode()) != failed for user in users
    ]


def test_matching_that_outlasts_its_deadline_ends_and_charges_nobody(node: ApiNode) -> None:
    policy(node)
    assert check(node, user="bob")["allowed"]
    before, node.runtime.tick_s = entries(node), 0.01
    reply = node.ask_json("POST", "/v1/limits/check", {"checks": [{"user": "ann"}] * 1000})
    node.problem(reply, 504, "timeout")
    assert entries(node) == before


def test_a_refusal_is_answered_although_a_third_shard_of_the_check_has_failed(node: ApiNode) -> None:
    by_shard = {node.router.shard_of(b"s%d" % number): f"s{number}" for number in range(50)}
    failed, *others = list(by_shard)[:3]
    limits = [
        {"name": f"n{shard}", "subject": by_shard[shard], "rate": 1, "period": "minute"}
        for shard in (failed, *others)
    ]
    assert check(node, limits=limits)["allowed"]
    node.router.fail[failed] = NoLeader("no leader")
    refused = check(node, limits=limits)
    assert not refused["allowed"]
    assert [(each["policy"], each["at_ms"]) for each in refused["limits"]] == [
        (f"n{n}", 1000) for n in others
    ]
