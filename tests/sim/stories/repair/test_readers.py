"""Whichever reader meets a bad block first, its node goes on and the replica is rebuilt."""

import json
from unittest.mock import patch

import pytest

from kvstore.errors import Corrupt, DiskFailed
from kvstore.store.leases.queries import EndedLeases
from kvstore.types import NodeId
from tests.sim.stages.script import N1, N2, N3, Script
from tests.support.shares import few

JSON = {"Content-Type": "application/json"}


def ask(script: Script, method: str, target: str, content: object) -> int:
    return script.ask(N2, method, target, json.dumps(content).encode(), JSON).status


def check_limit(script: Script) -> None:
    assert ask(script, "PUT", "/v1/limits/policies/daily", {"by": "user", "rate": 9, "period": "day"}) == 200
    for _ in range(3):
        ask(script, "POST", "/v1/limits/check", {"user": "ada"})


def write_under_quota(script: Script) -> None:
    assert ask(script, "PUT", "/v1/quotas/team", {"prefix": "team/", "max_keys": 9}) < 300
    script.run(1.0)
    assert script.put(N2, "team/a", "1").status == 503


def write(script: Script) -> None:
    assert script.put(N2, "a", "1").status == 503


def let_lease_end(script: Script) -> None:
    lease = json.loads(script.ask(N2, "POST", "/v1/leases", b'{"ttl":1}', JSON).body)
    assert script.ask(N2, "PUT", f"/v1/kv/a?lease={lease['lease']}").status < 300


@pytest.fixture
def script() -> Script:
    script = Script()
    script.start()
    script.lead(N1)
    return script


def wait_for_rebuild(script: Script, node: NodeId, limit_s: float) -> None:
    old = script.replica(node).me

    def is_rebuilt() -> bool:
        new = script.process(node).node.host.replicas.get(0)
        return bool(new and new.me != old and new.core.is_voter and not script.damaged())

    script.run_until(is_rebuilt, limit_s, "the rebuild")


@pytest.mark.parametrize("error", few([Corrupt, DiskFailed], 1))
@pytest.mark.parametrize("read", few(["refusal", "use_of", "check_size"], 1))
def test_a_failed_read_before_a_write_is_reported(script: Script, read: str, error: type[Exception]) -> None:
    replica = script.replica(N1)
    with patch.object(replica.machine, read, side_effect=error("block 7")) as failing:
        {"refusal": check_limit, "use_of": write_under_quota, "check_size": write}[read](script)
    assert failing.called
    assert replica.damage == ("block 7" if error is Corrupt else None)
    if replica.damage:
        wait_for_rebuild(script, N1, 10.0)
    assert not script.exits
    script.check()


@pytest.mark.slow
def test_the_keys_of_an_ended_lease_go_although_the_leader_cannot_read_it(script: Script) -> None:
    let_lease_end(script)
    machine = script.replica(N1).machine
    query = machine.query

    def failing(asked: object) -> object:
        if isinstance(asked, EndedLeases):
            raise Corrupt("block 7")
        return query(asked)

    with patch.object(machine, "query", failing):
        wait_for_rebuild(script, N1, 15.0)
    assert script.value(N2, "a") is None


@pytest.mark.slow
def test_repeated_rebuilds_back_off_unless_the_operator_asks(script: Script) -> None:
    began_at = script.world.now
    for earliest_s in 0, 10, 30, 70:
        script.replica(N3).read_failed(Corrupt("block 7"))
        wait_for_rebuild(script, N3, 50.0)
        assert earliest_s < script.world.now - began_at < earliest_s + 10
    script.replica(N3).read_failed(Corrupt("block 7"))
    script.run(5.0)
    assert "waits up to 80 s" in dict(script.process(N3).node.health.troubles())["damaged_tablets"]
    script.send(N2, "POST", "/v1/shards/0/rebuild", b'{"node":"n3"}')
    wait_for_rebuild(script, N3, 10.0)
