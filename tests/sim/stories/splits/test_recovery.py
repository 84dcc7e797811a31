"""A majority of the nodes is lost for good before, during or after a split."""

from typing import Any

import msgspec
import pytest

from kvstore.types import META_SHARD, NodeId
from tests.sim.stages.bank import JSON, incr
from tests.sim.stages.recovering import (
    DEAD,
    REVISION,
    done,
    leave_behind,
    lose,
    move,
    recover,
    reset_invariants,
)
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.stages.split_stages import copy_ahead, holding, order, seal, wait_for_children


def _planned(script: Script) -> list[int]:
    return [row["shard"] for row in done(script, "plan", dead=DEAD)["shards"] if row["shard"] != META_SHARD]


def _lose_two(script: Script) -> None:
    lose(script, N2, N3)
    script.network.sift = None
    script.run(2.0)


def _check_grown(script: Script, written: dict[str, str]) -> None:
    """The split ends by itself, no key is lost, and both children give out revisions above the lost ones."""
    assert script.values(N1, written) == written
    script.wait_for_splits(2)
    for child in (1, 2):
        assert int(script.put(N1, script.cluster.key_in(child, "new"), "v").headers["KV-Revision"]) > REVISION
    assert done(script, "plan", dead=DEAD) == {"shards": [], "unsettled": [], "torn": []}
    script.check()


def _ready() -> tuple[Script, dict[str, str]]:
    """A cluster whose only shard is copied, and led by n2."""
    script = Script()
    script.start()
    script.run(0.5)
    written = script.fill(N1, 8)
    with holding("seal"):
        copy_ahead(script)
        script.lead(N2)
    return script, written


def _sealed_without_n1() -> tuple[Script, dict[str, str]]:
    script, written = _ready()
    leave_behind(script, 0)
    with holding("advance"):
        seal(script)
        wait_for_children(script)
        script.run(0.3)
        _lose_two(script)
    assert script.process(N1).node.router.shard_map.sealed == 1
    return script, written


def test_a_split_that_had_only_begun_to_copy_goes_on_after_the_recovery() -> None:
    script, written = _ready()
    _lose_two(script)
    assert _planned(script) == [0]
    recover(script)
    _check_grown(script, written)


@pytest.mark.slow
def test_a_copy_whose_log_ends_with_the_seal_makes_children_that_are_recovered_in_turn() -> None:
    script, written = _ready()
    last_index = script.replica(N1).core.last_index
    seal(script)
    script.run_until(lambda: script.replica(N1).core.last_index > last_index, 1.0, "n1 has the seal")
    _lose_two(script)
    assert (script.replica(N1).machine.seal, _planned(script)) == (None, [0])
    taken = done(script, "take", dead=DEAD)["shards"]
    assert [row["shard"] for row in taken] == [META_SHARD, 0, 1, 2]
    recover(script)
    _check_grown(script, written)


def test_a_copy_that_lacks_a_known_seal_is_recovered_and_sealed_again() -> None:
    script, written = _sealed_without_n1()
    assert _planned(script) == [0]
    recover(script)
    _check_grown(script, written)


@pytest.mark.slow
def test_that_recovery_is_resumed_after_a_crash_between_opening_and_sealing() -> None:
    script, written = _sealed_without_n1()
    done(script, "take", dead=DEAD)
    reset_invariants(script)
    done(script, "settle")
    script.send(
        N1, "POST", "/v1/cluster/recover", msgspec.json.encode({"step": "open", "revision": REVISION}), JSON
    )
    script.run_until(lambda: not script.replica(N1).machine.is_closed, 1.0, "the parent is open")
    script.cut_power(N1)
    script.restart(N1)
    script.run(3.0)
    assert done(script, "plan", dead=DEAD)["unsettled"] == [0]
    recover(script)
    _check_grown(script, written)


def test_children_are_recovered_while_their_parent_is_not_yet_retired() -> None:
    script, written = _ready()
    with holding("advance"):
        seal(script)
        wait_for_children(script)
        script.run(0.3)
        _lose_two(script)
    assert _planned(script) == [1, 2]
    recover(script)
    _check_grown(script, written)


