"""Writes during the copy reach the children, and a cluster grows from one node under all workloads."""

import pytest

from tests.sim.__main__ import report, run_seed
from tests.sim.runs.from_one_node import FromOneNode
from tests.sim.stages.script import N1, N2, Script
from tests.sim.stages.split_stages import CHILDREN, copy_ahead, started


def copied() -> tuple[Script, list[str]]:
    """A cluster whose copies have passed all keys, and one of the keys in each half."""
    script, written = started()
    keys = [script.cluster.key_in(child) for child in CHILDREN]
    assert written.keys() >= {*keys}
    copy_ahead(script)
    return script, keys


def test_a_put_during_the_copy_is_kept() -> None:
    script, keys = copied()
    for key in keys:
        assert script.put(N1, key, "new").status == 200
    assert script.cluster.shard_map.count == 1
    script.wait_for_splits(2)
    assert script.values(N2, keys) == dict.fromkeys(keys, "new"), "a put is lost"
    script.check()


@pytest.mark.slow
def test_a_key_deleted_during_the_copy_stays_deleted() -> None:
    script, keys = copied()
    for key in keys:
        assert script.ask(N1, "DELETE", f"/v1/kv/{key}").status == 200
    assert script.cluster.shard_map.count == 1
    script.wait_for_splits(2)
    assert script.values(N2, keys) == dict.fromkeys(keys), "a deleted key is back"
    script.check()


@pytest.mark.slow
def test_one_node_becomes_five_with_three_copies_of_sixteen_shards() -> None:
    outcome = run_seed(1, 12.0, kind=FromOneNode)
    assert not outcome.failures, report(outcome, 12.0) + " --from-one-node"
    assert outcome.states["child created"] >= 30
    for state in (
        "lock granted",
        "check admitted",
        "change watched",
        "transaction over shards",
        "lease revoked",
    ):
        assert outcome.states.get(state), f"never: {state}"
    assert "watches_not_judged" not in outcome.counts
    assert "undecided_partitions" not in outcome.counts
