"""A cache in the memory of the nodes, while its leaders are killed, frozen, cut off and replaced."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

import pytest

from chaos.checkers.caches import check_hits
from tests.sim.cache_clients import CacheClient
from tests.sim.mutations import MUTATIONS
from tests.sim.script import N1, N2, Script

ROUNDS = 5


def busy_cache(seed: int) -> Sequence[CacheClient]:
    """Clients of one shard whose leader changes all the time, mostly between two nodes."""
    dice, script = Random(seed), Script(seed=seed)
    script.start()
    clients = [CacheClient(script.cluster, number, Random(f"{seed}/{number}")) for number in range(8)]
    clients[0].crowd = clients
    made = script.ask(N1, "PUT", "/v1/caches/pages", b'{"capacity":"64KiB"}')
    assert made.status == 200, made
    for client in clients:
        client.late_share, client.loyalty, client.makes_caches = 0.1, 0.9, False
        client.start()
    for _ in range(ROUNDS):
        for name in (N1, N2):
            script.lead(name)
            script.run(dice.uniform(0, 2))
        leader = script.leader()
        assert leader is not None
        fault = dice.choice(("kill", "freeze", "cut off"))
        if fault == "kill":
            script.kill(leader)
        elif fault == "freeze":
            script.process(leader).runtime.paused_until = script.world.now + 3.0
        else:
            script.part(leader)
        script.run(4.0)
        script.mend()
        if leader not in script.cluster.processes:
            script.restart(leader)
        script.run(1.0)
    for client in clients:
        client.is_stopped = True
    script.run(6.0)
    script.check()
    return clients


def test_no_old_value_is_shown_and_nine_of_ten_gets_are_hits() -> None:
    for seed in (1, 2):
        clients = busy_cache(seed)
        assert clients[0].judge() == []
        history = [operation for client in clients for operation in client.own.operations]
        assert len(history) > 1000
        assert check_hits(history) == []


@pytest.mark.slow
@pytest.mark.parametrize("name", ["entries_survive_the_term", "late_put_carried_out", "cached_without_lease"])
def test_a_planted_bug_is_found(name: str) -> None:
    with MUTATIONS[name].plant():
        assert any(busy_cache(seed)[0].judge() for seed in range(1, 6))
