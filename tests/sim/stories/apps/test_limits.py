"""Rate limits while nodes die: nearly the full limit is admitted, and never more."""

import json
from typing import Any
from unittest.mock import patch

import pytest

from chaos.checkers.limits import ADMITTED_SHARE
from kvstore.extensions.limits.run import Run
from kvstore.node.replication.routing.parts import Part
from kvstore.node.watch.source import FRESH_S
from kvstore.types import META_SHARD, NodeId
from kvstore.wire import peer
from tests.sim.stages.script import N1, N2, N3, Pending, Script

RATE, PERIOD_S = 20, 5
JSON = {"Content-Type": "application/json"}
POLICY = {"by": "all", "rate": RATE, "period": f"{PERIOD_S}s", "algorithm": "token-bucket"}


@pytest.mark.slow
def test_three_times_the_demand_gets_nearly_the_whole_limit_while_leaders_die() -> None:
    script = Script()
    script.start()
    assert script.ask(N1, "PUT", "/v1/limits/policies/busy", json.dumps(POLICY).encode(), JSON).status == 200
    script.run(1.0)
    asked: list[Pending] = []
    begun = script.world.now
    for second in range(20):
        victim = script.leader() if second in (4, 12) else None
        if victim is not None:
            script.kill(victim)
        for _ in range(3 * RATE // PERIOD_S):
            up = [name for name in (N1, N2, N3) if name in script.cluster.processes]
            asked.append(script.send(up[len(asked) % len(up)], "POST", "/v1/limits/check", b"{}", JSON))
            script.run(PERIOD_S / (3 * RATE))
        if second in (6, 14):
            script.restart(*(name for name in (N1, N2, N3) if name not in script.cluster.processes))
    may_pass = RATE * (script.world.now - begun) / PERIOD_S
    script.run(5.0)
    answers = [json.loads(each.response.body) for each in asked if each.response and each.status == 200]
    passed = sum(answer["allowed"] for answer in answers)
    assert ADMITTED_SHARE * may_pass <= passed <= may_pass + RATE


@pytest.mark.slow
def test_a_check_that_was_held_up_is_not_charged_after_its_repetition_was_refused() -> None:
    """A client gets no answer from n2, retries at n1 and is refused. The check that n2 had forwarded arrives
    when the limit has room again, long after the client has gone."""
    assert spent_by_a_late_copy() == 0, "the late copy is charged"


@pytest.mark.slow
def test_a_request_that_is_evaluated_in_parts_is_charged_once_although_its_leader_dies() -> None:
    assert left_after_parts() == {100 - 40}, "a part is charged twice, or not at all"


@pytest.mark.slow
def test_the_parts_of_a_request_are_taken_for_each_other_without_their_index() -> None:
    charge_in = Run._charge_in
    with patch.object(
        Run,
        "_charge_in",
        lambda run, room, part: charge_in(
            run, room, Part(part.shard, part.positions, range(len(part.positions)))
        ),
    ):
        assert left_after_parts() != {100 - 40}


@pytest.mark.slow
def test_a_shadow_policy_whose_shard_is_down_fails_no_check_and_a_retry_counts_once() -> None:
    script = Script(shards=2)
    script.start()
    script.lead(N1, 0, 1)
    for name, policy in {"api": {"by": "user"}, "tried": {"by": "ip", "shadow": True}}.items():
        document = json.dumps(policy | {"rate": "9/hour"}).encode()
        assert script.ask(N1, "PUT", f"/v1/limits/policies/{name}", document, JSON).status == 200
    script.run(1.0)
    shard_of = script.process(N1).node.router.shard_of
    user = next(f"u{n}" for n in range(99) if shard_of(b"user:u%d" % n) == 0)
    ip = next(f"10.0.0.{n}" for n in range(99) if shard_of(b"ip:10.0.0.%d" % n) == 1)
    body = json.dumps({"user": user, "ip": ip}).encode()

    def check(number: int, attempt: int = 1) -> tuple[int, list[int]]:
        """What remains of the enforced policy, and of the shadow policy if it was reported."""
        identity = {"KV-Session": f"s{number}", "KV-Sequence": "1", "KV-Attempt": str(attempt)}
        reply = script.ask(N2, "POST", "/v1/limits/check", body, JSON | identity)
        answer = json.loads(reply.body)
        assert (reply.status, answer.get("allowed")) == (200, True), answer
        return answer["limits"][0]["remaining"], [each["remaining"] for each in answer.get("shadow", ())]

    assert check(1) == (8, [8])
    script.network.sift = lambda source, target, message: (
        None if isinstance(message, peer.RaftMessages) and message.shard == 1 else message
    )
    assert check(2) == (7, [])  # the leader appends the charge, but cannot commit it
    script.run(5.0)
    assert check(3) == (6, [])
    script.mend()
    script.run(5.0)
    for attempt in (2, 3):
        for number in (1, 2, 3):
            check(number, attempt)
    assert check(4) == (5, [5])
    script.check()


def test_a_partial_answer_does_not_wait_for_a_shard_without_a_leader_and_its_retry_counts_once() -> None:
    script = Script(shards=2, replication=1)
    script.start()
    script.run(5.0)
    holders = [script.leader(shard) for shard in (0, 1)]
    [asked] = {N1, N2, N3}.difference(holders)
    for by in ("user", "ip"):
        document = json.dumps({"by": by, "rate": "9/hour"}).encode()
        assert script.ask(N1, "PUT", f"/v1/limits/policies/{by}", document, JSON).status == 200
    script.run(1.0)
    shard_of = script.process(N1).node.router.shard_of
    healthy, lost = (next(f"u{n}" for n in range(99) if shard_of(b"user:u%d" % n) == each) for each in (0, 1))
    ip = next(f"10.0.0.{n}" for n in range(99) if shard_of(b"ip:10.0.0.%d" % n) == 0)
    body = json.dumps({"checks": [{"user": healthy}, {"user": lost}, {"user": lost, "ip": ip}]}).encode()

    def check(attempt: int, partial: str | None = "1") -> tuple[list[Any], bool]:
        """For each check what remains or the shard that it lacks, and whether the node has waited."""
        headers = {"KV-Session": "s", "KV-Sequence": "1", "KV-Attempt": str(attempt), "KV-Timeout": "2s"}
        headers |= {"KV-Partial": partial} if partial else {}
        began_at = script.process(asked).runtime.now()
        reply = script.ask(asked, "POST", "/v1/limits/check", body, JSON | headers)
        results = json.loads(reply.body)["results"]
        found = [
            sorted(limit["remaining"] for limit in each["limits"])
            if "limits" in each
            else each.get("leaderless_shard")
            for each in results
        ]
        return found, script.process(asked).runtime.now() - began_at > 1

    assert script.ask(asked, "POST", "/v1/limits/peek", b"{}", JSON).status == 200  # reads the policies
    script.kill(holders[1])
    script.run(3.0)
    assert check(1) == ([[8], 1, 1], False)
    assert check(2, partial=None) == ([[8], None, None], True)
    script.kill(holders[0])
    script.run(3.0)
    assert check(3) == ([None] * 3, True)
    script.restart(holders[0])
    script.run(2 * FRESH_S)
    assert check(4) == ([[8], 1, 1], False)
    allowance = json.dumps({"policy": "user", "user": healthy, "wanted": 0}).encode()
    for headers, status in (({"KV-Partial": "1"}, 200), ({}, 503)):
        assert script.ask(asked, "POST", "/v1/limits/allowances", allowance, JSON | headers).status == status
    script.restart(holders[1])
    script.run(10.0)
    assert check(5) == ([[8], [8], [7, 8]], False)
    assert script.ask(asked, "POST", "/v1/limits/check", body, JSON | {"KV-Partial": "yes"}).status == 400
    script.check()


def test_a_node_says_for_how_long_a_shard_has_had_no_leader_and_two_outages_do_not_add_up() -> None:
    script = Script(shards=2, replication=1)
    script.start()
    script.run(5.0)
    asked, holder = script.leader(0), script.leader(1)
    document = json.dumps({"by": "user", "rate": "9/hour"}).encode()
    assert script.ask(asked, "PUT", "/v1/limits/policies/api", document, JSON).status == 200
    shard_of = script.process(asked).node.router.shard_of
    user = next(f"u{n}" for n in range(99) if shard_of(b"user:u%d" % n) == 1)
    assert script.ask(asked, "POST", "/v1/limits/peek", b"{}", JSON).status == 200  # reads the policies

    def leaderless_ms() -> Any:
        body = json.dumps({"checks": [{"user": user}]}).encode()
        reply = script.ask(asked, "POST", "/v1/limits/check", body, JSON | {"KV-Partial": "1"})
        return json.loads(reply.body)["results"][0]["leaderless_ms"]

    for _ in range(2):
        script.kill(holder)
        script.run(3.0)
        assert leaderless_ms() == 0
        script.run(4.0)
        assert leaderless_ms() == pytest.approx(4000, abs=200)
        script.restart(holder)
        script.run(5.0)
    script.check()


def test_a_node_that_has_missed_a_lower_rate_admits_no_more_than_that() -> None:
    script = Script()
    script.start()
    script.lead(N1, 0, META_SHARD)

    def set_rate(rate: int) -> None:
        policy = json.dumps({"by": "user", "rate": rate, "period": "hour", "algorithm": "fixed-window"})
        assert script.ask(N1, "PUT", "/v1/limits/policies/api", policy.encode(), JSON).status == 200
        script.run(0.3)

    def is_allowed(at: NodeId, user: str = "ann") -> bool:
        answer = script.ask(at, "POST", "/v1/limits/check", json.dumps({"user": user}).encode(), JSON)
        return json.loads(answer.body)["allowed"]

    set_rate(100)
    assert is_allowed(N3)
    script.network.sift = lambda source, target, message: (
        None if target == N3 and isinstance(message, peer.RaftMessages) else message
    )
    set_rate(2)
    assert [is_allowed(N1), is_allowed(N1)] == [True, False]
    assert all(is_allowed(N3, "bob") for _ in range(3)), "n3 does not know yet"
    assert not is_allowed(N3), "the old rate is back"
    script.check()


def left_after_parts() -> set[int]:
    """The remaining budgets of 8 subjects after 40 checks each. The leader dies midway."""
    script = Script()
    script.start()
    script.lead(N1)
    checks = [
        {
            "limits": [
                {"name": f"n{name}", "subject": f"s{each}", "rate": 100, "period": "hour"}
                for name in range(16)
            ]
        }
        for each in range(8)
    ]
    script.ask(N2, "POST", "/v1/limits/peek", json.dumps(checks[0]).encode(), JSON)
    body, headers = json.dumps({"checks": checks * 40}).encode(), JSON | {"Idempotency-Key": '"k"'}
    applied = script.replica(N1).machine.applied
    first = script.send(N2, "POST", "/v1/limits/check", body, headers)
    script.run_until(lambda: script.replica(N1).machine.applied >= applied + 2, 5.0, "a part is charged")
    assert first.response is None
    script.kill(N1)
    script.run(6.0)
    script.ask(N3, "POST", "/v1/limits/check", body, headers)
    answers = [script.ask(N3, "POST", "/v1/limits/peek", json.dumps(each).encode(), JSON) for each in checks]
    return {limit["remaining"] for answer in answers for limit in json.loads(answer.body)["limits"]}


def spent_by_a_late_copy() -> int:
    script = Script()
    script.start()
    script.lead(N1)
    policy = {"by": "user", "rate": 1, "period": "5s"}
    assert script.ask(N1, "PUT", "/v1/limits/policies/api", json.dumps(policy).encode(), JSON).status == 200
    script.run(1.0)
    body = b'{"user":"ann"}'
    assert json.loads(script.ask(N1, "POST", "/v1/limits/check", body, JSON).body)["allowed"]

    held_up: list[peer.PeerMessage] = []

    def hold_up(source: NodeId, target: NodeId, message: peer.PeerMessage) -> peer.PeerMessage | None:
        if not isinstance(message, peer.ForwardWrite):
            return message
        held_up.append(message)
        return None

    script.network.sift = hold_up
    identity = JSON | {"KV-Session": "s", "KV-Sequence": "1"}
    script.send(N2, "POST", "/v1/limits/check", body, identity | {"KV-Timeout": "1s"})
    script.run(1.5)
    script.mend()
    assert left(script) == 0  # n1 has its lease again: it may refuse without the log
    again = script.ask(N1, "POST", "/v1/limits/check", body, identity | {"KV-Attempt": "2"})
    assert not json.loads(again.body)["allowed"]
    script.run(5.0)
    [late] = held_up
    script.network.inject(N2, N1, late)
    script.run(1.0)
    script.check()
    return 1 - left(script)


def left(script: Script) -> int:
    answer = json.loads(script.ask(N1, "POST", "/v1/limits/peek", b'{"user":"ann"}', JSON).body)
    remaining: int = answer["limits"][0]["remaining"]
    return remaining
