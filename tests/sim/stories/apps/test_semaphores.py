"""Semaphores on whole clusters: at most `permits` holders, first come, first served."""

import json

import pytest

from kvstore.types import NodeId
from tests.sim.stages.script import N1, N2, N3, Pending, Script

PATH = "/v1/locks/pool"


def started() -> Script:
    script = Script()
    script.start()
    script.lead(N1)
    return script


def ask_for(script: Script, at: NodeId, ttl_s: float = 60, permits: int = 2) -> Pending:
    body = json.dumps({"ttl": ttl_s, "wait": 60, "permits": permits}).encode()
    pending = script.send(at, "POST", PATH, body, {"Content-Type": "application/json"})
    script.run(0.2)
    return pending


def release(script: Script, pending: Pending) -> None:
    assert pending.response is not None
    assert script.ask(N2, "DELETE", f"{PATH}/{json.loads(pending.response.body)['token']}").status == 200
    script.run(0.5)


def granted(callers: list[Pending]) -> list[int]:
    return [number for number, each in enumerate(callers) if each.is_done and each.status == 200]


@pytest.mark.slow
def test_permits_go_to_the_waiters_in_order_whichever_holder_leaves() -> None:
    script = started()
    callers = [ask_for(script, at) for at in (N2, N3, N2, N3, N2)]
    assert granted(callers) == [0, 1], "too many holders"
    release(script, callers[0])
    assert granted(callers) == [0, 1, 2], "the permit did not go to the first waiter"
    script.kill(N1)
    script.run_until(lambda: script.leader() not in (None, N1), 15.0, "another leader")
    release(script, callers[2])
    script.run(2.0)
    assert granted(callers) == [0, 1, 2, 3], "the permit did not go to the first waiter"
    script.check()


@pytest.mark.slow
def test_the_permit_of_a_dead_holder_comes_back_also_after_a_split() -> None:
    script = started()
    callers = [ask_for(script, N2, ttl_s) for ttl_s in (8, 600, 600, 600)]
    script.split(2)
    script.run(10.0)
    assert granted(callers) == [0, 1, 2], "the permit did not come back"
    script.check()


def test_a_caller_with_more_permits_does_not_get_in() -> None:
    script = started()
    callers = [ask_for(script, N2, permits=permits) for permits in (2, 2, 3)]
    assert granted(callers) == [0, 1], "too many holders"
    assert callers[2].status == 400
    script.check()