@pytest.mark.slow
@pytest.mark.parametrize("moved", [1, 2])
def test_a_child_without_a_copy_goes_on_from_its_half_of_the_parent(moved: int) -> None:
    """The other child has newer writes than the parent, and keeps them."""
    script, written = _ready()
    leave_behind(script, 0)
    with holding("advance"):
        seal(script)
        wait_for_children(script)
        script.kill(N1)
        script.network.sift = None
        assert script.join(NodeId("n4"), N2) == 201
        move(script, moved, N1, NodeId("n4"), via=N2)
        later = script.cluster.key_in(moved, "later")
        assert script.put(N2, later, "v").status == 201
        script.run(0.3)
        _lose_two(script)
        script.restart(N1)
        script.run(0.1)
        rows = done(script, "plan", dead=DEAD)["shards"][1:]
    sources = {row["shard"]: (row["node"], row.get("ancestor")) for row in rows}
    assert sources == {moved: ("n4", None), 3 - moved: (N1, 0)}
    recover(script)
    _check_grown(script, written | {later: "v"})
    assert script.cluster.machines[N1].files.list("/data/aside") == ["0-1"]


def _transfer(script: Script, at: NodeId, source: str, target: str) -> Any:
    body = msgspec.json.encode({"then": [incr(source, -1), incr(target, 1)]})
    return script.send(at, "POST", "/v1/txn", body, JSON)


@pytest.mark.slow
def test_a_torn_transaction_names_its_keys_in_both_children_of_a_participant() -> None:
    script = Script(shards=2)
    script.start()
    script.lead(N2, 1)
    script.run(0.5)
    keys = [script.cluster.key_in(shard) for shard in (2, 3, 4)]
    leave_behind(script, 1)
    body = msgspec.json.encode({"then": [incr(key, 1) for key in keys]})
    assert script.ask(N3, "POST", "/v1/txn", body, JSON).status == 200
    with holding("seal"):
        order(script, 4)
        script.run(1.0)
        script.lead(N1, 0)
        seal(script)
        script.run_until(lambda: script.leader(2) and script.leader(3), 5.0, "shard 0 has split")
        _lose_two(script)
        torn = recover(script)
    assert [(each["done"], each["lost"], each["keys"]) for each in torn] == [([0], [1], sorted(keys[:2]))]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_the_sum_is_wrong_only_by_what_is_named_as_torn_whenever_the_nodes_are_lost(seed: int) -> None:
    """Some shards may keep their majority, and a lost one may have two copies left."""
    nodes, replication, lost = ((3, 3, 2), (5, 3, 2), (5, 5, 3))[seed % 3]
    script = Script(seed=seed, nodes=nodes, shards=2, replication=replication)
    script.start()
    script.run(0.5)
    rng, names = script.world.rng, script.cluster.config.node_ids()
    source, target = script.cluster.key_in(3), script.cluster.key_in(4)
    holders = script.process(N1).node.router.desired_nodes[rng.randrange(2)]
    dead = rng.sample([name for name in holders if name != N1], lost)
    order(script, 4)
    for step in range(100):
        script.world.after(0.03 * step, _transfer, script, names[step % nodes], source, target)
    copied = [script.process(name).node.replication.status.mine for name in names]
    script.run_until(lambda: any(status().ready_to_seal for status in copied), 5.0, "a copy is ready")
    script.run(0.1)
    if rng.random() < 0.5:
        leave_behind(script, rng.randrange(2))
    script.wait_for_seal()
    script.run(rng.choice((0.0, 0.002, 0.01, 0.1)))
    lose(script, *dead)
    script.network.sift = None
    script.run(6.0)
    assert done(script, "take", dead=dead)["shards"]
    reset_invariants(script)
    torn = done(script, "settle")["torn"]
    done(script, "open")
    script.wait_for_splits(4)
    missing = sum({source: -1, target: 1}[key] for each in torn for key in each["keys"])
    assert sum(int(script.value(N1, key) or 0) for key in (source, target)) == missing
    script.check()
