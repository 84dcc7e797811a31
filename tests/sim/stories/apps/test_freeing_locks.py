"""An administrator sees who holds and awaits a lock, and frees it under the fence that was shown."""

import json
from typing import Any

import pytest

from kvstore.service.coordination.locks import Queue
from kvstore.store.locks.ops import Stamp
from kvstore.types import NodeId
from tests.sim.stages.script import N1, N2, N3, Pending, Script

PATH = "/v1/locks/deploy"


def started(**options: Any) -> Script:
    script = Script(**options)
    script.start()
    script.lead(N1)
    return script


def ask_for(script: Script, who: str, path: str = PATH, **fields: object) -> Pending:
    body = json.dumps({"ttl": 3600, "wait": 300, "value": who} | fields).encode()
    pending = script.send(N2, "POST", path, body, {"Content-Type": "application/json"})
    script.run(2.0)
    return pending


def granted(pending: Pending) -> Any:
    assert pending.response is not None
    assert pending.status == 200
    return json.loads(pending.response.body)


def shown(script: Script, path: str = PATH, waiters: int = 9) -> Any:
    return json.loads(script.ask(N3, "GET", path, b"", {"KV-Waiters": str(waiters)}).body)


def free(script: Script, fence: int, path: str = PATH, at: NodeId = N3, **headers: str) -> int:
    status = script.ask(at, "DELETE", f"{path}?fence={fence}", b"", headers).status
    script.run(0.5)
    return status


def seconds(members: Any, field: str) -> list[tuple[str, int]]:
    return [(each["value"], each[field] // 1000) for each in members]


@pytest.mark.parametrize("path", [PATH, "/v1/elections/deploy"])
def test_the_next_waiter_gets_a_freed_lock_and_the_holder_is_told(path: str) -> None:
    script = started()
    ann, bob, cat = (ask_for(script, who, path) for who in ("ann", "bob", "cat"))
    script.run(0.3)
    before = shown(script, path)
    assert seconds([before], "held_ms") == [("ann", 6)]
    assert seconds(before["waiters"], "waited_ms") == [("bob", 4), ("cat", 2)]
    assert [each["value"] for each in shown(script, path, 1)["waiters"]] == ["bob"]
    assert free(script, before["fence"], path) == 200
    assert (granted(bob)["fence"] > before["fence"], cat.is_done) == (True, False)
    assert seconds([shown(script, path)], "held_ms") == [("bob", 0)]
    for method, ending in (("PUT", "/keepalive"), ("DELETE", "")):
        lost = script.ask(N2, method, f"{path}/{granted(ann)['token']}{ending}")
        assert (lost.status, json.loads(lost.body)["detail"]) == (404, "an administrator has freed it")
    lines = json.loads(script.ask(N1, "GET", "/v1/audit").body)["lines"]
    facts = {"subject": "deploy", "fence": str(before["fence"])}
    assert [(line["facts"], line["outcome"]) for line in lines if "free" in line["action"]] == [(facts, "ok")]
    script.check()


def test_a_stale_fence_frees_nothing_and_a_retry_gets_the_first_answer() -> None:
    script = started()
    ann, bob = ask_for(script, "ann"), ask_for(script, "bob")
    fence, once = granted(ann)["fence"], {"Idempotency-Key": "once"}
    assert (free(script, fence + 1), bob.is_done) == (412, False), "a wrong fence has freed the lock"
    assert (free(script, 0), script.ask(N1, "DELETE", PATH).status) == (400, 400)
    assert [free(script, fence, at=at, **once) for at in (N3, N2)] == [200, 200]
    assert (free(script, fence), shown(script)["value"]) == (412, "bob")
    assert [free(script, granted(bob)["fence"]) for _ in range(2)] == [200, 412]
    assert script.get(N1, "_locks%2Fdeploy").status == 404
    script.check()


def test_one_permit_is_freed_and_the_other_holders_keep_theirs() -> None:
    script = started()
    callers = [ask_for(script, who, permits=3) for who in ("ann", "bob", "cat", "dan")]
    assert free(script, granted(callers[1])["fence"]) == 200
    holders = shown(script)["holders"]
    assert seconds(holders, "held_ms") == [("ann", 8), ("cat", 4), ("dan", 0)]
    assert [each["fence"] for each in holders] == [granted(callers[at])["fence"] for at in (0, 2, 3)]
    script.check()


@pytest.mark.slow
def test_times_and_fences_outlast_a_failover_and_a_split_and_reach_a_node_without_a_replica() -> None:
    script = started(nodes=4)
    paths = [f"{PATH}{number}" for number in range(4)]
    fences = [granted(ask_for(script, "ann", path))["fence"] for path in paths]
    began_s = script.world.now
    script.split(2)
    script.kill(N1)
    script.run(10.0)
    for path, fence, at in zip(paths, fences, (N2, N3, NodeId("n4"), NodeId("n4")), strict=True):
        assert abs(shown(script, path)["held_ms"] / 1000 - (script.world.now - began_s)) < 10
        assert free(script, fence, path, at) == 200
    script.check()


def test_entries_from_before_level_9_have_no_times_and_can_be_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    script, write = started(), Queue.write

    def without_stamp(queue: Queue, all_ops: list[Any], deadline: float) -> Any:
        return write(queue, [op for op in all_ops if not isinstance(op, Stamp)], deadline)

    monkeypatch.setattr(Queue, "write", without_stamp)
    fence, _ = granted(ask_for(script, "ann"))["fence"], ask_for(script, "bob")
    monkeypatch.undo()
    assert [shown(script)[field] for field in ("value", "held_ms", "waiting")] == ["ann", None, 1]
    assert shown(script)["waiters"] == [{"value": "bob", "waited_ms": None}]
    assert (free(script, fence), shown(script)["value"]) == (200, "bob")
    script.check()
