"""Seeded chaos on bare cores: loss, repetition, reordering, late syncs, crashes, member changes, snapshots.

After every step all invariants hold; when the faults stop, the group must agree and work again. A failure
names its seed: `RAFT_SEED=<n>` runs that one alone, `RAFT_SEEDS=<n>` runs more.
"""

import os

import pytest

from kvstore.types import LogIndex
from tests.support.shares import few
from tests.unit.raft.random_network import Chaos

SEEDS = (
    [int(os.environ["RAFT_SEED"])]
    if "RAFT_SEED" in os.environ
    else range(int(os.environ["RAFT_SEEDS"]))
    if "RAFT_SEEDS" in os.environ
    else few(range(80), 20)
)


@pytest.mark.parametrize("seed", SEEDS)
def test_group_keeps_every_invariant_under_faults_and_recovers(seed: int) -> None:
    Chaos(seed, steps=1000).run()


@pytest.mark.slow
def test_faults_reach_the_states_that_matter() -> None:
    reached: set[str] = set()
    for seed in range(1000, 1030):
        chaos = Chaos(seed, steps=1000)
        chaos.run()
        reached |= chaos.reached
        terms = {LogIndex(term) for term in chaos.group.history.leaders}
        if len(terms) > 2:
            reached.add("many terms")
    assert {
        "read confirmed", "proposed", "restarted", "transfer", "member change", "snapshot", "many terms",
    } == reached  # fmt: skip
