"""A cache in the memory of the nodes, while its leaders are killed, frozen, cut off and replaced."""

from collections.abc import Sequence
from random import Random

import pytest

from chaos.checkers.caches import check_hits
from tests.sim.clients.cache_clients import CACHE, FILL, CacheAttempt, CacheClient, is_too_old
from tests.sim.clients.caller import Ask, parse
from tests.sim.stages.script import N1, N2, N3, Script

ROUNDS = 5


def busy_cache(seed: int) -> Sequence[CacheClient]:
    """Clients of one shard whose leader changes all the time, mostly between two nodes."""
    rng, script = Random(seed), Script(seed=seed)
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
            script.run(rng.uniform(0, 2))
        leader = script.leader()
        assert leader is not None
        fault = rng.choice(("kill", "freeze", "cut off"))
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


@pytest.mark.slow
def test_no_old_value_is_shown_and_nine_of_ten_gets_are_hits() -> None:
    for seed in (1, 2):
        clients = busy_cache(seed)
        assert clients[0].check() == []
        history = [operation for client in clients for operation in client.own.operations]
        assert len(history) > 1000
        assert check_hits(history) == []


@pytest.mark.slow
def test_a_node_that_leads_again_shows_no_entry_of_its_earlier_term() -> None:
    script, target = Script(), "/v1/caches/pages/k"
    script.start()
    assert script.ask(N1, "PUT", "/v1/caches/pages", b'{"capacity":"64KiB"}').status == 200
    for name, value in ((N1, b"old"), (N2, b"new")):
        script.lead(name)
        script.ask(name, "PUT", target, value)
        assert script.ask(name, "GET", target).body == value
    script.lead(N1)
    assert script.ask(N1, "GET", target).body != b"old", "an old entry is shown"


@pytest.mark.slow
def test_a_put_that_a_node_sent_to_two_leaders_is_not_to_be_sent_anew() -> None:
    """Seed 150: the client had sent one copy, so it took `session-unknown` to mean "not applied"."""
    script, target = Script(), "/v1/caches/pages/k"
    script.start()
    script.lead(N1)
    assert script.ask(N1, "PUT", "/v1/caches/pages", b'{"capacity":"64KiB"}').status == 200
    date = script.ask(N2, "PUT", target, b"old").headers["KV-Clock"]
    script.cut(N1, N2)
    identity = {"KV-Session": "ab" * 16, "KV-Sequence": "1", "KV-Since": date, "KV-Timeout": "10s"}
    pending = script.send(N2, "PUT", target, b"new", identity)
    script.run(0.1)
    assert script.ask(N1, "GET", target).body == b"new"
    script.kill(N1)
    script.run(6.0)
    assert pending.response.status == 504
    assert not is_too_old(pending.response)


def test_a_put_that_finds_no_cache_is_in_doubt_while_a_copy_of_it_is_under_way() -> None:
    """Seed 550: a duplicate arrived after the cache was created, but the put was recorded as refused."""
    script, outcomes = Script(), []
    script.start()
    client = CacheClient(script.cluster, 1, Random(1))
    client.is_identified, client.late_share = True, 1.0
    ask = Ask("PUT", f"{CACHE}/k", {}, b"v")
    CacheAttempt(client, ask, lambda outcome, response: outcomes.append((outcome, response.status))).send()
    script.run_until(lambda: bool(outcomes), 10.0, "the put ends")
    assert outcomes == [("unknown", 404)]


@pytest.mark.slow
def test_a_fill_does_not_undo_a_delete_that_another_leader_served() -> None:
    script, target = Script(), f"{CACHE}/k"
    script.start()
    assert script.ask(N1, "PUT", CACHE, b'{"capacity":"64KiB"}').status == 200

    def miss() -> str:
        return f"{target}?fill_token={parse(script.ask(N3, 'GET', target, headers=FILL).body)['fill_token']}"

    script.lead(N1)
    fill = miss()
    script.lead(N2)
    assert script.ask(N3, "DELETE", target).status == 200
    script.lead(N1)
    assert script.ask(N3, "PUT", fill, b"old").status == 412, "an outdated value is stored"
    assert script.ask(N3, "PUT", miss(), b"new").status == 200
