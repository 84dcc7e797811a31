"""Real clients that want the same two keys take turns, whichever nodes they ask and whatever befalls the node
that keeps the turns."""

import msgspec
import pytest

from kvstore.levels import OLDEST
from kvstore.node.features import SUPPORTED
from kvstore.node.txn.lines import LAPSE_S
from kvstore.node.txn.turns import POLL_S
from tests.sim.runs.rolling_upgrade import ReleaseWatch
from tests.sim.stages.bank import JSON, get
from tests.sim.stages.rivals import Rivals, rivals_in, started
from tests.sim.stages.script import N1, N2, N3, Pending, Script

pytestmark = pytest.mark.slow

TRANSFERS = 6


def one_through_each_node(rivals: Rivals, copies: int = 2) -> list:
    return [rivals.client(name) for name in rivals.script.cluster.config.node_ids() * copies]


@pytest.mark.parametrize("nodes", [3, 6])
def test_rivals_take_turns_through_any_node(nodes: int) -> None:
    with rivals_in(started(nodes=nodes)) as rivals:
        clients = one_through_each_node(rivals, 6 // nodes)
        rivals.begin(clients, TRANSFERS)
        rivals.finish()
    assert rivals.run_count <= rivals.commit_count + 2 * len(clients), "they lose although they know of turns"
    assert rivals.longest_s < LAPSE_S, "a turn was not given back"


@pytest.mark.parametrize("follows_routes", [True, False])
@pytest.mark.parametrize("fate", ["killed", "frozen"])
def test_no_transfer_fails_when_the_keeper_is_lost(fate: str, follows_routes: bool) -> None:
    with rivals_in(script := started()) as rivals:
        script.lead(N3, rivals.keepers_shard)
        via = [() if follows_routes else (name,) for name in (N1, N2, N1, N2)]
        rivals.begin([rivals.client(*each) for each in via], TRANSFERS)
        rivals.run_to(8)
        if fate == "killed":
            script.kill(N3)
        else:
            script.process(N3).runtime.paused_until = script.world.now + 100.0
        rivals.finish()


def ask_for_turn(rivals: Rivals, turn_id: str) -> Pending:
    turn = {"id": turn_id, "keys": [each.encode() for each in rivals.accounts], "wait_ms": 10_000}
    body = msgspec.json.encode({"then": [get(rivals.accounts[0])], "turn": turn})
    return rivals.script.send(N2, "POST", "/v1/txn", body, JSON)


def test_the_waiters_of_a_frozen_client_lapse_together() -> None:
    with rivals_in(script := started()) as rivals:
        for number in range(20):
            ask_for_turn(rivals, f"frozen {number}")
        script.run(0.05)
        began_at, states = script.world.now, []
        while "held" not in states and len(states) < 50:
            pending = ask_for_turn(rivals, "alive")
            script.run_until(lambda pending=pending: pending.is_done, 2 * POLL_S, "a poll is answered")
            states.append(msgspec.json.decode(pending.response.body)["turn"])
    assert (set(states[:-1]), states[-1]) == ({"waiting"}, "held")
    assert script.world.now - began_at < 2 * LAPSE_S + 0.1


def test_rivals_go_on_taking_turns_when_the_keepers_shard_splits() -> None:
    with rivals_in(script := started()) as rivals:
        clients = [rivals.client(), *one_through_each_node(rivals, 1)]
        script.set_cluster(shards=8)
        parent = rivals.keepers_shard
        while script.cluster.shard_map.sealed <= parent:
            rivals.begin(clients, 2)
            rivals.finish()
        script.wait_for_splits(8)
        loss_count = rivals.run_count - rivals.commit_count
        rivals.begin(clients, TRANSFERS)
        rivals.finish()
    assert rivals.run_count - rivals.commit_count <= loss_count + 2 * len(clients)


@pytest.mark.parametrize("new_count", [0, 2, 3])
def test_transfers_are_right_before_and_while_the_level_is_raised(new_count: int) -> None:
    script = Script(shards=4, level=OLDEST)
    script.cluster.on_process = ReleaseWatch(script.violations).watch
    script.start()
    script.run(1.0)
    for name in (N1, N2, N3)[:new_count]:
        script.kill(name)
        script.cluster.machines[name].supported = SUPPORTED
        script.restart(name)
        script.run(3.0)
    with rivals_in(script) as rivals:
        rivals.begin(one_through_each_node(rivals, 1), TRANSFERS)
        rivals.run_to(4)
        assert script.process(N1).node.features.level == OLDEST
        if new_count == 3:
            assert script.ask(N1, "POST", "/v1/cluster/upgrade").status == 200
        rivals.finish()
